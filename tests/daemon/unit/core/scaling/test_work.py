"""What a job keeps of its work, and what it reports as lost (Busy workers, Going back)."""

from __future__ import annotations

import pytest

from rendezvousd.common.checkpoints import Checkpoint, Checkpoints
from rendezvousd.common.model import Grow
from rendezvousd.core.assignment import urgent
from rendezvousd.core.events import NodeLost, OptionsChanged
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.scaling.resize import ANSWER_S
from rendezvousd.core.status.explain import explain_spare
from rendezvousd.core.status.going_back import went_back
from rendezvousd.core.status.history import JobEventKind, what_happened
from rendezvousd.core.work import Reached
from tests.support.job_sim import JobSim, failure
from tests.support.work import work_with

pytestmark = pytest.mark.smoke

SAVES = "rank 1 is in the phase 'checkpoint'"


def reports(sim, node, **work):
    node.work = work_with(**work)
    sim.report(node)


def running(nnodes="1:3", **spec):
    sim = JobSim(nnodes, grow=Grow.NOW, max_restarts=3, **spec)
    a, b = sim.run("a", "b")
    for node in (a, b):
        reports(sim, node)
    return sim, a, b


def grow(sim):
    sim.join("c")


def shrink(sim):
    sim.apply(OptionsChanged(by="alice", reason="", min_nodes=1, max_nodes=1, max_restarts=3))


@pytest.mark.parametrize(("change", "roster"), [(grow, ["a", "b", "c"]), (shrink, ["a"])])
def test_busy_workers_a_change_of_size_waits_and_names_the_worker(change, roster):
    sim, a, b = running()
    before = urgent(sim.job)
    change(sim)
    assert urgent(sim.job) != before, "all nodes are asked at once"
    reports(sim, a, answers=True)
    reports(sim, b, answers=True, busy=SAVES)
    sim.wait(7200)
    assert sim.roster() == ["a", "b"]
    assert sim.explanation.endswith(f"when the workers can leave: on b, {SAVES}")
    reports(sim, b, answers=True)
    assert sim.round.cause.kind is (CauseKind.GROWTH if change is grow else CauseKind.OPERATOR)
    sim.exchange()
    assert sim.roster() == roster
    assert sim.job.scaling.backoff.waited_s == 0, "this wait does not delay the next growth"


def test_busy_workers_a_node_that_does_not_answer_is_not_waited_for():
    sim, a, _ = running()
    grow(sim)
    reports(sim, a, answers=True)
    sim.wait(ANSWER_S - 1)
    assert sim.job.running is not None
    sim.wait(1)
    assert sim.round.cause.kind is CauseKind.GROWTH


@pytest.mark.parametrize("both", [True, False])
def test_busy_workers_save_first_if_all_can(both):
    sim, a, b = running()
    grow(sim)
    reports(sim, a, answers=True, saves=True)
    reports(sim, b, answers=True, saves=both)
    assert (sim.job.running is not None and sim.round.stop is not None) == both


def test_busy_workers_a_change_is_withdrawn_with_its_reason_and_applied_after_a_failure():
    sim, _, b = running()
    (c,) = sim.join("c")
    reports(sim, b, answers=True, busy=SAVES)
    sim.kill(c)
    assert (sim.job.scaling.change, sim.roster()) == (None, ["a", "b"])
    shrink(sim)
    b.fail(sim.now, failure(rank=1))
    sim.exchange()
    assert sim.roster() == ["a"]


def test_busy_workers_the_next_round_waits_for_a_node_that_keeps_the_state():
    sim, a, b = running()
    sim.kill(a)
    sim.send(b)
    reports(sim, b, busy=SAVES)
    sim.wait(3600)
    assert sim.explanation.startswith(f"waiting for a worker with the state: on b, {SAVES}")
    reports(sim, b, holds_state=True)
    assert sim.job.counts.holders == 1
    sim.wait(b.spec.stop_grace_s)
    assert not sim.job.nodes[b.uid].overdue, "its other workers get the whole grace"
    sim.wait(10)
    assert sim.job.nodes[b.uid].overdue


