"""A loop whose steps are faster than the side thread that stores them."""

import threading
import time

import pytest
import torch

import rdzv
from rdzv.rescue.budget.costly_values import CostlyValues, Decision
from rdzv.rescue.drivers.loop import backlog
from rdzv.rescue.drivers.loop import run as loop_run
from rdzv.rescue.drivers.loop.run import LoopRun
from tests.unit.rescue.loop_job import Script

STEPS = 20
PATIENCE_S = 60.0  # for a busy machine


@pytest.fixture(autouse=True)
def slow_exchange(monkeypatch):
    store = LoopRun._store
    monkeypatch.setattr(LoopRun, "_store", lambda *args: (time.sleep(0.03), store(*args)))
    monkeypatch.setattr(backlog, "PATIENCE_S", PATIENCE_S)
    monkeypatch.setattr(loop_run, "PATIENCE_S", PATIENCE_S)


def train(script):
    for _ in rdzv.batches(script.state, range(STEPS)):
        script.learn(torch.rand(2, 4))


def test_a_loop_that_saves_fewer_steps_saves_each_one_that_is_due(job, caplog, monkeypatch):
    monkeypatch.setattr(CostlyValues, "note", lambda *_, **__: Decision({}, [], interval=8))
    job.resume(train, ("backward", 18))
    assert "the snapshot of step 16" in caplog.text


def test_a_loop_trains_on_without_a_late_rank_and_saves_again_when_it_arrives(job, caplog, monkeypatch):
    late_at, comes_at = 4, 10
    has_come, has_met = threading.Event(), threading.Event()
    take, store = LoopRun.take, LoopRun._store_or_give_up

    def take_ahead(run, step, *args, **named):
        monkeypatch.setattr(backlog, "PATIENCE_S", 0 if step == late_at else PATIENCE_S)
        if step == comes_at and not has_come.is_set():
            assert not has_met.is_set(), "the training has waited for the late rank"
            has_come.set()
            assert has_met.wait(PATIENCE_S)
        take(run, step, *args, **named)

    def store_with_peer(run, boundary):
        if boundary.step == late_at:
            has_come.wait(PATIENCE_S)
        store(run, boundary)
        if boundary.step == late_at:
            has_met.set()

    monkeypatch.setattr(LoopRun, "take", take_ahead)
    monkeypatch.setattr(LoopRun, "_store_or_give_up", store_with_peer)
    job.resume(train, ("backward", 18))
    assert "the snapshot of step 17" in caplog.text  # a resume repeats one finished step, to check it


def test_frequent_timeouts_get_one_line(job, caplog, monkeypatch):
    monkeypatch.setattr(backlog.Backlog, "has_frequent_timeouts", True)
    train(Script())
    assert caplog.text.count("ranks often wait 3 s") == 1


def fail_exchange_once(monkeypatch, step, error):
    errors, store = [error], LoopRun._store

    def store_or_fail(run, boundary):
        if boundary.step == step and errors:
            raise errors.pop()
        store(run, boundary)

    monkeypatch.setattr(LoopRun, "_store", store_or_fail)


def test_a_rank_that_trains_on_after_the_death_of_its_peer_keeps_its_snapshots(job, caplog, monkeypatch):
    fail_exchange_once(monkeypatch, 10, ConnectionError("closed by peer"))
    job.resume(train, ("backward", 18))
    assert "the snapshot of step 9" in caplog.text
    assert "cannot save" not in caplog.text


@pytest.mark.parametrize(("kind", "round_end_s"), [(ConnectionError, 0), (RuntimeError, 3600)])
def test_a_failed_exchange_that_ends_no_round_gets_a_line(job, caplog, monkeypatch, kind, round_end_s):
    monkeypatch.setattr(loop_run, "ROUND_END_S", round_end_s)
    fail_exchange_once(monkeypatch, 10, kind("broken"))
    train(Script())
    assert "its workers cannot exchange their state" in caplog.text
