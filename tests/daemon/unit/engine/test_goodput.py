"""The goodput of seeded jobs is compared with what their workers really did (Goodput).

Workers call the real `rdzv.progress` and `rdzv.phase`. Their tallies reach the history through pages and messages.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections import Counter
from collections.abc import Iterator
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from rdzv.api import reporting
from rdzv.node.launcher.watch import pages
from rdzv.page import mine
from rdzv.page.layout import PATH
from rendezvousd.common.model import RescuePlan
from rendezvousd.core.status import goodput
from rendezvousd.core.status.history import Activity, activity
from rendezvousd.engine.history import History
from rendezvousd.rpc.convert_progress import read_tally
from rendezvousd.v1.values import tally_pb
from tests.daemon.unit.engine.recorded_sim import RecordedSim
from tests.support.job_sim import failure
from tests.support.slow import sample

pytestmark = pytest.mark.smoke

POINTS = 0.02


class Job:
    """Two nodes with one worker each. `truth` has the seconds of each activity."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, sends_tallies: bool = True) -> None:
        self.sim = RecordedSim("2", max_restarts=100)
        self.nodes = self.sim.run("a", "b")
        self.truth: Counter[Activity] = Counter()
        self.kept: list[tuple[int, float]] = []  # steps with their seconds
        self.pages = [pages.Pages(), pages.Pages()]
        self.silent: set[int] = set()
        self.counters: goodput.Spent = {}
        self._patch, self._sends_tallies, self._beat_at = monkeypatch, sends_tallies, self.sim.now
        clock = SimpleNamespace(monotonic=lambda: self.sim.now, monotonic_ns=lambda: int(self.sim.now * 1e9) + 1)
        for module in (reporting, pages):
            monkeypatch.setattr(module, "time", clock)
        self.begin_round()

    def begin_round(self) -> None:
        self.silent, self.reporters = set(), []
        for it in self.pages:
            (path,) = it.open(self.sim.job.running.uid, 1)
            reporter = reporting._Reporter()
            reporter.page, reporter.opened = mine.open_page({PATH: path}), True
            self.reporters.append(reporter)

    def workers(self, ranks: tuple[int, ...] = (0, 1)) -> Iterator[int]:
        for rank in ranks:
            self._patch.setattr(reporting, "_reporter", self.reporters[rank])
            self._patch.setattr(mine, "_opened", [self.reporters[rank].page])
            yield rank

    def spend(self, doing: Activity, seconds: float) -> None:
        self.truth[doing] += seconds
        until = self.sim.now + seconds
        while self._beat_at <= until:
            self.sim.now = max(self.sim.now, self._beat_at)
            self._beat_at = self.sim.now + 1
            self.report()
        self.sim.now = until

    def report(self) -> None:
        for it in (it for rank, it in enumerate(self.pages) if rank not in self.silent):
            tally = it.tally() if self._sends_tallies else None
            self.sim.history.progress(self.sim.job.run_id, it.step(), tally and read_tally(tally_pb(tally)))

    def step(self, number: int, seconds: float, report=lambda number: reporting.progress(step=number)) -> None:
        self.spend(Activity.TRAINING, seconds)
        self.kept.append((number, seconds))
        for _ in self.workers():
            report(number)

    def steps(self, first: int, last: int, seconds: float = 1.0, **how) -> None:
        for number in range(first, last + 1):
            self.step(number, seconds, **how)

    def phase(self, name: str, seconds: float, ranks: tuple[int, ...] = (0, 1)) -> None:
        with contextlib.ExitStack() as entered:
            for _ in self.workers(ranks):
                entered.enter_context(reporting._phase(name, 0))
            self.spend(Activity.RESCUING if name == "rescue" else Activity.IN_PHASES, seconds)

    def restart(self, after_step: int) -> None:
        for it in self.pages:
            it.drop()
        self.nodes[0].fail(self.sim.now, failure(rank=0))
        self.sim.report(self.nodes[0])
        self.report()
        self.sim.exchange()
        self.begin_round()
        while self.kept and self.kept[-1][0] > after_step:
            seconds = self.kept.pop()[1]
            self.truth.update({Activity.TRAINING: -seconds, Activity.REPEATING: seconds})

    def scrape(self) -> None:
        before, self.counters = self.counters, goodput.catch_up(self.counters, self.sim.history.all_spent())
        assert all(self.counters[doing] >= seconds for doing, seconds in before.items())
        assert sum(self.counters.values()) == pytest.approx(self.sim.now - self.sim.job.began_at)

    def shown(self) -> Counter[Activity]:
        return by_activity(self.sim.history.time_spent(self.sim.job))

    def check(self, shown: Counter[Activity] | None = None) -> None:
        shown, total_s = shown or self.shown(), self.truth.total()
        assert shown.total() == pytest.approx(self.sim.now - self.sim.job.began_at)
        for it in self.truth.keys() | {Activity.STALLED, Activity.REPEATING, Activity.IN_PHASES}:
            assert shown[it] == pytest.approx(self.truth[it], abs=POINTS * total_s), it


