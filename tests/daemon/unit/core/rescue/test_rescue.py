"""The daemon names one writer for a broken round, and the next round waits for it (Rescue)."""

from __future__ import annotations

import pytest

from rendezvousd.common.model import Outcome
from rendezvousd.core.assignment import urgent
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.rescue import rescue
from tests.daemon.unit.core.rescue.rescuing_job import ARMED, FAILED, HOLDS, NONE, SAVED, WRITES, armed, reports, writer
from tests.daemon.unit.core.stories import Unchecked, take_over
from tests.support.job_sim import JobSim, failure

pytestmark = pytest.mark.smoke

GROWS = "rank 1 rescues step 8: 20.0 GB of 80.0 GB"
LONG_S = 500  # far beyond the stop grace and a lease


def holding(*steps):
    """Return a broken round whose nodes hold these steps, and the nodes."""
    sim, *nodes = armed("abcde"[: len(steps)])
    sim.restart()
    for node, step in zip(nodes, steps, strict=True):
        reports(sim, node, HOLDS, step)
    return sim, *nodes


def stops(sim, *nodes):
    for node in nodes:
        reports(sim, node, NONE)
    sim.exchange()


def test_rescue_the_greatest_step_is_chosen_after_all_armed_nodes_have_answered():
    sim, a, b, c = armed()
    sim.restart()
    reports(sim, a, HOLDS, 7)
    reports(sim, c, NONE)
    assert not writer(sim)
    before = urgent(sim.job)
    reports(sim, b, HOLDS, 8)
    assert writer(sim) == b.uid
    assert urgent(sim.job) != before, "the writer must not wait for its next heartbeat"


def test_rescue_a_running_round_has_no_writer():
    sim, a, _, _ = armed()
    reports(sim, a, HOLDS, 7)
    assert rescue.plan_of(sim.job) is None


def test_rescue_the_next_round_waits_for_the_write_and_shows_its_progress():
    sim, a, b = holding(7, 8)
    reports(sim, b, WRITES, busy=GROWS)
    sim.wait(LONG_S)
    assert (sim.round.number, sim.job.counts.members) == (1, 2)
    assert f"on b, {GROWS}" in sim.explanation
    reports(sim, b, SAVED, text="rank 1 has rescued step 8")
    assert (sim.job.rescue.plan.saved, sim.job.rescue.plan.outcome) == (True, "on b, rank 1 has rescued step 8")
    stops(sim, a)
    assert (sim.round.number, sim.roster()) == (2, ["a", "b"])


@pytest.mark.parametrize("ends", [lambda sim, node: sim.kill(node), lambda sim, node: reports(sim, node, NONE)])
def test_rescue_the_next_greatest_step_takes_over(ends):
    sim, _, b, c = holding(6, 8, 7)
    reports(sim, b, WRITES)
    ends(sim, b)
    assert writer(sim) == c.uid


@pytest.mark.parametrize(("other_step", "chosen", "step"), [(8, 1, 8), (6, 0, 7)])
def test_rescue_the_choice_is_repeated_if_the_writer_is_left_with_an_earlier_step(other_step, chosen, step):
    sim, *nodes = holding(8, other_step)
    reports(sim, nodes[0], WRITES)
    before = urgent(sim.job)
    reports(sim, nodes[0], HOLDS, 7)
    assert (writer(sim), sim.job.rescue.plan.step) == (nodes[chosen].uid, step)
    assert urgent(sim.job) != before


def test_rescue_the_last_writer_may_write_an_earlier_step():
    sim, a, b, c, _ = holding(8, 8, 8, 8)
    for node in (a, b, c):
        reports(sim, node, HOLDS, 7)
    assert (writer(sim), sim.job.rescue.plan.step, sim.job.rescue.plan.outcome) == (c.uid, 0, "")


def test_rescue_no_node_takes_over_a_state_that_was_refused():
    sim, _, b = holding(7, 8)
    reports(sim, b, FAILED, text="it is not finite")
    assert (sim.job.rescue.plan.saved, sim.job.rescue.plan.outcome) == (False, "on b, it is not finite")


@pytest.mark.parametrize(("steps", "outcome"), [((8, 8), "on b, it is read-only"), ((8,) * 4, "3 nodes have not")])
def test_rescue_the_next_node_tries_if_one_cannot_write(steps, outcome):
    sim, *nodes = holding(*steps)
    for node in nodes[:3]:
        assert (writer(sim), sim.job.rescue.plan.outcome) == (node.uid, "")
        reports(sim, node, FAILED, text="it is read-only", is_local=True)
    assert outcome in sim.job.rescue.plan.outcome


