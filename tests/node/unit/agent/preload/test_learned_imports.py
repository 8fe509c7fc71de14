"""When a node does without its learned imports (Fall back), and when a new node learns before it joins (Warm up)."""

import signal

import pytest
from msgspec.structs import replace

from rdzv.node.agent.facts import WorkerEnded, ZygoteLearns
from rdzv.node.agent.model import Cause, Failure, Waiting
from rdzv.node.agent.preload.learned_imports import LearnedImports
from rdzv.node.agent.preload.warm_up import WARM_UP_S
from rdzv.node.cli.options import parse
from rdzv.node.launcher.worker_env import STAGGER_MAX_S, zygote_plan
from rdzv.node.processes.facts import ForkedLife
from rendezvousd.common.model import PRELOAD, WaitReason
from tests.node.unit.agent.agent_node import GATHERING, AgentSim
from tests.support.job_sim import JobSim, failure

pytestmark = pytest.mark.smoke


def end(generation, ran_s, *, is_misfit=False, **more):
    life = ForkedLife(generation=generation, ran_s=ran_s, is_misfit=is_misfit)
    return WorkerEnded(
        **{"round_uid": "r1", "local_rank": 0, "exit_code": 1, "signal": 0, "at": 0.0, **more}, life=life
    )


@pytest.mark.parametrize(
    ("ends", "is_suspected"),
    [
        ([end(0, 100), end(1, 2)], True),
        ([end(0, 100), end(1, 2, exit_code=0, signal=signal.SIGSEGV)], True),
        ([end(0, 100), end(1, 2, exit_code=0, signal=signal.SIGKILL)], False),
        ([end(0, 100), end(1, 2, victim=True)], False),
        ([end(0, 100), end(1, 2, kind="no-retry")], False),
        ([end(0, 100), end(0, 2)], False),
        ([end(0, 100), end(1, 98)], False),
        ([end(0, 100), end(1, 98, is_misfit=True)], True),
        ([end(0, 9000), end(1, 700)], False),
        ([end(0, 100), end(1, 200), end(1, 2)], False),
        ([end(0, 100), end(1, 200), end(2, 2)], True),
        ([end(0, 100, step=50), end(1, 2, step=50)], False),
        ([end(0, 100, step=50), end(1, 200, step=49)], True),
        ([end(1, 2)], True),
        ([end(1, 2, step=1)], False),
    ],
)
def test_fall_back_only_if_workers_get_less_far_by_their_own_failure(ends, is_suspected):
    learned = LearnedImports()
    for fact in ends:
        learned = learned.after_worker(fact)
    assert learned.may_have_caused(ends[-1]) is is_suspected


@pytest.mark.parametrize("final", [True, False])
def test_fall_back_happens_once_and_on_all_nodes(final):
    node = AgentSim()
    failed = Failure(rank=9, local_rank=1, exit_code=1, signal=0, text="", ended_at=0.0, kind=PRELOAD)
    node.desired_state(GATHERING, cause=Cause(kind="WORKER_FAILED", failure=failed, final=final))
    assert node.agent.preload.learned_imports.has_fallen_back is final
    node.running().receive(end(1, 2))
    assert node.worker_group.failures[0].kind == ("" if final else PRELOAD)


def _cause(text, kind=""):
    text = f"Traceback (most recent call last):\n  File ...\n{text}"
    failed = Failure(rank=9, local_rank=1, exit_code=1, signal=0, text=text, ended_at=0.0, kind=kind)
    return Cause(kind="WORKER_FAILED", failure=failed)


def test_fall_back_ends_if_the_same_failure_comes_without_learned_imports():
    first = _cause("RuntimeError: CUDA out of memory. Tried to allocate 2.00 GiB", PRELOAD)
    learned = LearnedImports().after_cause(replace(first, final=False))
    learned = learned.after_cause(replace(first, failure=replace(first.failure, text="")))
    learned = learned.after_cause(_cause("KeyError: 'a'"))
    assert learned.has_fallen_back
    learned = learned.after_cause(_cause("RuntimeError: CUDA out of memory. Tried to allocate 512 MiB"))
    assert not learned.has_fallen_back
    for text, is_suspected in ((first.failure.text, False), ("KeyError: 'a'", True)):
        fact = end(1, 2, text=text)
        assert learned.after_worker(fact).may_have_caused(fact) is is_suspected


def test_fall_back_compares_the_exception_also_if_stderr_is_not_read():
    node = AgentSim().running()
    node.receive(replace(end(1, 2), life=ForkedLife(generation=1, ran_s=2, is_misfit=False, error="KeyError: 'a'")))
    assert node.worker_group.failures[0].text == "KeyError: 'a'"


def test_fall_back_uses_no_restart():
    sim = JobSim("1", max_restarts=0)
    (a,) = sim.run("a")
    a.fail(sim.now, failure(kind=PRELOAD))
    sim.report(a)
    assert sim.round.final
    assert (sim.job.ending, sim.job.watermark.restarts_used, len(sim.job.failures.hosts.faults)) == (None, 0, 0)


@pytest.mark.parametrize("then", ["it has learned", "the round breaks", "it takes too long"])
def test_warm_up_delays_growth_but_no_recovery(then):
    node, spare = AgentSim(), Waiting(reason=WaitReason.SPARE)
    node.receive(ZygoteLearns(True))
    for status in (spare, Waiting(reason=WaitReason.GROWING, left_s=4)):
        node.desired_state(status, valid="r1", watermark=1)
        assert node.agent.offer is not None
    for status in (Waiting(reason=WaitReason.GROWING, left_s=1), spare):
        node.desired_state(status, valid="r1", watermark=1)
        assert node.agent.offer is None
    if then == "it has learned":
        node.receive(ZygoteLearns(False))
    elif then == "the round breaks":
        node.desired_state(GATHERING, watermark=1)
    else:
        node.now += WARM_UP_S
        node.desired_state(spare, valid="r1", watermark=1)
    assert node.agent.offer.after == "r1"


def test_learning_is_the_default_and_large_jobs_spread_it():
    def plan(*options):
        return zygote_plan(parse([*options, __file__], {}), {})

    assert (plan().learns, plan().stagger_s) == (True, 0)
    assert not plan("--no-learn-imports").learns
    delays = {plan("--nnodes=1000", "--rdzv-endpoint=head", "--rdzv-id=job").stagger_s for _ in range(3)}
    assert len(delays) == 3
    assert max(delays) <= STAGGER_MAX_S


@pytest.mark.parametrize(
    ("source", "options", "has_torch"),
    [
        ("import os, subprocess\nfrom urllib import request", [], False),
        ("import os", ["--preload=json"], True),
        ("import os\ndef main():\n    import torch", [], True),
        ("from . import train", [], True),
        ("import train", [], True),
        ("import runpy\nrunpy.run_module('train')", [], True),
        ("exec(open('train.py').read())", [], True),
        ("", [], True),
    ],
)
def test_a_script_that_needs_only_the_stdlib_gets_a_zygote_without_torch(tmp_path, source, options, has_torch):
    (script := tmp_path / "script.py").write_text(source)
    plan = zygote_plan(parse([*options, str(script)], {}), {})
    assert ("torch" in plan.modules, plan.learns, bool(plan.later)) == (has_torch,) * 3
