"""What the daemon makes of health checks and timeouts (Health gate, Distrust, Hardware, Timeout)."""

import pytest
from msgspec.structs import replace

from rendezvousd.common.model import Collective, Finding, Hang, Health, Outcome, WaitReason, WorkerEvidence
from rendezvousd.core.membership.cause import CauseKind
from tests.support.invariants import InvariantChecker
from tests.support.job_sim import JobSim, failure

pytestmark = pytest.mark.smoke

LOST = Health(findings=(Finding("gpu", "GPU 3 is lost"),))
PORT_DOWN = Health(findings=(Finding("infiniband", "port mlx5_0:1 is down"),))
DEGRADED = Health(warning="port mlx5_0:1 is down", is_degraded=True)
CHECKING = Health(is_checking=True, limit_s=100)


class Unchecked(InvariantChecker):
    """For causes that the checker's own records cannot derive."""

    def saw(self, *_):
        pass


def started(nnodes, names, checker=None, **spec):
    sim = JobSim(nnodes, checker=checker, **spec)
    return sim, *sim.run(*names)


def fail(sim, node, health, **more):
    """Let a worker fail, and let its node report this result of its check a little later."""
    node.health = CHECKING
    node.fail(sim.now, failure(sim.round.index[node.uid], **more))
    sim.exchange()
    node.health = health
    sim.exchange()


def test_a_spare_takes_the_seat_of_an_unfit_node_and_no_restart_is_used():
    sim, _, b, _ = started("2", "abc")
    fail(sim, b, replace(LOST, event="GPU 3 reported Xid 79, fell off the bus", is_fault=True))
    assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "c"], 0)
    assert (sim.job.last_cause.kind, sim.job.last_cause.text) == (
        CauseKind.HARDWARE,
        "node b has a hardware fault: GPU 3 reported Xid 79, fell off the bus; GPU 3 is lost; "
        "rank 1 on b exited with code 1",
    )
    assert sim.desired_state(b).reason is WaitReason.COOLDOWN
    assert sim.explanation.endswith("b is unfit: GPU 3 is lost")


@pytest.mark.parametrize(
    ("nnodes", "names", "spare", "roster"),
    [("2", "abc", Health(), "ac"), ("2", "abc", DEGRADED, "ab"), ("2", "ab", None, "ab"), ("1:3", "ab", None, "ab")],
)
def test_a_degraded_node_gives_its_seat_only_to_a_sound_spare(nnodes, names, spare, roster):
    sim, _, b, *spares = started(nnodes, names, max_restarts=1)
    for node in spares:
        node.health = spare
    fail(sim, b, DEGRADED)
    assert (sim.roster(), sim.round.number, sim.job.last_cause.kind) == (list(roster), 2, CauseKind.WORKER_FAILED)


def test_an_unfit_node_returns_by_itself():
    sim, _, b = started("1:2", "ab")
    fail(sim, b, LOST)
    sim.wait(600)
    assert sim.roster() == ["a"]
    b.health = Health()
    sim.exchange()
    sim.wait(6)
    sim.exchange()
    assert sim.roster() == ["a", "b"]


def test_a_job_without_enough_fit_nodes_fails_with_the_reason():
    sim, a = started("1", "a", join_s=60.0)
    fail(sim, a, LOST)
    sim.wait(60)
    assert sim.ending.cause.text.startswith("0 of 1 nodes for 60 s (join timeout); a is unfit: GPU 3 is lost")


def test_a_contained_error_costs_neither_a_restart_nor_the_seat():
    sim, _, b, _ = started("2", "abc")
    fail(sim, b, Health(event="GPU 0 reported Xid 94, contained ECC error", is_fault=True))
    assert (sim.roster(), sim.round.number, sim.job.watermark.restarts_used) == (["a", "b"], 2, 0)


def test_a_node_whose_hardware_keeps_failing_sits_out_although_it_passes_its_checks():
    sim, _, b, _ = started("2", "abc")
    for _ in range(2):
        fail(sim, b, Health(event="GPU 0 reported Xid 74, NVLink error", is_fault=True))
    assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "c"], 0)


