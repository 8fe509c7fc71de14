"""When a node reports that its workers stall."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rdzv.node.agent.stalls import FAILS_WITHIN_S, POLL_S, Signs, StallWatch
from rendezvousd.common.vitals import STALL, Alert

pytestmark = pytest.mark.smoke


class Node:
    def __init__(self, after_s=180.0):
        self.watch = StallWatch(after_s=after_s)
        self.signs = Signs(others=0)
        self.now = 0.0
        self.alert = None
        self.poll()

    def poll(self, passed_s=POLL_S):
        self.now += passed_s
        return self.watch.update(self.signs, self.now, alert=self.alert, note="")

    def step(self):
        self.signs = replace(self.signs, steps=self.signs.steps + 1)
        return self.poll()

    def prints(self):
        self.signs = replace(self.signs, others=self.signs.others + 1)
        return self.poll()

    def pause(self, seconds):
        """Return after how many seconds of this pause the node has first reported a stall, or None."""
        stalls = [self.poll() for _ in range(int(seconds / POLL_S))]
        return next((stall.seconds for stall in stalls if stall is not None), None)

    def is_named(self):
        self.alert = Alert(STALL, f"at {self.now}", 1)


def test_a_stall_needs_the_option_s_time_without_any_sign():
    node = Node()
    for sign in (node.step, node.prints) * 3:
        sign()
        assert node.pause(30) is None
    node.step()
    assert node.pause(1000) == 180
    assert Node(after_s=0).pause(10_000) is None


def test_a_stall_needs_five_times_the_longest_pause_but_not_of_the_set_up():
    node = Node()
    for _ in range(2):
        node.watch.begin_round()
        node.signs = Signs(others=0)
        node.poll()
        node.pause(170)
        node.step()
    node.pause(100)
    node.step()
    assert node.pause(1000) == 500


@pytest.mark.parametrize(("is_named", "next_s"), [(True, 2000), (False, 180)])
def test_only_a_pause_of_the_whole_job_raises_the_threshold(is_named, next_s):
    node = Node()
    node.step()
    node.pause(400)
    if is_named:
        node.is_named()
    assert node.step() is None
    assert node.pause(3000) == next_s


def test_output_ends_a_named_stall_only_if_the_worker_lives_on():
    node = Node()
    node.pause(200)
    node.is_named()
    assert node.prints() is not None
    assert node.poll(FAILS_WITHIN_S) is None


def test_a_suspended_job_does_not_stall():
    node = Node()
    node.step()
    assert node.poll(3600) is None