def test_going_back_is_reported_once_with_both_steps_and_the_cause():
    sim, a, b = running()
    b.fail(sim.now, failure(rank=1, signal=9))
    sim.exchange()
    before = sim.job
    reports(sim, a, went_back=(90, 0))
    text = "round 2 went back from step 90 to step 0; no worker kept the state when the round before broke: "
    assert went_back(sim.job) == f"{text}rank 1 on b was killed by SIGKILL"
    assert [it.kind for it in what_happened(before, sim.job, [])] == [JobEventKind.WENT_BACK]
    before = sim.job
    reports(sim, b, went_back=(89, 0))
    assert what_happened(before, sim.job, []) == []
    sim.restart()
    sim.exchange()
    assert went_back(sim.job) == ""


def test_going_back_counts_from_the_last_round_with_steps():
    sim, a, b = running()
    sim.apply(NodeLost(uid=a.uid, silent_s=0.0, why="", step=70))
    assert sim.job.status.reached.step == 70
    for reached, expected in ((Reached(1, True, 60), 60), (Reached(9, True, 1), 60)):
        reports(sim, b, reached=reached)
        assert sim.job.status.reached.step == expected
    sim.exchange()
    reports(sim, b, reached=Reached(2, True, 5))
    assert sim.job.status.reached.step == 5


def keeps_batch(sim, *nodes, of, refuses=False, **work):
    for node in nodes:
        reports(sim, node, world_sizes=(1, of * sim.round.master.slots, refuses), **work)


def test_global_batch_a_job_does_not_grow_to_a_size_that_its_workers_refuse():
    sim, a, b = running("1:5")
    sim.join("c")
    keeps_batch(sim, a, b, of=4, answers=True)
    sim.wait(100)
    assert (sim.round.number, sim.roster()) == (1, ["a", "b"])
    assert "the trainer can keep its global batch only with 1, 2 or 4 nodes" in explain_spare(sim.job, sim.now)
    sim.join("d", "e")
    sim.exchange()
    assert (sim.round.number, sim.roster()) == (2, ["a", "b", "c", "d"])


def test_global_batch_survivors_that_are_too_many_become_spares():
    sim = JobSim("2:4")
    *others, last = sim.run("a", "b", "c", "d")
    keeps_batch(sim, *others, of=8)
    sim.kill(last)
    sim.exchange()
    assert sim.roster() == ["a", "b"]


def test_global_batch_too_few_nodes_wait_and_name_the_reason():
    sim = JobSim("3:4")
    *others, last = sim.run("a", "b", "c", "d")
    keeps_batch(sim, *others, of=8)
    sim.kill(last)
    sim.exchange()
    assert sim.job.running is None
    assert "because the trainer can keep its global batch only with 4 nodes" in sim.explanation


@pytest.mark.parametrize(("nnodes", "roster"), [("2:3", ["a", "b"]), ("3", None)])
def test_global_batch_a_refused_size_uses_no_restart_if_another_one_is_allowed(nnodes, roster):
    sim = JobSim(nnodes, max_restarts=0)
    a, *_ = sim.run("a", "b", "c")
    a.fail(sim.now, failure())
    keeps_batch(sim, a, of=4)
    sim.exchange()
    assert (None if sim.job.ending else sim.roster()) == roster


def test_global_batch_a_refused_size_is_not_tried_again():
    sim = JobSim("1:2", max_restarts=0)
    a, _ = sim.run("a", "b")
    a.fail(sim.now, failure())
    keeps_batch(sim, a, of=4, refuses=True)
    sim.exchange()
    keeps_batch(sim, a, of=4)
    sim.wait(100)
    assert (sim.round.number, sim.roster()) == (2, ["a"])


def test_going_back_to_the_newest_checkpoint_is_no_loss_of_a_state():
    sim, a, b = running()
    b.fail(sim.now, failure(rank=1, signal=9))
    sim.exchange()
    saved = Checkpoints(saved=(Checkpoint(path="step-50.pt", round=1, step=50),))
    reports(sim, a, checkpoints=saved)
    reports(sim, a, went_back=(90, 50))
    assert "to step 50; that is the newest checkpoint; the round before broke: rank 1" in went_back(sim.job)
