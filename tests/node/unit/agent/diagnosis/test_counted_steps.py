"""The limit of --hang-timeout between steps that are counted by default (Counted pause)."""

from __future__ import annotations

import pytest

from rdzv.node.agent.diagnosis.hang_limits import SAVE_S, TICK_S, HangLimits, WorkerReading
from rdzv.node.agent.diagnosis.pause_watch import HangWatch, Look

pytestmark = pytest.mark.smoke

LIMIT_S = 60
HOUR_S = 3600
COUNTED = WorkerReading(changed=1, is_counted=True)


def hangs_after(look, reading=COUNTED, *, limits=None, is_seen=lambda seconds: True):
    """Return the seconds after which the worker is overdue, or None."""
    watch = HangWatch(limits or HangLimits(steps_s=LIMIT_S))
    for tick in range(int(2 * HOUR_S / TICK_S)):
        seconds = tick * TICK_S
        for pause in watch.watches.values():
            if pause.wants_look and is_seen(seconds):
                pause.add(look(seconds))
        idle = watch.update({0: reading}, seconds)[0]
        if idle.is_overdue:
            return seconds
        assert seconds < LIMIT_S or not idle.pause or (idle.is_awaited and idle.pause.works), "others may wait for it"
    return None


WORK = {
    "evaluation": lambda seconds: Look(new_places=9, moves=int(seconds) + 1),
    "upload": lambda seconds: Look(moved_bytes=int(seconds) // 20),
    "collectives": lambda seconds: Look(collectives={"0": int(seconds) // 20}),
}


def test_counted_pause_in_which_nothing_moves_ends_at_the_limit():
    assert hangs_after(lambda _: Look()) == pytest.approx(LIMIT_S, abs=4)


@pytest.mark.parametrize("work", WORK.values(), ids=WORK)
def test_counted_pause_work_has_no_limit_and_the_limit_runs_from_its_end(work):
    assert hangs_after(work) is None
    assert hangs_after(lambda seconds: work(min(seconds, HOUR_S))) == pytest.approx(HOUR_S + LIMIT_S, abs=20)


def test_counted_pause_a_save_in_which_nothing_moves_has_its_own_limit():
    assert hangs_after(lambda _: Look(saves=True)) == pytest.approx(SAVE_S, abs=20)


def test_a_worker_that_was_not_looked_at_does_not_hang():
    assert hangs_after(lambda _: Look(), is_seen=lambda seconds: seconds > 500) == pytest.approx(520, abs=10)


def test_work_extends_no_other_limit():
    work = WORK["evaluation"]
    assert hangs_after(work, WorkerReading(changed=1)) == LIMIT_S, "the script reports its steps"
    assert hangs_after(work, WorkerReading(changed=1, is_counted=True, phase="save", phase_limit_s=30)) == 30
    left = WorkerReading(changed=1, is_counted=True, is_left=True)
    assert hangs_after(work, left, limits=HangLimits(steps_s=LIMIT_S, exit_s=20)) == 20


@pytest.mark.parametrize("is_counted", [False, True])
def test_a_script_that_has_finished_does_not_hang(is_counted):
    assert hangs_after(lambda _: Look(), WorkerReading(changed=1, is_counted=is_counted, has_finished=True)) is None


def test_without_a_limit_a_count_ends_nothing():
    assert hangs_after(lambda _: Look(), limits=HangLimits(start_s=5)) is None
