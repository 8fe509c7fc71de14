"""When a node reports that its workers stall, make no first step, or have lost steps."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rdzv.node.agent.diagnosis.alert_watch import FAILS_WITHIN_S, POLL_S, AlertWatch, Sample
from rdzv.node.agent.diagnosis.hang_limits import HangLimits, WorkerReading
from rdzv.node.agent.diagnosis.pause_watch import Look
from rdzv.node.agent.diagnosis.stages import Sign
from rdzv.node.agent.work import lost_steps
from rendezvousd.common.alert_kinds import NO_FIRST_STEP, STALL
from rendezvousd.common.vitals import Alert

pytestmark = pytest.mark.smoke


class Node:
    def __init__(self, after_s=180.0, **settings):
        self.watch = AlertWatch(after_s=after_s, **settings)
        self.now = 0.0
        self.alert = None
        self.begin_round()

    def begin_round(self):
        self.watch.begin_round(expects_steps=False, has_peers=True)
        self.sample = Sample(readings=[WorkerReading(changed=0)])
        self.poll()

    def poll(self, passed_s=POLL_S, signs=Sign.NONE):
        self.now += passed_s
        self.watch.update(replace(self.sample, signs=signs), self.now, alert=self.alert)
        return self.watch.stall

    def step(self, **reading):
        self.sample = Sample(readings=[WorkerReading(changed=1, has_stepped=True, **reading)], has_steps=True)
        return self.poll(signs=Sign.STEP)

    def prints(self):
        return self.poll(signs=Sign.OUTPUT)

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
        node.begin_round()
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


@pytest.mark.parametrize(
    ("look", "works"),
    [
        (Look(collectives={"0 nccl": 8}, new_places=3, moves=5), None),
        (Look(moved_bytes=1 << 20, new_places=3, moves=5), None),
        (Look(new_places=4, moves=6), None),
        (Look(moved_bytes=10, new_places=3, moves=5), True),
        (Look(new_places=3, moves=6), True),
        (Look(new_places=3, moves=5), False),
    ],
)
def test_work_is_no_stall_and_a_loop_is_reported_as_work(look, works):
    node, signs = Node(), look.signs_since(Look(collectives={"0 nccl": 7}, new_places=3, moves=5))
    node.step()
    stall = [node.poll(signs=signs) for _ in range(200)][-1]
    assert (stall and stall.works) == works
    node.pause(200)
    assert node.watch.stall.works is False


def test_a_job_with_an_optimizer_is_named_while_it_prints():
    node = Node()
    for has_optimizer, expected in ((False, None), (True, NO_FIRST_STEP)):
        node.sample = replace(node.sample, has_optimizer=has_optimizer)
        for _ in range(100):
            node.prints()
        assert (node.watch.quiet and node.watch.quiet.kind, node.watch.stall) == (expected, None)
    assert node.watch.quiet.seconds == 382, "the time counts from the optimizer, and is given from the start"
    node.step()
    assert node.watch.quiet is None


def test_workers_must_be_seen_twice_in_init_process_group():
    node, notes = Node(), []
    while not node.watch.take_look():
        node.prints()
    for looks in (1, 2):
        node.sample = replace(node.sample, join_call="init_process_group", join_looks=looks)
        node.prints()
        notes.append((node.watch.quiet and node.watch.quiet.note, node.watch.take_look()))
    assert notes == [(None, True), ("workers wait for their peers in init_process_group", False)]


@pytest.mark.parametrize("reading", [None, {}, {"phase": "save"}, {"has_finished": True}])
@pytest.mark.parametrize("option", ["", "hang", "exit"])
def test_no_alert_advises_an_option_that_is_set(reading, option):
    limits = {"": HangLimits(), "hang": HangLimits(steps_s=900), "exit": HangLimits(exit_s=900)}[option]
    node = Node(limits=limits)
    if reading is not None:
        node.step(**reading)
    node.pause(200)
    assert f"--{option}-timeout" not in node.watch.stall.note
    assert option or "-timeout" in node.watch.stall.note


@pytest.mark.parametrize(
    ("digest", "began", "words"),
    [
        (1, 0, "from step 30 to step 0 of the optimizer, which begins again"),
        (1, 20, "30 to step 20"),
        (1, 25, ""),
        (1, 29, ""),
        (2, 0, ""),
    ],
)
def test_lost_steps_are_named_if_the_optimizers_match(digest, began, words):
    before = lost_steps.OptimizerCount(digest=1, began=0, reached=30)
    after = lost_steps.OptimizerCount(digest=digest, began=began, reached=began + 3)
    text = lost_steps.alert(2, [before], [after], saved_step=25)
    assert words in text
    assert (bool(text), "--rescue" in text) == (bool(words), "again" in words)


def test_a_resume_of_one_optimizer_loses_no_steps():
    before = [lost_steps.OptimizerCount(digest=digest, began=0, reached=31) for digest in (1, 2)]
    after = [
        lost_steps.OptimizerCount(digest=1, began=0, reached=3),
        lost_steps.OptimizerCount(digest=2, began=31, reached=34),
    ]
    assert lost_steps.alert(2, before, after) == ""
