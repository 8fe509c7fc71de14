"""The waits of a loop for late ranks, in simulated time."""

import math

import pytest

from rdzv.rescue.drivers.loop.backlog import PATIENCE_S, TIMEOUTS, WINDOW_S, Backlog

STEP_S = 0.1


class Arrival:
    """The event that the peer has reached a boundary."""

    def __init__(self, loop, step):
        self._loop, self._step = loop, step

    def is_set(self):
        return self.wait(0)

    def wait(self, timeout):
        left_s = max(0, self._loop.arrives_at(self._loop, self._step) - self._loop.now)
        self._loop.now += min(left_s, timeout)
        return left_s <= timeout


class Loop:
    """One rank, after these steps. `arrives_at(loop, step)` is the time at which its peer begins a step."""

    def __init__(self, steps, arrives_at):
        self.now, self.arrives_at, self.updated_at, self.saved = 0.0, arrives_at, {}, []
        self.backlog = Backlog(lambda: self.now)
        for step in range(steps):
            is_awaited = self.backlog.catch_up()
            self.backlog.add(arrival := Arrival(self, step))
            self.now += STEP_S
            if is_awaited and self.backlog.wait_for_ranks(arrival):
                self.saved.append(step)
            self.updated_at[step] = self.now
        self.waited_s = self.now - steps * STEP_S


def pausing(pause_s, *steps):
    return lambda _, step: step * STEP_S + pause_s * sum(step >= it for it in steps)


@pytest.mark.parametrize("late_at", [(10,), (10, 15), (10, 11), (10, 100)])
def test_steps_are_saved_again_after_a_peer_was_late(late_at):
    loop = Loop(300, pausing(5, *late_at))
    assert loop.saved[-100:] == list(range(200, 300))
    assert not loop.backlog.has_frequent_timeouts


def test_steps_are_saved_again_when_timeouts_are_no_longer_frequent():
    peer = pausing(5, 10, 15, 20, 25)
    assert Loop(300, peer).backlog.has_frequent_timeouts
    assert Loop(4000, peer).saved[-1] == 3999


def test_no_single_step_waits_long_for_a_peer_that_is_far_behind():
    loop = Loop(7000, pausing(600, 10))
    assert max(loop.updated_at[it + 1] - loop.updated_at[it] for it in range(6999)) < 3 * PATIENCE_S
    assert loop.saved[-1] == 6999


@pytest.mark.parametrize(("lag", "delay_s"), [(0, 0), (0, 0.01), (1, 0.01), (5, 0.01)])
def test_a_peer_that_needs_each_update_costs_few_timeouts(lag, delay_s):
    loop = Loop(10_000, lambda loop, step: loop.updated_at.get(step + lag, math.inf) + delay_s)
    assert loop.waited_s < math.ceil(loop.now / WINDOW_S) * TIMEOUTS * (PATIENCE_S + STEP_S)
    assert loop.backlog.has_frequent_timeouts


def test_frequent_timeouts_cost_only_their_own_steps_if_the_ranks_stay_together():
    def arrives_at(loop, step):
        if step % 10 == 0:
            return loop.updated_at.get(step, math.inf)
        return loop.updated_at[step - 1] + 2 * STEP_S

    assert Loop(100, arrives_at).saved == [it for it in range(100) if it % 10]


def test_a_rank_that_got_ahead_while_it_did_not_wait_catches_up_later():
    def arrives_at(loop, step):
        return loop.updated_at.get(step, math.inf) if step < 10 else 20 + step * STEP_S

    assert Loop(4000, arrives_at).saved[-1:] == [3999]