def test_rescue_only_three_nodes_try():
    sim, *nodes = holding(8, 8, 8, 8, 8)
    for node in nodes[:3]:
        assert writer(sim) == node.uid
        reports(sim, node, WRITES)
        reports(sim, node, NONE)
    assert not writer(sim)
    assert "3 nodes have not finished" in sim.job.rescue.plan.outcome


def test_rescue_a_node_that_is_named_twice_counts_once():
    sim, a, b = holding(8, 8)
    for node in (a, b):
        assert writer(sim) == node.uid
        reports(sim, node, WRITES)
        reports(sim, node, HOLDS, 7)  # the writing worker has died, and another one is a step behind
    first = writer(sim)
    reports(sim, b if first == b.uid else a, NONE)
    assert writer(sim) == ({a.uid, b.uid} - {first}).pop()


def test_rescue_a_node_that_writes_already_is_adopted():
    sim, a, b = armed("ab")
    reports(sim, a, WRITES)
    sim.restart()
    reports(sim, b, HOLDS, 8)
    assert writer(sim) == a.uid


def test_rescue_a_node_whose_workers_answer_keeps_its_seat_and_a_silent_one_does_not():
    sim, a, b, _ = armed()
    sim.restart()
    reports(sim, a, HOLDS, 7)
    reports(sim, b, ARMED, busy="workers finish their step for a rescue")
    sim.wait(LONG_S)
    assert (sim.job.counts.members, writer(sim)) == (2, "")
    reports(sim, b, HOLDS, 8)
    assert writer(sim) == b.uid


def test_rescue_a_node_that_was_overdue_may_write():
    sim, a, b = armed("ab")
    sim.restart()
    reports(sim, b, ARMED, busy="workers finish their step for a rescue")
    sim.wait(LONG_S)
    reports(sim, a, HOLDS, 8)
    reports(sim, b, NONE)
    assert writer(sim) == a.uid


def test_rescue_a_writer_that_was_lost_and_has_returned_is_waited_for():
    sim, a, b = armed("ab")
    sim.lose(a)
    reports(sim, a, HOLDS, 8)
    reports(sim, b, NONE)
    reports(sim, a, WRITES)
    a.cut_off = True  # it keeps its workers
    sim.exchange()
    sim.wait(LONG_S)
    assert (sim.round.number, writer(sim)) == (1, a.uid)


@pytest.mark.parametrize("is_drained_first", [True, False])
def test_rescue_a_drained_node_writes_within_its_deadline(is_drained_first):
    sim, a, b = armed("ab")
    if is_drained_first:
        sim.drain(a, grace_s=60)
    sim.kill(b)
    reports(sim, a, HOLDS, 8)
    reports(sim, a, WRITES)
    if not is_drained_first:
        sim.drain(a, grace_s=60)
    sim.wait(50)
    assert sim.job.nodes[a.uid].leaving is None
    sim.wait(10)
    assert sim.job.nodes[a.uid].leaving is not None


def test_rescue_a_drained_job_ends_with_its_rescue():
    sim, a = holding(8)
    sim.drain(a)
    reports(sim, a, SAVED, text="rank 0 has rescued step 8")
    assert (sim.ending.outcome, sim.ending.cause.note) == (Outcome.DRAINED, "")


def test_rescue_a_job_without_a_restart_fails_after_its_rescue():
    sim = JobSim("2", max_restarts=0)
    a, b = sim.run("a", "b")
    reports(sim, b, ARMED)
    a.fail(sim.now, failure())
    sim.act(a)
    sim.act(a)
    reports(sim, b, HOLDS, 8)
    assert (sim.job.ending, writer(sim)) == (None, b.uid)
    reports(sim, b, SAVED)
    sim.exchange()
    assert sim.ending.cause.kind is CauseKind.WORKER_FAILED


def test_rescue_a_new_leader_adopts_the_writer_and_each_leader_looks_at_all_nodes_once(monkeypatch):
    scans = []
    monkeypatch.setattr(rescue, "_choose", lambda *it, choose=rescue._choose: scans.append(it) or choose(*it))
    sim, *others, d = holding(7, 7, 7, 8)
    reports(sim, d, WRITES)
    sim.checker = Unchecked()
    take_over(sim)
    for node in others:
        sim.report(node)
        assert not writer(sim)
    for written in range(5):
        reports(sim, d, WRITES, busy=f"{written} GB")
    assert (writer(sim), len(scans)) == (d.uid, 2)