def by_activity(spent: goodput.Spent) -> Counter[Activity]:
    found: Counter[Activity] = Counter()
    for (doing, _), seconds in spent.items():
        found[doing] += seconds
    return found


@pytest.fixture
def new_job(monkeypatch):
    made = []
    yield lambda **options: made.append(Job(monkeypatch, **options)) or made[-1]
    for it in (it for job in made for it in job.pages):
        it.close()


@pytest.mark.parametrize("seed", sample(range(500), 20))
def test_each_activity_is_within_two_points_of_the_truth(new_job, seed):
    rng, job = random.Random(seed), new_job()
    step_s, every, savers = rng.choice([0.1, 0.5, 2]), rng.choice([20, 50]), rng.choice([(0,), (0, 1)])
    step = saved = 0
    for _ in range(rng.randint(2, 5)):
        job.spend(Activity.SETTING_UP, rng.uniform(1, 30))
        pace_s = step_s * rng.choice([1, 1, 1.5])  # the round may have fewer nodes
        for count in range(rng.choice([0, 30, 90, 140])):
            step += 1
            if count == 1 and rng.random() < 0.3:
                job.spend(Activity.IN_PHASES, rng.uniform(20, 40))  # it compiles again, without a phase
            elif count % 10 == 5 and rng.random() < 0.1:  # long steps in close succession are no stalls
                job.spend(Activity.STALLED, rng.uniform(20, 40))
            job.step(step, pace_s * rng.uniform(0.8, 1.2))
            if step % every == 0:
                job.phase("checkpoint", rng.uniform(0.5, 10), savers)
                saved = step
                job.scrape()
        has_steps = job.pages[0].step() is not None
        end = rng.choice(["failure", "hang", "lost node", "drain"] if has_steps else ["failure"])
        if end == "drain":
            job.phase("rescue", rng.uniform(1, 10))
            saved = step - 1
        elif end != "failure":
            job.silent = {rng.choice([0, 1])} if end == "lost node" else set()
            job.spend(Activity.STALLED, 5 if job.silent else rng.uniform(10, 120))
        job.scrape()
        job.restart(after_step=saved)
        step = saved
    job.steps(step + 1, step + 100, step_s)
    job.scrape()
    job.check()
    assert job.sim.history.is_measured(job.sim.job)


def test_the_time_in_which_a_survivor_writes_is_a_rescue(new_job):
    job = new_job()
    job.nodes[0].fail(job.sim.now, failure(rank=0))
    job.sim.report(job.nodes[0])
    broken = job.sim.job
    for outcome, doing in (("", Activity.RESCUING), ("saved", Activity.STOPPING)):
        plan = RescuePlan(round_uid=broken.round.uid, writer="b", outcome=outcome)
        assert activity(replace(broken, rescue=replace(broken.rescue, plan=plan))) is doing


def test_a_hang_is_shown_while_it_lasts_and_a_long_step_is_not(new_job):
    job = new_job()
    job.steps(1, 10, 30.0)
    job.spend(Activity.TRAINING, 29)
    assert job.shown()[Activity.STALLED] == 0
    job.spend(Activity.STALLED, 571)
    assert job.shown()[Activity.STALLED] == pytest.approx(600)


def test_a_second_training_repeats_nothing_and_loses_only_its_own_steps(new_job):
    job = new_job()
    job.steps(1, 200)
    for _ in job.workers():
        reporting.progress(done=True)
    job.spend(Activity.IN_PHASES, 50)
    job.steps(1, 60)
    job.check()
    job.restart(after_step=40)
    job.steps(41, 80)
    job.check()
    assert job.shown()[Activity.REPEATING] == pytest.approx(20, abs=1)


