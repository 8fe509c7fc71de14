"""A trainer that can save on request is asked for a checkpoint (Save at once)."""

from __future__ import annotations

import pytest

from rendezvousd.common.checkpoints import Checkpoint, Checkpoints, SaveProgress, Unsaved
from rendezvousd.common.model import Grow, Outcome
from rendezvousd.core.events import OptionsChanged, SaveRequested
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.scaling.save_requests import AGREE_S, order_of
from rendezvousd.core.work import Work
from tests.support.job_sim import JobSim
from tests.support.work import work_with

pytestmark = pytest.mark.smoke

HOURLY = Checkpoints(saved=(Checkpoint(path="checkpoint-500", round=1, mark=500, interval_s=3600),))


def training(**spec):
    sim = JobSim("1:3", **spec)
    nodes = sim.run("a", "b")
    for node in nodes:
        node.work = Work()
        sim.report(node)
    sim.wait(1000)
    return sim, *nodes


def answer(sim, *nodes, **unsaved):
    """Answer the daemon's question before a change."""
    for node in nodes:
        found = Unsaved(**{"stop_s": 30, "steps": 9, "seconds": 9, "can_save": True} | unsaved)
        node.work = work_with(node.work, answers=True, checkpoints=HOURLY, unsaved=found)
        sim.report(node)


def progress(sim, node, **fields):
    node.work = work_with(node.work, save_progress=SaveProgress(id=order_of(sim.job).id, **{"call": 41} | fields))
    sim.report(node)


def drain(sim, b):
    sim.drain(b, grace_s=30)


def restart(sim, _b):
    sim.restart(grace_s=30)


def shrink(sim, _b):
    sim.apply(OptionsChanged(by="alice", reason="", min_nodes=1, max_nodes=1, max_restarts=0, scale_grace_s=30))


def join(sim, _b):
    sim.join("c")
    sim.wait(5)


def changing(change, **unsaved):
    sim, a, b = training()
    change(sim, b)
    answer(sim, a, b, **unsaved)
    sim.exchange(1)
    return sim, a, b


@pytest.mark.parametrize("change", [drain, restart, shrink, join])
def test_save_at_once_at_the_greatest_promise_before_a_change(change):
    sim, a, b = changing(change)
    progress(sim, a, call=42)
    assert not order_of(sim.job).call
    progress(sim, b, call=41)
    assert order_of(sim.job).call == 42
    assert "after the trainer has saved this step" in sim.explanation
    answer(sim, a, is_saved=True)  # its files are there, but do not have their name yet
    progress(sim, a, call=42, is_done=True, path="out/checkpoint-42")
    assert sim.round.cause is None
    progress(sim, b, is_done=True)
    assert sim.round.cause is not None
    assert (order_of(sim.job).path, order_of(sim.job).keeps) == ("out/checkpoint-42", False)
    assert len(sim.job.scaling.requests) == 1


@pytest.mark.parametrize("change", [drain, join])
@pytest.mark.parametrize("unsaved", [{"can_save": False}, {"is_saved": True}])
def test_no_request_to_another_script_or_right_after_a_checkpoint(change, unsaved):
    sim, _, _ = changing(change, **unsaved)
    assert order_of(sim.job) is None


def test_no_request_without_a_grace():
    sim, a, b = training(grow=Grow.NOW)
    sim.join("c")
    answer(sim, a, b)
    assert sim.round.cause.kind is CauseKind.GROWTH
    assert order_of(sim.job) is None


@pytest.mark.parametrize(("save_s", "notice_s", "saves"), [(14, 0, True), (16, 0, False), (6, 10, False)])
def test_no_save_that_takes_over_half_of_the_time_that_is_left(save_s, notice_s, saves):
    sim, a, b = changing(drain, notice_s=notice_s)
    progress(sim, a, save_ms=1000 * save_s)
    progress(sim, b)
    assert bool(order_of(sim.job).call) is saves
    assert (sim.round.cause is None) is saves


