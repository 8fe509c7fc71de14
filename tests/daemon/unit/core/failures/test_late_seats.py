"""A node gets its seat when its new workers are ready (Late seats, Failed set-up)."""

from __future__ import annotations

import pytest

from rendezvousd.common.model import Grow, LateSeat
from rendezvousd.core.work import Work
from tests.support.job_sim import FakeNode, JobSim, failure

pytestmark = pytest.mark.smoke

LACKS, READY = Work(late_seat=LateSeat()), Work(late_seat=LateSeat(is_ready=True))


def after_failure(nnodes: str, names: str = "abc", *, holds: bool = True, **more: object) -> tuple[JobSim, FakeNode]:
    """Return a job in which the worker of node b has failed, and that node."""
    sim = JobSim(nnodes, max_restarts=2, **more)
    b = sim.run(*names)[1]
    b.fail(sim.now, failure(1))
    sim.report(b)
    for node in sim.nodes:
        node.work = LACKS if node is b else Work(holds_state=holds and node.worker_group is not None)
    sim.exchange()
    for node in sim.nodes:
        node.work = LACKS if node is b and "b" not in sim.roster() else None
    sim.exchange()
    return sim, b


def test_late_seats_the_others_train_and_the_node_returns_without_a_delay() -> None:
    sim, b = after_failure("2:3")
    sim.wait(1000)
    assert (sim.roster(), sim.round.number) == (["a", "c"], 2)
    assert sim.explanation.endswith("; b gets ready while the others train")
    b.work = READY
    sim.exchange()
    assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "c", "b"], 1)


@pytest.mark.parametrize(
    ("nnodes", "names", "more", "roster"),
    [
        ("3", "abc", {}, "abc"),
        ("2:3", "abc", {"holds": False}, "abc"),
        ("2:3", "abc", {"grow": Grow.NEVER}, "abc"),
        ("3", "abcd", {"grow": Grow.NEVER}, "adc"),
        ("2:4", "abcd", {"node_multiple": 2}, "ac"),
        ("2", "ab", {"node_multiple": 2}, "ab"),
    ],
)
def test_late_seats_only_if_a_round_can_do_without_the_node(nnodes, names, more, roster) -> None:
    assert after_failure(nnodes, names, **more)[0].roster() == list(roster)


def test_late_seats_a_node_that_gets_ready_is_seated_when_the_others_are_too_few() -> None:
    sim, _ = after_failure("2:3")
    sim.kill(sim.nodes[2])
    sim.exchange()
    sim.wait(sim.spec.timing.last_call_s)
    assert sim.roster() == ["a", "b"]


def test_a_failed_set_up_uses_one_restart_and_breaks_no_round() -> None:
    sim, b = after_failure("2:3")
    b.work = Work(late_seat=LateSeat(failure="it hangs", exit_code=3, restarts_used=1))
    sim.exchange()
    assert sim.job.watermark.restarts_used == 2
    assert [it.text for it in sim.job.diagnosis.alerts] == ["the set-up on b has failed: it hangs; restart 2/2"]
    b.work = Work(late_seat=LateSeat(failure="it hangs", exit_code=3, restarts_used=2))
    sim.report(b)
    assert (sim.desired_state(b).exit_code, sim.roster(), sim.round.number) == (3, ["a", "c"], 2)
