"""When a round is broken because its workers make no progress (Hang)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN, RUN_AGAIN
from rendezvousd.common.model import Collective
from rendezvousd.core.diagnosis.hang_checks import AGAIN_S, REPLIES_S, evidence
from rendezvousd.core.events import StacksRequested
from rendezvousd.core.membership.cause import CauseKind
from tests.support.job_sim import FakeNode, JobSim

pytestmark = pytest.mark.smoke

WAITS = {
    "stack": ("all_reduce (/x/site-packages/torch/distributed/distributed_c10d.py:1)", "step (/home/me/train.py:31)")
}
LOADS = {"stack": ("load (/home/me/data.py:12)", "step (/home/me/train.py:31)")}


def hanging(sim: JobSim, **does: object) -> tuple[FakeNode, FakeNode]:
    """Return two nodes of a round that hangs, because of a worker of the second one. Nothing was reported yet."""
    a, b = sim.run("a", "b", slots=1)
    a.suspects(**WAITS)
    b.suspects(**{**LOADS, **does})
    return a, b


def test_a_hang_uses_a_restart_and_names_the_worker() -> None:
    sim = JobSim("2", max_restarts=1)
    hanging(sim)
    sim.exchange()
    cause = sim.job.last_cause
    assert cause is not None
    assert (cause.kind, cause.name) == (CauseKind.WORKER_HUNG, "b")
    assert cause.text == (
        "rank 1 on b hangs at load (data.py:12): no progress for 60 s; others wait in a collective (stacks)"
    )
    assert cause.failure is not None
    assert cause.failure.text.splitlines()[-1] == "load (/home/me/data.py:12)"
    assert sim.job.watermark.restarts_used == 1
    assert sim.roster() == ["a", "b"]
    sim.nodes[0].suspects(process_state="T")
    sim.exchange()
    assert sim.ending.exit_code == 1


def test_all_nodes_are_asked_before_anything_is_stopped() -> None:
    sim = JobSim("2", max_restarts=1)
    a, b = hanging(sim)
    sim.report(a)
    sim.send(a)
    sim.report(a)
    assert sim.job.running is not None, "b has not replied"
    sim.send(b)
    sim.report(b)
    assert sim.job.running is None


def test_a_node_that_does_not_reply_is_waited_for_three_seconds() -> None:
    sim = JobSim("2", max_restarts=1)
    a, _ = hanging(sim)
    sim.report(a)
    sim.send(a)
    sim.report(a)
    sim.wait(REPLIES_S - 0.1)
    assert sim.job.running is not None
    sim.wait(0.2)
    assert sim.round.cause is not None
    assert sim.round.cause.text == (
        "rank 1 on b hangs: no progress for 60 s; no answer, and all others wait in a collective"
    )


def test_a_worker_that_moves_data_has_three_times_its_limit() -> None:
    sim = JobSim("2", max_restarts=1)
    a, b = hanging(sim, moves_data=True)
    sim.exchange()
    sim.wait(AGAIN_S)
    sim.exchange()
    assert sim.job.running is not None, "it may be writing a checkpoint"
    for node in (a, b):
        node.does["idle_s"] = 180.0
    sim.wait(AGAIN_S)
    sim.exchange(1)
    assert sim.job.running is None


def test_without_a_culprit_no_node_is_to_blame() -> None:
    sim = JobSim("2", max_restarts=0)
    hanging(sim, **WAITS)
    sim.exchange()
    assert sim.ending.cause is not None
    assert sim.ending.cause.text == "no progress for 60 s: all workers are at step (train.py:31)"
    assert sim.ending.exit_code == RUN_AGAIN


@pytest.mark.parametrize(
    ("pending", "call"),
    [
        (Collective(group="0", number=7, name="all_reduce 1", pending=True), "all_reduce"),
        (Collective(group="send or receive", number=0, name="send or receive", pending=True), "send"),
    ],
)
def test_a_hang_without_a_culprit_has_the_line_at_which_each_rank_waits_for_its_gpu(pending, call) -> None:
    sim = JobSim("2", max_restarts=0)
    a, b = sim.run("a", "b", slots=1)
    a.suspects(stack=("step (/home/me/train.py:51)",), collectives=(pending,))
    b.suspects(stack=("step (/home/me/train.py:47)",), collectives=(pending,))
    sim.exchange()
    assert sim.ending.cause.note == f"rank 0 is in {call} at train.py:51; rank 1 is in {call} at train.py:47"


def test_too_little_evidence_is_collected_again_once() -> None:
    sim = JobSim("3", max_restarts=1)
    nodes = sim.run("a", "b", "c")
    for node in nodes:
        node.suspects()
    sim.exchange(1)
    nodes[0].does |= WAITS
    nodes[1].does |= WAITS
    nodes[2].does |= LOADS
    sim.exchange(2)
    cause = sim.round.cause or sim.job.last_cause
    assert cause is not None
    assert cause.name == "c"


def test_progress_in_time_ends_the_suspicion() -> None:
    sim = JobSim("2", max_restarts=1)
    a, b = hanging(sim)
    sim.report(a)
    for node in (a, b):
        node.goes_on()
    sim.exchange()
    sim.wait(3 * AGAIN_S)
    sim.exchange()
    assert sim.job.running is not None
    assert sim.job.running.hang_check.next_at is None, "no further check is due"
    for node in (a, b):
        node.suspects(**LOADS)
    sim.exchange(2)
    assert sim.job.running is None, "a later hang is found"


def test_no_progress_a_hang_at_the_same_step_ends_the_job() -> None:
    sim = JobSim("2", max_restarts=9)
    _, b = hanging(sim)
    assert b.worker_group is not None
    assert b.worker_group.hang is not None
    b.worker_group = replace(b.worker_group, hang=replace(b.worker_group.hang, no_progress=True))
    sim.exchange()
    assert sim.ending.exit_code == DO_NOT_RUN_AGAIN
    assert sim.ending.cause is not None
    assert sim.ending.cause.text.endswith("(--no-progress-restarts)")


def test_an_operator_may_ask_what_healthy_workers_do() -> None:
    sim = JobSim("2")
    a, _ = sim.run("a", "b")
    a.does = LOADS
    sim.apply(StacksRequested())
    sim.exchange(2)
    round_ = sim.job.running
    assert round_ is not None
    assert round_.hang_check.due_at is None
    assert [it.stack for it, _ in evidence(sim.job, round_).values()] == [LOADS["stack"], ()]
    sim.wait(3 * AGAIN_S)
    assert sim.job.running is not None


def test_a_debugger_stops_no_round() -> None:
    sim = JobSim("2", max_restarts=1)
    hanging(sim, process_state="t")
    for _ in range(5):
        sim.exchange()
        sim.wait(AGAIN_S)
    assert sim.job.running is not None