def test_a_handler_of_sigterm_keeps_its_time():
    sim, _, _ = changing(drain, has_handler=True, cannot_wait=True)
    assert order_of(sim.job) is None
    assert sim.round.cause is not None


def test_a_stop_does_not_wait_for_a_save_beyond_its_grace():
    sim, a, b = changing(drain)
    progress(sim, a)
    progress(sim, b)
    sim.wait(29)
    assert sim.round.cause is None
    sim.wait(1)
    assert sim.round.cause is not None
    assert "has not saved within 30 s" in order_of(sim.job).refusal


def test_after_a_refusal_a_join_waits_for_the_next_checkpoint_and_does_not_ask_again():
    sim, a, b = changing(join, seconds=3000)
    progress(sim, a, refusal="the disk is full")
    answer(sim, a, b, seconds=3001)
    assert "joins after the script's next checkpoint" in sim.explanation
    assert [request.order.refusal for request in sim.job.scaling.requests] == ["the disk is full"]


def test_workers_do_not_stand_still_for_a_node_that_does_not_answer():
    sim, a, _ = training()
    sim.apply(SaveRequested(by="alice", reason=""))
    progress(sim, a)
    sim.wait(AGREE_S)
    assert order_of(sim.job).is_over
    assert sim.round.cause is None


def test_an_operator_gets_a_checkpoint_that_stays_and_a_later_drain_gets_its_own():
    sim, a, b = training()
    sim.apply(SaveRequested(by="alice", reason=""))
    for is_done in (False, True):
        for node in (a, b):
            progress(sim, node, is_done=is_done)
    first = order_of(sim.job)
    assert (first.is_over, first.keeps, first.refusal, sim.round.cause) == (True, True, "", None)
    drain(sim, b)
    answer(sim, a, b)
    sim.exchange(1)
    assert order_of(sim.job).id != first.id
    assert sim.round.cause is None


def test_a_signal_to_all_nodes_is_one_request():
    sim, a, b = training()
    for node in (a, b):
        node.work = work_with(save_progress=SaveProgress(signals=1))
        sim.report(node)
    assert [request.order.keeps for request in sim.job.scaling.requests] == [False]


def test_a_save_with_a_stop_drains_the_job():
    sim, a, b = training()
    sim.apply(SaveRequested(by="alice", reason="", stops=True))
    answer(sim, a, b)
    sim.exchange(1)
    assert order_of(sim.job).keeps
    for is_done in (False, True):
        for node in (a, b):
            progress(sim, node, is_done=is_done)
    assert sim.ending.outcome is Outcome.DRAINED
    assert sim.job.scaling.is_drain_saved


@pytest.mark.parametrize("has_handler", [False, True])
def test_a_stop_of_another_script_waits_for_its_next_checkpoint(has_handler):
    sim, a, b = training()
    sim.apply(SaveRequested(by="alice", reason="", stops=True))
    answer(sim, a, b, can_save=False, has_handler=has_handler, cannot_wait=has_handler)
    sim.exchange(1)
    sim.wait(3000)
    assert sim.job.ending is None
    answer(sim, a, can_save=False, is_saved=True)
    assert sim.ending.outcome is Outcome.DRAINED
    assert sim.job.scaling.is_drain_saved


@pytest.mark.parametrize("grow", [Grow.POLITE, None])
def test_a_young_training_is_not_saved_for_a_join(grow):
    sim = JobSim("1:3", **({"grow": grow} if grow else {}))
    (a,) = sim.run("a")
    a.work = Work()
    sim.report(a)
    join(sim, a)
    a.work = work_with(answers=True, unsaved=Unsaved(steps=9, seconds=9, can_save=True, begins_again=True))
    sim.report(a)
    sim.exchange()
    assert sim.round.number == 2
    assert order_of(sim.job) is None
