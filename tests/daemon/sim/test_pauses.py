"""The default limit for hangs, in simulated time (Pause with work, Learnt pauses).

Each node has the launcher's HangWatch, and the daemon's core decides. The last rank pauses, and the other one waits.
"""

import math

import pytest
from msgspec.structs import replace

from rdzv.node.agent.diagnosis.hang_limits import TICK_MAX_S, BusyWatch, HangLimits, WorkerReading
from rdzv.node.agent.diagnosis.pause_watch import HangWatch, Look, PauseWatch
from rdzv.page.layout import CHECKPOINT, NO_STEP, RESCUE, Stage
from rendezvousd.common.model import Collective
from rendezvousd.common.pauses import NO_PAUSES, LongestPause, Pauses, StoppedPause
from tests.support.job_sim import JobSim
from tests.support.work import work_with

DEFAULT = HangLimits(learns=True, for_rescue=True)
SAVE = {"phase": CHECKPOINT, "is_save": True, "phase_number": 1}
WAITING = Look(place=1)
PLACE = 2


def still(_):
    return Look(place=PLACE)


def writes(until_s=math.inf, **more):
    """In bursts, which a short look would miss."""
    return lambda seconds: Look(moved_bytes=int(min(seconds, until_s) // 50), place=PLACE, **more)


def about(seconds):
    """Looks and checks are up to 30 s apart in a long pause."""
    return pytest.approx(seconds, rel=0.03)


class Training:
    def __init__(self):
        self.sim = JobSim("2", max_restarts=3)
        self.nodes = self.sim.run("a", "b")
        self.watches = [HangWatch(DEFAULT) for _ in self.nodes]
        self.step = 0
        self.alerts = []
        self.waiting = lambda seconds: WAITING
        self._changed = 0
        self.train(5)

    def train(self, steps=2):
        for _ in range(steps):
            self.step += 1
            self.pause(1)

    def pause(self, length_s, look=still, *, is_late=lambda seconds: False, **fields):
        """Return the seconds after which the round has broken, or None. `fields`: of the last rank's Reading."""
        self._changed += 1
        reading = WorkerReading(changed=self._changed, step=self.step)
        number = self.sim.round.number
        began_at = self.sim.now
        while (seconds := self.sim.now - began_at) < length_s:
            self._poll(0, replace(reading, stage=fields.get("stage", Stage.STEPS)), self.waiting(seconds))
            self._poll(1, replace(reading, **fields), look(seconds))
            for node in self.nodes[: 1 if is_late(seconds) else 2]:
                self._exchange(node)
            if self.sim.job.running is None or self.sim.round.number != number:
                self._restart()
                return seconds
            self.sim.wait(TICK_MAX_S)
        return None

    def _poll(self, rank, reading, look):
        progress = self.watches[rank]
        progress.known = progress.known.merge(self.sim.job.failures.pauses)
        idle = progress.update({0: reading}, self.sim.now)[0]
        watch = progress.watches[0]
        if watch.wants_look:
            watch.add(look)
        if text := watch.take_alert(rank):
            self.alerts.append(text)
        node = self.nodes[rank]
        node.work = work_with(pauses=progress.known)
        if idle.is_overdue:
            node.suspects()
        else:
            node.goes_on()
        call = Collective(group="0", number=2 - rank, name="all_reduce", pending=rank == 0)
        node.does = {"pid": 1, "answers": True, "collectives": (call,)}
        node.does |= {name: getattr(idle, name) for name in idle.__struct_fields__}

    def _exchange(self, node):
        self.sim.send(node)
        known = self.sim.job.nodes[node.uid]
        if (node.worker_group, node.work) != (known.worker_group, known.work):
            self.sim.report(node)

    def _restart(self):
        for progress in self.watches:  # the rescue reports a phase, which ends the pause
            progress.update({0: WorkerReading(changed=-1, step=self.step, phase=RESCUE, phase_number=3)}, self.sim.now)
            progress.begin_round()
            progress.after_step = self.step
        self.sim.exchange()

    @property
    def restarts_left(self):
        return self.sim.job.spec.max_restarts - self.sim.job.watermark.restarts_used


def test_learnt_pauses_true_hangs_raise_no_limit_and_get_no_restart_back():
    training = Training()
    for _ in range(3):
        assert training.pause(200) == about(122)
        training.pause(20)
        training.train()
    assert (training.restarts_left, training.alerts) == (0, [])


@pytest.mark.parametrize(
    ("look", "limit_s", "work"),
    [
        (writes(), 1800, "it reads or writes data"),
        (lambda seconds: Look(new_places=2, moves=int(seconds)), 1800, "it runs Python code"),
        (writes(group_timeout_s=2500), 2500, "it reads or writes data"),
        (
            lambda seconds: Look(collectives={"0": int(min(seconds, 500))}, moved_bytes=int(seconds)),
            2300,
            "its collectives finish",
        ),
    ],
)
def test_pause_with_work_gets_an_alert_and_the_long_limit(look, limit_s, work):
    training = Training()
    assert training.pause(4000, look) == about(limit_s)
    (alert,) = training.alerts
    assert alert.startswith(f"rank 1 has made no progress for 120 s; {work};")


@pytest.mark.parametrize(
    "look",
    [
        lambda seconds: Look(moved_bytes=int(min(seconds, 9))),
        lambda seconds: Look(collectives={"0": 5} if seconds // 20 % 2 else {}),
        lambda seconds: Look(new_places=int(20 < seconds < 30)),
    ],
    ids=["loaders fill their queues", "the recorder answers at times", "a loop polls"],
)
def test_a_hang_is_not_taken_for_work(look):
    assert Training().pause(200, look) == about(122)


@pytest.mark.parametrize(
    "look",
    [
        lambda count: Look(moved_bytes=count),
        lambda count: Look(collectives={"0": count}),
        lambda count: Look(new_places=2, moves=count),
    ],
)
def test_work_counts_only_while_it_goes_on(look):
    assert 420 <= Training().pause(4000, lambda seconds: look(int(min(seconds, 300)))) <= 470


@pytest.mark.parametrize(("prefetch_s", "latest_s"), [(20, 125), (50, 205)])
def test_loaders_that_prefetch_for_a_waiting_rank_do_not_get_it_named(prefetch_s, latest_s):
    training = Training()
    training.waiting = lambda seconds: replace(WAITING, moved_bytes=int(min(seconds, prefetch_s)))
    assert 120 <= training.pause(4000) <= latest_s
    assert (training.alerts, training.sim.job.last_cause.failure.rank) == ([], 1)


@pytest.mark.parametrize(("fields", "saves"), [(SAVE, False), ({}, True)], ids=["as a phase", "by its stack"])
def test_a_save_hangs_only_if_nothing_moves_for_900_s(fields, saves):
    assert Training().pause(4000, writes(until_s=2000, saves=saves), **fields) == about(2900)
    assert Training().pause(4000, writes(until_s=0, saves=saves), **fields) == about(900)


def test_a_change_of_size_waits_for_a_save_that_moves():
    training = Training()
    training.pause(1000, writes(), **SAVE)
    progress = training.watches[1]
    reading = replace(progress.watches[0].reading, idle_s=1000)
    assert BusyWatch(progress=progress, must_leave=False, patience_s=1).update({0: reading}, 1000)


def test_a_rank_whose_wait_for_a_save_ends_gets_no_alert():
    watch = PauseWatch(WorkerReading(changed=1), None)
    watch.usual_s = 120
    for seconds, finished in ((10, 5), (130, 5), (136, 6), (140, 7)):
        watch.idle_s = seconds
        watch.add(Look(collectives={"0": finished}))
        assert watch.take_alert(0) == ""


def test_the_timeout_of_a_phase_holds_also_with_work():
    assert Training().pause(400, writes(), phase="upload", phase_limit_s=300) == about(302)


def test_a_node_with_work_may_miss_checks():
    assert Training().pause(400, writes(), is_late=lambda seconds: 150 < seconds < 300) is None


def test_a_spare_knows_the_pauses_of_the_job():
    training = Training()
    training.pause(100)
    training.train()
    training.watches = [HangWatch(DEFAULT) for _ in training.nodes]
    assert training.pause(600) == about(500)


@pytest.mark.parametrize("fields", [{}, {"stage": Stage.FIRST_STEPS}, {"stage": Stage.STARTING, "step": NO_STEP}])
def test_a_pause_that_comes_again_and_passes_gets_its_restart_back(fields):
    training = Training()
    assert training.pause(700) == about(122)
    assert training.restarts_left == 2
    assert training.pause(700, **fields) is None
    training.train()
    assert training.restarts_left == 3
    assert training.pause(700) is None, "the job has learnt it"


def test_a_repeated_pause_gets_the_long_limit_and_then_none():
    training = Training()
    assert [training.pause(4000) for _ in range(3)] == [about(122), about(1800), None]
    training.train()
    assert training.restarts_left == 3


def test_a_hang_at_another_line_of_the_same_step_has_the_usual_limit():
    training = Training()
    training.pause(200)
    assert training.pause(200, lambda _: Look(place=PLACE + 1)) == about(122)


def test_a_new_leader_learns_the_pauses_and_returns_no_restart_twice():
    training = Training()
    training.pause(200)
    training.pause(200)
    training.train()
    job = training.sim.job
    training.sim.job_or_none = replace(job, failures=replace(job.failures, pauses=NO_PAUSES))
    training.sim.exchange()
    assert (training.sim.job.failures.pauses, training.restarts_left) == (job.failures.pauses, 3)


def test_all_sides_agree_on_the_longest_of_many_phases():
    one = Pauses(longest=tuple(LongestPause(f"a{n}", n) for n in range(16)), stopped=StoppedPause(round=1, step=1))
    other = Pauses(longest=tuple(LongestPause(f"b{n}", n) for n in range(16)), stopped=StoppedPause(round=1))
    merged = one.merge(other)
    assert merged == other.merge(one) == merged.merge(one)
    assert {pause.seconds for pause in merged.longest} == set(range(8, 16))