def test_an_xid_of_the_program_is_named_and_uses_a_restart():
    sim, _, b = started("2", "ab", max_restarts=1)
    fail(sim, b, Health(event="GPU 0 reported Xid 31"))
    assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "b"], 1)
    assert sim.job.last_cause.text == "rank 1 on b exited with code 1; GPU 0 reported Xid 31"


@pytest.mark.parametrize("check", ["memory", "exit"])
def test_what_follows_from_a_failure_does_not_excuse_it(check):
    sim, _, b = started("1:2", "ab")
    fail(sim, b, Health(findings=(Finding(check, "still there"),)))
    assert sim.ending.outcome is Outcome.FAILED


@pytest.mark.parametrize(("is_victim", "kind"), [(True, CauseKind.HARDWARE), (False, CauseKind.WORKER_FAILED)])
def test_the_hardware_of_another_node_explains_only_victims(is_victim, kind):
    sim, a, b = started("1:2", "ab", max_restarts=1)
    b.health = PORT_DOWN
    fail(sim, a, Health(), likely_secondary=is_victim)
    assert (sim.roster(), sim.job.last_cause.kind) == (["a"], kind)


def test_a_hang_with_a_hardware_fault_uses_no_restart():
    sim, a, b = started("1:2", "ab")
    b.health = LOST
    a.suspects()
    sim.exchange(10)
    assert (sim.roster(), sim.job.last_cause.kind, sim.job.last_cause.name) == (["a"], CauseKind.HARDWARE, "b")


def test_a_check_that_most_nodes_fail_is_ignored_with_a_warning():
    sim = JobSim("3")
    a, b, _ = sim.start("a", "b", "c")
    a.health = b.health = PORT_DOWN
    sim.exchange()
    assert sim.roster() == ["a", "b", "c"]
    assert sim.round.notice == "2 of 3 nodes fail the health check 'infiniband': it is ignored"
    fail(sim, a, PORT_DOWN)
    assert sim.ending.cause.kind is CauseKind.WORKER_FAILED, "and it proves nothing"


def test_distrust_is_for_one_check_and_never_for_the_sites_own():
    sim = JobSim("1:5")
    a, b, c, _, _ = sim.start(*"abcde")
    a.health = b.health = PORT_DOWN
    c.health = Health(findings=(*PORT_DOWN.findings, *LOST.findings))
    sim.exchange()
    sim.wait(3)
    assert sim.roster() == ["a", "b", "d", "e"]
    sim = JobSim("1:3")
    a, b, _ = sim.start(*"abc")
    a.health = b.health = Health(findings=(Finding("command", "it exited with code 1"),))
    sim.exchange()
    sim.wait(3)
    assert sim.roster() == ["c"]


def test_a_long_check_keeps_the_seat_and_an_endless_one_does_not():
    sim, _, b, _ = started("2", "abc", max_restarts=1)
    b.health = replace(CHECKING, is_checking=False)
    sim.report(b)
    b.health = CHECKING
    b.fail(sim.now, failure(1))
    sim.report(b)
    sim.exchange()
    sim.wait(120)
    assert sim.explanation.startswith("waiting for health checks on b")
    sim.wait(20)
    assert sim.roster() == ["a", "c"]


def timed_out(*workers, text=""):
    """Return the cause after rank 0 has failed by a timeout. Each node has one of these workers; None: it has ended."""
    sim, *nodes = started(str(len(workers)), "abcde"[: len(workers)], Unchecked())
    for rank, (node, does) in enumerate(zip(nodes, workers, strict=True)):
        found = () if does is None else (WorkerEvidence(rank=rank, **does),)
        node.worker_group = replace(node.worker_group, hang=Hang(workers=found))
    nodes[0].fail(sim.now, replace(failure(0, signal=6, likely_secondary=True), text=text))
    sim.exchange()
    return sim.ending.cause


WAITS = {"answers": True, "collectives": (Collective(group="", number=7, name="allreduce", pending=True),)}


def test_after_a_timeout_the_worker_that_has_not_entered_the_collective_is_the_cause():
    cause = timed_out(WAITS, {"answers": True, "stack": ("load (/home/me/data.py:12)",)}, WAITS)
    assert (
        cause.text == "rank 1 on b hangs at load (data.py:12): NCCL's timeout in allreduce 7; 2 others had entered it"
    )


