"""A node with a deadline, over drawn times of steps, copies, writes and notices (Safe first)."""

from __future__ import annotations

import math
import os
import random
from dataclasses import dataclass, replace

import pytest
from msgspec import structs

from rdzv.node.agent.model import KILL_S
from rdzv.node.agent.rescue.stop_plan import Choice, StopSituation, decide

SCHEDULES = int(os.environ.get("SCHEDULES", "1000"))
TICKS = 300  # of a notice
NOTHING, AT_HAND, UNDER_WAY, FURTHER = range(4)  # the steps


@dataclass(frozen=True, kw_only=True)
class Times:
    """What was measured, and how the stop differs from that."""

    notice_s: float = KILL_S
    is_bare: bool = True
    step_s: float
    stepped_s: float = 0.0
    copy_s: float = 0.0
    write_s: float
    step_factor: float = 1.0
    write_factor: float = 1.0
    exit_s: float = 0.5  # from the agreed stop, as for the script's own save
    is_unread: bool = False  # the step under way cannot be saved
    is_cut_off: bool = False


def drawn(seed):
    rng = random.Random(seed)
    is_bare = rng.random() < 0.5
    step_s = 10 ** rng.uniform(-1, 2.2)
    return Times(
        notice_s=KILL_S if is_bare else rng.choice([10, 25, 110, 240]),
        is_bare=is_bare,
        step_s=step_s,
        stepped_s=rng.uniform(0, step_s),
        copy_s=rng.uniform(0, 1),
        write_s=10 ** rng.uniform(-1, 2.2),
        step_factor=rng.choice([1, 1, 1, 0.5, 3, math.inf]),
        write_factor=rng.uniform(0.8, 1.15),
        exit_s=rng.choice([0.5, 0.5, 1000]),
        is_unread=rng.random() < 0.4,
        is_cut_off=rng.random() < 0.1,
    )


class Node:
    """It writes one snapshot at a time. A new copy tears the write of the one before, which still takes its time."""

    def __init__(self, times, plan_of=decide, *, killed_s=None):
        self.times = times
        self.stored = NOTHING
        self.newest = AT_HAND
        self.newest_at = 0.0
        self.step = UNDER_WAY  # None: the workers have stopped, or are held
        self.step_began_at = -times.stepped_s
        self.gone_at = math.inf
        self.writing = NOTHING
        self.written_at = math.inf
        self.choices = set()
        self.now = 0.0
        while self.now <= (killed_s or times.notice_s) and (self.now < self.gone_at or self.stored < self.newest):
            plan = plan_of(self._situation())
            self.choices.add(plan.choice)
            self._write(plan)
            self._train(plan)
            self.now += times.notice_s / TICKS

    def _situation(self):
        known = ("notice_s", "is_bare", "step_s", "copy_s", "write_s", "is_cut_off")
        return StopSituation(
            **{name: getattr(self.times, name) for name in known},
            waited_s=self.now,
            stepped_s=self.now - self.step_began_at,
            settled_s=self.now - self.newest_at,
            is_safe=self.stored > NOTHING,
            is_further_step=self.step == FURTHER,
            has_stopped=self.step is None,
        )

    def _write(self, plan):
        if self.now >= self.written_at:
            self.stored = self.writing if self.writing == self.newest else self.stored
            self.written_at = math.inf
        is_due = plan.may_write or plan.must_write or self.now >= self.gone_at
        if is_due and self.written_at == math.inf and self.stored < self.newest:
            self.writing = self.newest
            self.written_at = self.now + self.times.write_s * self.times.write_factor

    def _train(self, plan):
        times = self.times
        if self.step is None:
            return
        if plan.holds:
            self._end(0.5)
            return
        is_read = self.step == FURTHER or not times.is_unread
        ends_at = self.step_began_at + times.step_s * times.step_factor + (times.copy_s if is_read else 0)
        if self.now < ends_at or times.is_cut_off:
            return
        if is_read:
            self.newest = self.step
            self.newest_at = self.now
        if is_read or not plan.allows_further_step:
            self._end(times.exit_s)
            return
        fits = self.now + times.step_s + times.copy_s + times.write_s <= times.notice_s
        assert fits or self.stored or times.write_s > times.notice_s, f"a further step has begun: {times}"
        self.step = FURTHER
        self.step_began_at = self.now

    def _end(self, exit_s):
        self.step = None
        self.gone_at = self.now + exit_s


def check(times, plan_of=decide):
    node = Node(times, plan_of)
    if times.write_s <= 0.6 * times.notice_s:
        assert node.stored >= AT_HAND, f"the snapshot at hand is lost: {times}"
    needed_s = times.step_s * (1 + times.is_unread) - times.stepped_s + times.copy_s + times.write_s
    if needed_s <= 0.65 * times.notice_s and times.step_factor <= 1 and not times.is_cut_off and times.exit_s < 1:
        assert node.stored > AT_HAND, f"a step that fits is lost: {times}"
    return node


def test_safe_first_whatever_the_times_are():
    choices = set()
    for seed in range(SCHEDULES):
        choices |= check(drawn(seed)).choices
    assert choices == set(Choice)


@pytest.mark.parametrize(
    ("bug", "complaint"),
    [
        ({"holds": False}, "at hand is lost"),
        ({"holds": True}, "that fits is lost"),
        ({"must_write": False}, "at hand is lost"),
        ({"may_write": True}, "is lost"),
        ({"allows_further_step": True}, "further step has begun"),
    ],
)
def test_the_simulation_finds_a_planted_bug(bug, complaint):
    def play():
        for seed in range(5000):
            check(drawn(seed), lambda now: structs.replace(decide(now), **bug))

    with pytest.raises(AssertionError, match=complaint):
        play()


def test_a_bare_sigterm_goes_on_if_no_kill_comes():
    long_step = Times(step_s=25, stepped_s=18, write_s=3, is_unread=True)
    assert (Node(long_step).stored, Node(long_step, killed_s=300).stored) == (AT_HAND, FURTHER)
    assert Node(Times(step_s=5, write_s=60), killed_s=300).stored == UNDER_WAY


def test_a_bare_sigterm_waits_ten_seconds_for_a_step_whose_end_is_not_in_sight():
    evaluation = Times(step_s=1, write_s=1, step_factor=math.inf)
    assert Node(evaluation).gone_at == pytest.approx(10.5, abs=0.2)
    assert Node(replace(evaluation, is_bare=False, notice_s=240), killed_s=KILL_S).stored == AT_HAND
