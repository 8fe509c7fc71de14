"""How many slots fit, and how often copies and writes are made."""

import itertools
import random

import pytest

from rdzv.rescue.worker.stores.slots import pace
from rdzv.rescue.worker.stores.slots.plan import Vote, decide, first_plan


class Pacer:
    """A plan with one rank, whose copies all succeed."""

    def __init__(self):
        self.plan = first_plan(slot_count=3, tickets_max=1, resumed_step=None)


def run(pacer, steps, *, step_s, costs_s, copy_s, noise_s=0.0):
    """Return the intervals that the plan has chosen, and the number of copies."""
    chance, costs, chosen, copies = random.Random(0), itertools.cycle(costs_s), [], 0
    for _ in range(steps):
        before = pacer.plan
        is_copied = before.tickets[0].slot is not None
        copies += is_copied
        took_s = chance.gauss(step_s, noise_s) + (next(costs) if is_copied else 0)
        pacer.plan = decide(before, [Vote(step_us=int(1e6 * took_s), copy_us=int(1e6 * copy_s * is_copied))]).plan
        if pacer.plan.pace.interval != before.pace.interval:
            chosen.append(pacer.plan.pace.interval)
    return chosen, copies


def test_a_short_copy_is_made_in_each_step_without_a_trial():
    assert run(Pacer(), 500, step_s=1, costs_s=[0.01], copy_s=0.015, noise_s=0.2) == ([], 500)


def test_a_long_copy_that_slows_no_step_is_left_out_only_in_its_trial():
    assert run(Pacer(), 500, step_s=1, costs_s=[0], copy_s=0.4, noise_s=0.2) == ([], 499 - pace.TIMED_COPIES)


def test_copies_that_slow_their_steps_take_two_percent_of_the_time_until_they_are_cheap_again():
    pacer = Pacer()
    assert run(pacer, 2000, step_s=1, costs_s=[0.39], copy_s=0.4, noise_s=0.005)[0] == [20]
    assert run(pacer, 500, step_s=1, costs_s=[0], copy_s=0.01)[0] == [1]


def test_costs_around_the_limit_do_not_switch_the_interval():
    assert run(Pacer(), 3000, step_s=0.1, costs_s=[0.012, 0.009, 0.014], copy_s=0.02)[0] == []


@pytest.mark.parametrize(
    ("took_s", "nodes", "minutes"), [(0.01, 8, 1), (1, 8, 4), (1, 128, 1), (4.8, 8, 9), (4.8, 128, 4), (48, 8, 40)]
)
def test_writes_are_rarer_if_they_are_slow_and_if_the_job_is_small(took_s, nodes, minutes):
    assert round(pace.rest_s(took_s, nodes) / 60) == minutes


@pytest.mark.parametrize(
    ("free", "surge", "count"), [(60, 0, 3), (59, 0, 2), (39, 0, 1), (19, 0, 0), (100, 60, 2), (100, 90, 0)]
)
def test_slots_take_half_of_the_free_memory_and_leave_room_for_the_peak(free, surge, count):
    assert pace.slots_that_fit(10, pace.room_for_slots(free, surge_bytes=surge), pace.SLOTS) == count
