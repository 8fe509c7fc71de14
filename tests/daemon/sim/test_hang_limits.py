"""Random trainings in simulated time: a healthy one is never stopped, and a hang is found with the right rank.

The workers report with the real `rdzv.api.reporting`, each node has the launcher's ProgressWatch, and the daemon's core
decides.
"""

from __future__ import annotations

import itertools
import random
from types import SimpleNamespace

import pytest

from rdzv.api import reporting
from rdzv.node.agent.diagnosis import hang_limits
from rdzv.node.agent.diagnosis.hang_limits import TICK_S, HangLimits, ProgressWatch
from rdzv.node.launcher.watch.pages import WorkerPage
from rdzv.page.layout import COUNTED, NO_STEP, WAITS, Word
from rendezvousd.common.model import Collective
from rendezvousd.core.diagnosis import culprit_excuses
from rendezvousd.core.membership.cause import CauseKind
from tests.support.job_sim import JobSim
from tests.support.slow import HUNT, SEED

LIMIT_S = 4.0
LONG_S = (5.0, 40.0)
SYNC, FOREVER = "collective", float("inf")
SEEDS = range(SEED, SEED + (600 if HUNT else 9))


class Page(WorkerPage):
    """Both ends of a page."""

    def __init__(self):
        self.words = [0] * (COUNTED + max(Word) + 1)
        self._counted = self.words[COUNTED:]
        self.words[Word.STEP], self._texts = NO_STEP, {}

    def write_text(self, offset, text, limit):
        self._texts[offset] = text

    def text(self, offset, limit):
        return self._texts.get(offset, "")


def script(seed, rank, size, hang):
    """Yield the seconds that a worker computes, and its collectives. `hang`: the rank that stops, and its step."""
    chance = random.Random(seed)  # the same on all ranks
    if chance.random() < 0.5:
        with reporting.phase("load"):
            yield chance.uniform(0, 2)
    yield chance.uniform(*LONG_S)  # the first step compiles
    for step in range(8):
        slow, kind, seconds = chance.randrange(size), chance.choice("aaabcde"), chance.uniform(*LONG_S)
        if hang == (rank, step):
            yield FOREVER
        yield chance.uniform(0, 3 * LIMIT_S if step < 3 else LIMIT_S / 3) * (rank == slow)
        if kind == "b":  # all save together, and one of them writes
            with reporting.phase("checkpoint"):
                yield SYNC
                yield seconds * (rank == slow)
                yield SYNC
        elif kind == "c" and rank == slow:
            with reporting.phase("evaluation", timeout=random.Random(step).choice((None, 60))):
                yield seconds
        elif kind == "d":  # the others wait with a shorter limit
            yield SYNC
            with reporting.phase("upload", timeout=60 if rank == slow else LIMIT_S):
                yield seconds * (rank == slow)
                yield SYNC
        elif kind == "e" and rank == slow:
            with reporting.paced_phase("evaluation"):
                for _ in range(int(seconds)):
                    yield 1.0
                    reporting.progress()
        yield SYNC
        reporting.progress(step=step)
    reporting.progress(done=True)
    reporting.progress()  # an evaluation after the training
    with reporting.phase(WAITS):
        yield SYNC
    yield chance.uniform(*LONG_S)


class Worker:
    def __init__(self, steps, node):
        self.steps, self.node, self.page = steps, node, Page()
        self.reporter, self.watch = reporting._Reporter(), ProgressWatch(HangLimits(steps_s=LIMIT_S))
        self.reporter.page, self.reporter.opened, self.reporter.follows_compiler = self.page, True, True
        self.until_at, self.called, self.has_ended = 0.0, 0, False

    def waits(self, workers):
        return any(it.called < self.called for it in workers)

    def run(self, now, workers):
        reporting._reporter = self.reporter
        while not self.has_ended and now >= self.until_at and not self.waits(workers):
            action = next(self.steps, None)
            self.has_ended = action is None
            self.called += action == SYNC
            self.until_at = now + action if isinstance(action, float) else now

    def show(self, now, workers):
        idle, waits = self.watch.update({0: self.page.reading()}, now)[0], self.waits(workers)
        self.node.suspects(
            idle_s=idle.idle_s,
            limit_s=idle.limit_s,
            is_awaited=idle.is_awaited,
            steps=self.page.steps,
            answers=True,
            collectives=(Collective(group="0", number=self.called, name="all_reduce", pending=waits),),
        )
        if not idle.is_overdue:
            does = self.node.does
            self.node.goes_on()
            self.node.does = does


def play(scripts, monkeypatch):
    """Return the cause that has broken the round. None: all workers have finished."""
    sim = JobSim(str(len(scripts)), max_restarts=1)
    monkeypatch.setattr(reporting, "time", SimpleNamespace(monotonic_ns=lambda: int(sim.now * 1e9)))
    monkeypatch.setattr(reporting, "_reporter", None)
    workers = [Worker(*it) for it in zip(scripts, sim.run(*map(str, range(len(scripts)))), strict=True)]
    for _ in range(int(600 / TICK_S)):
        for worker in workers * 3:
            worker.run(sim.now, workers)
        if all(it.has_ended for it in workers):
            return None
        for worker in workers:
            worker.show(sim.now, workers)
        if any(it.node.worker_group.hang.suspected for it in workers) or sim.round.hang_check.number:
            sim.exchange(2)
        if cause := sim.round.cause or sim.job.last_cause:
            return cause
        sim.wait(TICK_S)
    raise AssertionError("the hang was not found")


def training(seed, hang=None):
    size = 2 + seed % 3
    return [script(seed, rank, size, hang) for rank in range(size)]


def test_hang_a_healthy_training_is_never_stopped(monkeypatch):
    assert [seed for seed in SEEDS if play(training(seed), monkeypatch)] == []


def test_hang_the_rank_that_hangs_is_named(monkeypatch):
    for seed in SEEDS:
        rank, step = seed % 2, random.Random(seed).randrange(1, 8)
        cause = play(training(seed, (rank, step)), monkeypatch)
        assert (cause.kind, cause.name) == (CauseKind.WORKER_HUNG, str(rank)), seed


def test_hang_a_worker_that_goes_on_alone_with_phases_hides_no_hang(monkeypatch):
    def loop(steps):
        for step in steps:
            with reporting.phase("rollout"):
                yield 1.0
            reporting.progress(step=step)
        yield FOREVER

    assert play([loop(itertools.count()), loop(range(5))], monkeypatch).kind is CauseKind.WORKER_HUNG


@pytest.mark.parametrize(
    ("where", "name", "bug"),
    [
        (culprit_excuses, "_works", lambda *_: False),
        (hang_limits, "FIRST_STEPS_FACTOR", 1),
        (reporting, "FIRST_STEPS", 0),
    ],
)
def test_a_missing_excuse_is_found(monkeypatch, where, name, bug):
    monkeypatch.setattr(where, name, bug)
    assert any(play(training(seed), monkeypatch) for seed in SEEDS)
