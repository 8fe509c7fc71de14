"""A loop whose steps are faster than its side thread, or than the votes of another rank."""

import itertools
import threading
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch.distributed import HashStore

import rdzv
from rdzv.compat import torch_private
from rdzv.rescue.worker.budget.costly_values import CostlyValues, Decision
from rdzv.rescue.worker.drivers.loop import channel
from rdzv.rescue.worker.drivers.loop.agreement import Agreement
from rdzv.rescue.worker.drivers.loop.run import LoopRun
from rdzv.rescue.worker.run import Run
from rdzv.rescue.worker.stores.slots.plan import LOOP_TICKETS
from tests.rescue.unit.worker.loop_job import Script

STEPS = 20


def train(script):
    for _ in rdzv.batches(script.state, range(STEPS)):
        script.learn(torch.rand(2, 4))


def before_vote(monkeypatch, boundary, call):
    """Make a call in the side thread, only in the first round."""
    calls, meet = [call], Agreement._meet

    def call_and_meet(agreement, subject, *more, **named):
        if subject == boundary and calls:
            calls.pop()(agreement._channel.thread)
        return meet(agreement, subject, *more, **named)

    monkeypatch.setattr(Agreement, "_meet", call_and_meet)


def test_an_update_waits_for_the_work_of_its_own_rank(job, caplog, monkeypatch):
    before_vote(monkeypatch, 16, lambda _: time.sleep(0.1))
    job.resume(train, ("backward", 18))
    assert "the snapshot of step 17" in caplog.text  # a resume repeats one finished step, to check it


def test_a_loop_that_saves_fewer_steps_saves_each_one_that_is_due(job, caplog, monkeypatch):
    monkeypatch.setattr(CostlyValues, "note", lambda *_, **__: Decision({}, [], interval=8))
    job.resume(train, ("backward", 17))
    assert "one step in 8 is copied. A failure repeats up to 9 steps" in caplog.text
    assert "the snapshot of step 11" in caplog.text


@pytest.mark.parametrize(("comes_at", "resumed"), [(10, 17), (None, 5)])
def test_a_loop_trains_on_without_a_late_rank_and_saves_again_when_it_arrives(
    job, caplog, monkeypatch, comes_at, resumed
):
    has_come, take, leave = threading.Event(), LoopRun.take, LoopRun.leave

    def wait_for_rank(thread):
        with thread.away(has_come.is_set):
            has_come.wait()
        if comes_at is None:
            raise ConnectionError("closed by peer")

    def take_ahead(run, step, *args, **named):
        if step == comes_at:
            has_come.set()
        take(run, step, *args, **named)

    before_vote(monkeypatch, 4, wait_for_rank)
    monkeypatch.setattr("rdzv.rescue.worker.stores.slots.writes.Writes.state", lambda _: 1)
    monkeypatch.setattr(LoopRun, "_new_filler", lambda run, **_: Run._new_filler(run, LOOP_TICKETS))
    monkeypatch.setattr(LoopRun, "take", take_ahead)
    monkeypatch.setattr(LoopRun, "leave", lambda run, **named: (leave(run, **named), has_come.set()))
    job.resume(train, ("backward", 18))
    assert f"the snapshot of step {resumed}" in caplog.text


def fail_vote(monkeypatch, boundary, error):
    def fail(_):
        raise error

    before_vote(monkeypatch, boundary, fail)


def test_a_rank_that_trains_on_after_the_death_of_its_peer_keeps_its_snapshots(job, caplog, monkeypatch):
    fail_vote(monkeypatch, 10, ConnectionError("closed by peer"))
    job.resume(train, ("backward", 18))
    assert "the snapshot of step 10" in caplog.text
    assert "cannot save" not in caplog.text


@pytest.mark.parametrize(("kind", "collectives"), [(ConnectionError, 1), (RuntimeError, 0)])
def test_a_failed_exchange_that_ends_no_round_gets_a_line(job, caplog, monkeypatch, kind, collectives):
    monkeypatch.setattr(torch_private, "collectives", itertools.count(0, collectives).__next__)
    fail_vote(monkeypatch, 10, kind("broken"))
    train(Script())
    assert "its workers cannot exchange their state" in caplog.text


def test_rows_that_cannot_be_attached_end_the_rescue_through_a_vote(job, caplog, monkeypatch):
    monkeypatch.setattr(Agreement, "_confirm", Mock(side_effect=OSError("no memory")))
    train(Script())
    assert "cannot save this training: its shards cannot be copied" in caplog.text


def test_no_rank_waits_for_one_that_has_abandoned_the_channel(monkeypatch):
    monkeypatch.setattr(channel, "ASK_MIN_S", 0)
    failed = channel.SideChannel()
    waiting = channel.SideChannel()
    failed._round_store = waiting._round_store = HashStore()
    vote = waiting.thread.submit(lambda: waiting._wait(SimpleNamespace(is_completed=bool, wait=bool)))
    failed.thread.submit(lambda: failed.abandon("no memory"))
    with pytest.raises(ConnectionError, match="on rank 0, no memory"):
        vote.result(60)