@pytest.mark.parametrize("work", ["computes", "moves_data"])
def test_after_a_timeout_the_cause_names_the_option_for_a_worker_that_was_working(work):
    cause = timed_out(WAITS, {"answers": True, "stack": ("save (train.py:7)",), work: True})
    assert cause.text.startswith("rank 1 on b was still working at save (train.py:7): NCCL's timeout")
    assert cause.text.endswith("raise --collective-timeout")


def test_workers_that_time_out_in_other_process_groups_are_victims_too():
    other = {"answers": True, "collectives": (Collective(group="", number=90, name="broadcast", pending=True),)}
    text = timed_out(WAITS, other, {"answers": True}).text
    assert text == "rank 2 on c hangs: NCCL's timeout in allreduce 7; 2 others had entered this or another collective"


@pytest.mark.parametrize("workers", [(WAITS, WAITS), (WAITS, {}, {})], ids=["all wait", "most print nothing"])
def test_after_a_timeout_no_worker_is_blamed_without_evidence(workers):
    assert timed_out(*workers).note.endswith("it is not known which worker is the reason")


GLOO = "RuntimeError: [gloo/transport/tcp/unbound_buffer.cc:78] Timed out waiting 3000ms for recv operation to complete"
STORE = 'File "torch/distributed/distributed_c10d.py", line 9\nDistStoreError: wait timeout after 3000ms, keys: /0'
NCCL2 = "[E1226 20:24:30.5 WorkNCCL.cpp:379] [TC][rank=0][name=0] Operation timed out after 3979 ms"
ENTERED = {"collectives": (Collective(group="", number=0, name="", pending=True),)}
LOADS, SAVES = {"stack": ("load (data.py:12)",)}, {"stack": ("save (train.py:7)",)}
REDUCES = {"stack": ("all_reduce (torch/distributed/distributed_c10d.py:9)",)}


@pytest.mark.parametrize(
    ("text", "workers", "start"),
    [
        (GLOO, (None, LOADS, None), "rank 1 on b hangs at load (data.py:12): gloo's timeout"),
        (GLOO, (None, LOADS, LOADS), "rank 1 on b and rank 2 on c hang at load"),
        (GLOO, (None, {}), "rank 1 on b hangs: gloo's timeout"),
        (NCCL2, (ENTERED, ENTERED, LOADS), "rank 2 on c hangs at load (data.py:12): NCCL's timeout"),
        (STORE, (None, REDUCES, LOADS), "rank 2 on c hangs at load (data.py:12): the timeout of the process group"),
    ],
)
def test_after_a_timeout_that_was_raised_the_worker_that_still_runs_is_the_cause(text, workers, start):
    assert timed_out(*workers, text=text).text.startswith(start)


@pytest.mark.parametrize("workers", [(None, None), (None, REDUCES), (SAVES, LOADS), (None, {}, {})])
def test_after_a_timeout_of_gloo_no_worker_is_blamed_without_evidence(workers):
    assert timed_out(*workers, text=GLOO).note.partition("; rank ")[0] == (
        "gloo's timeout; it is not known which worker is the reason"
    )


def test_a_timeout_has_the_place_of_a_worker_that_has_left_only_its_traceback():
    text = (
        'Traceback (most recent call last):\n  File "/me/train.py", line 31, in main\n'
        f'  File "/site-packages/torch/distributed/distributed_c10d.py", line 9, in all_gather\n{GLOO}'
    )
    waits = {"stack": ("barrier (/site-packages/torch/distributed/distributed_c10d.py:7)", "main (/me/train.py:32)")}
    assert timed_out(None, waits, waits, text=text).note == (
        "gloo's timeout; rank 0 is in all_gather at train.py:31; ranks 1-2 are in barrier at train.py:32; "
        "only rank 0 calls this collective, so call it on all ranks"
    )


def test_a_timeout_comes_before_the_connections_that_it_has_closed():
    sim, a, b = started("2", "ab", Unchecked())
    a.fail(sim.now - 1, replace(failure(0, likely_secondary=True), text="Connection closed by peer"))
    b.fail(sim.now, replace(failure(1, likely_secondary=True), text=GLOO))
    sim.exchange()
    assert sim.ending.cause.name == "b"