@pytest.mark.parametrize(
    "report",
    [
        lambda number: number % 10 or reporting.progress(step=number),
        lambda number: (reporting.note_state(number - 1), reporting.note_state(number)),
    ],
    ids=["every tenth step", "rdzv.State"],
)
def test_other_ways_to_report_steps(new_job, report):
    job = new_job()
    for first, last in ((1, 100), (51, 150)):
        job.spend(Activity.SETTING_UP, 30)
        job.steps(first, last, report=report)
        job.check()
        job.restart(after_step=50)


@pytest.mark.parametrize("times", [[0.1, 3.0] * 300, [0.2] * 100 + [5.0] * 300], ids=["alternating", "slower for good"])
def test_long_steps_that_go_on_are_no_stalls(new_job, times):
    job = new_job()
    for number, seconds in enumerate(times):
        job.step(number, seconds)
    job.check()


def test_a_phase_that_contains_steps_is_training(new_job):
    job = new_job()
    job.spend(Activity.SETTING_UP, 5)
    with contextlib.ExitStack() as entered:
        for _ in job.workers():
            entered.enter_context(reporting._phase("train", 0))
        job.steps(1, 100)
        job.phase("checkpoint", 20)
        job.steps(101, 200)
    job.check()


def test_without_numbered_steps_the_goodput_is_an_upper_bound(new_job):
    job = new_job()
    job.spend(Activity.SETTING_UP, 50)
    assert job.shown()[Activity.TRAINING] == pytest.approx(50)
    assert not job.sim.history.is_measured(job.sim.job)
    job.steps(1, 100, report=lambda _: reporting.report_optimizer_step())
    job.check()
    assert not job.sim.history.is_measured(job.sim.job), "repeated steps would not show"


def test_the_steps_of_an_old_launcher_give_an_upper_bound(new_job):
    job = new_job(sends_tallies=False)
    for first, last in ((1, 200), (101, 300)):
        job.spend(Activity.SETTING_UP, 30)
        job.steps(first, last)
        job.spend(Activity.STALLED, 60)
        job.check()
        job.restart(after_step=100)
    assert not job.sim.history.is_measured(job.sim.job)


def test_a_new_leader_gets_the_tally_of_a_round_that_broke_with_the_last_one(new_job):
    job = new_job()
    (history,) = job.sim.history.all()
    stored = msgspec.json.encode(history.corrections)
    job.spend(Activity.SETTING_UP, 30)
    job.steps(1, 100)
    job.phase("checkpoint", 20)
    job.silent = {0}
    job.spend(Activity.STALLED, 10)
    history.corrections = msgspec.json.decode(stored, type=goodput.TimeCorrections)
    job.restart(after_step=100)
    job.steps(101, 110)
    job.check()


def test_a_daemon_without_the_history_shows_the_shares_of_the_round(new_job):
    job = new_job()
    for first in range(1, 400, 10):
        if first == 301:
            job.sim.history = History(now=lambda: job.sim.now, unix=time.time)
            job.sim.history.record(None, job.sim.job, [])
        job.steps(first, first + 9)
        job.phase("checkpoint", 10)
    assert job.shown() == pytest.approx({Activity.TRAINING: 100, Activity.IN_PHASES: 100}, abs=2)


def test_a_round_that_a_restarted_daemon_learns_again_goes_on_as_training(new_job):
    job = new_job()
    job.steps(1, 100)
    for known in (replace(job.sim.job, round=None), job.sim.job):
        job.sim.history.record(None, known, [])
    job.steps(101, 300)
    assert job.shown()[Activity.TRAINING] == pytest.approx(300, abs=2)


def test_the_training_of_an_old_history_stays_training(new_job):
    job = new_job()
    job.spend(Activity.TRAINING, 500)
    job.restart(after_step=0)
    (history,) = job.sim.history.all()
    history.corrections = goodput.follow(goodput.adopt(history.spent), job.sim.job, history.spent)
    job.spend(Activity.SETTING_UP, 50)
    job.steps(1, 50)
    job.check()


def test_the_counters_catch_up_with_time_that_was_counted_as_training(new_job):
    job = new_job()
    job.spend(Activity.SETTING_UP, 50)
    job.scrape()
    for last in (100, 200):
        job.steps(last - 99, last)
        job.scrape()
    job.restart(after_step=100)
    for number in range(101, 220):
        job.step(number, 1.0)
        job.scrape()
    job.check(by_activity(job.counters))
