"""What a failure would cost now, and the alert about a broken promise."""

import asyncio
from unittest.mock import Mock

import pytest

from rdzv.node.agent import facts
from rdzv.node.agent.model import Startup
from rdzv.node.connection.convert import startup_pb
from rdzv.node.launcher.watch.pages import WorkerPage
from rdzv.operator import node_table, records
from rdzv.page.layout import Word
from rdzv.rescue.node import risk
from rdzv.rescue.node.risk import Counters, TrainingRisk
from rdzv.rescue.node.status import RoundStatus
from rdzv.rescue.worker import messages
from rendezvousd.common.model import Progress
from rendezvousd.common.risk import Loss
from rendezvousd.engine.timeline import RoundRecord, Timeline
from rendezvousd.http import metrics, rounds, shown
from rendezvousd.rpc.convert_progress import read_progress
from rendezvousd.rpc.startups import note_startup
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import progress_pb
from tests.node.unit.agent.agent_node import AgentSim

PROGRESS = Progress(workers=1, step=1, idle_s=0, step_s=0)


class Training:
    """A worker that has resumed at step 1000. `updates` and `reported` are what one step adds to its page."""

    def __init__(self, *, step_s=1.0, updates=1, reported=1):
        self.now = Counters(at=0.0, reported=0)
        self.step = 1000
        self.alerts = []
        self._of_step = (step_s, updates, reported)
        self.watch = TrainingRisk(self.now, workers=4, nodes=2)
        self.watch.note(messages.Sharded(), self.now)

    def spend(self, seconds, updates=0, reported=0):
        now = self.now
        self.now = Counters(at=now.at + seconds, updates=now.updates + updates, reported=now.reported + reported)
        self.alerts += filter(None, [self.watch.alert(self.now)])

    def train(self, steps, *, every=1, is_silent=False, **fields):
        for _ in range(steps):
            self.step += 1
            self.spend(*self._of_step)
            if not is_silent and not self.step % every:
                usual = {"in_memory": self.step - 1, "finished": self.step, "promised_steps": every + 1}
                self.watch.note(messages.Snapshots(**usual | fields), self.now)
        return self.watch.risk(self.now)


KINDS = [{}, {"updates": 3}, {"reported": 4096}, {"step_s": 300.0}]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("every", [1, 100])
def test_a_kept_promise_raises_no_alert(kind, every):
    training = Training(**kind)
    training.spend(3600)
    training.train(100)
    training.train(1, promised_steps=every + 1)
    for evaluation in ({}, {"reported": 1}, {"updates": 1}):
        training.train(200, every=every)
        for _ in range(100):
            training.spend(10, **evaluation)
    assert not training.alerts


@pytest.mark.parametrize("kind", KINDS)
def test_steps_without_messages_are_at_risk_until_one_comes(kind):
    training = Training(**kind)
    assert training.train(10).worker.steps == 2
    found = training.train(100, is_silent=True)
    assert (found.worker.steps, found.why) == (102, risk.SILENT)
    assert training.alerts[-1].startswith("a dead worker would now cost 102 steps (")
    assert training.train(1).worker.steps == 2
    assert not training.watch.alert(training.now)


def test_messages_that_never_begin_raise_the_alert():
    training = Training()
    assert training.train(100, is_silent=True).worker.to_checkpoint
    assert training.alerts


def test_a_short_delay_raises_no_alert_even_before_a_long_pause():
    training = Training()
    for _ in range(3):
        training.train(10)
        training.train(30, is_silent=True)
        training.spend(3600)
    assert not training.alerts


@pytest.mark.parametrize("beyond_host", [0, 400])
def test_a_new_round_has_the_promised_time_to_survive_a_dead_host(beyond_host):
    training = Training()
    training.train(300, beyond_host=beyond_host, promised_host_s=300)
    assert not training.alerts
    found = training.train(100, beyond_host=beyond_host, promised_host_s=300)
    assert (found.host.steps, found.host.to_checkpoint) == ((1001, False) if beyond_host else (400, True))
    assert training.alerts[-1].startswith("a dead host would now cost ")
    assert training.alerts[-1].endswith("instead of 5 min")


@pytest.mark.parametrize(("workers", "nodes"), [(1, 1), (2, 1), (2, 2)])
def test_the_write_at_a_failure_needs_a_survivor(workers, nodes):
    watch = TrainingRisk(Counters(at=0), workers=workers, nodes=nodes)
    found = watch.risk(Counters(at=100, updates=50))
    unsaved = Loss(steps=51, to_checkpoint=True)
    assert found.worker == (Loss(steps=1) if workers > 1 else unsaved)
    assert found.host == (Loss(steps=1) if nodes > 1 else unsaved)


def test_a_rescue_that_has_given_up_is_shown_everywhere(tmp_path, monkeypatch):
    async def story():
        page = WorkerPage(str(tmp_path / "page"))
        status = RoundStatus(AgentSim().assignment(1), page)
        status.note(0, messages.Armed("training"))
        status.note(0, messages.Disarmed(has_given_up=True, why="no memory"))
        assert not status.poll()
        page.words[Word.UPDATES] = 9
        alert, _ = status.poll()
        assert alert.text.endswith("since the last checkpoint; --rescue has given up: no memory")
        progress = status.added_to(PROGRESS)
        status.note(0, messages.Armed("the next training"))
        assert status.poll() == [facts.Measured("r1", facts.AtRisk(False))]
        return progress_pb(progress)

    monkeypatch.setattr(risk, "LASTS_S", 0)
    message = asyncio.run(story())
    on_page = shown.progress(pb.JobView(nodes=[pb.NodeView(progress=message)]))
    assert on_page["Cost of a dead host"] == "the steps since the last checkpoint"
    assert node_table._risk(records._progress(message).risk)[-1].endswith("no memory")
    assert [sample.value for sample in metrics._steps_at_risk([read_progress(message)]).samples] == [10, 10]


@pytest.mark.parametrize(
    ("last", "check"), [(messages.Checked(0, "not checked"), "the same"), (messages.Differs("differs"), "differs")]
)
def test_the_page_has_the_most_telling_check_of_all_nodes(last, check):
    timeline = Timeline(rounds={2: RoundRecord(formed_at=0)})
    engine = Mock()
    engine.history.started = lambda _job, number, _phases, resumed: timeline.add_resume(number, resumed)
    for message in (messages.Checked(3, "the same"), last, messages.Advanced()):
        status = RoundStatus(AgentSim().assignment(2, master=False), None)
        status.note(0, messages.Resumes("training", step=30))
        status.note(0, message)
        startup = Startup(round=2, phases={}, learning="", not_preloaded=(), resumed=status.resumed)
        note_startup(engine, "job", startup_pb(startup).SerializeToString())
    (row,) = rounds.overview(timeline)["rounds"]
    assert (row["resumedStep"], row["check"], row["differs"]) == (30, check, check == "differs")


def test_the_status_shows_the_interval_and_its_cost_without_an_alert():
    training = Training()
    training.train(1, promised_steps=73)
    found = training.train(500, every=72, interval_s=72.0, cost_s=0.03)
    assert (training.alerts, found.why) == ([], "")
    message = progress_pb(read_progress(progress_pb(Progress(workers=1, step=1, idle_s=0, step_s=0, risk=found))))
    text = shown.progress(pb.JobView(nodes=[pb.NodeView(progress=message)]))["A step is saved"]
    assert text == "every 72 s, which takes 30 ms"
    assert node_table._risk(records._progress(message).risk)[-1] == f"a step is saved {text}"


def test_a_write_that_holds_the_copies_up_raises_the_alert_only_when_it_is_overdue():
    training = Training()
    training.train(10)
    training.train(300, in_memory=1010, pause_s=300)
    assert not training.alerts
    training.train(100, in_memory=1010, pause_s=300)
    assert training.alerts


def test_the_stated_seconds_follow_the_clock_when_steps_get_slower():
    training = Training(step_s=0.1)
    training.train(1000, every=100)
    for _ in range(90):
        training.spend(0.5, updates=1, reported=1)
    assert training.watch.risk(training.now).worker.ms == pytest.approx(45_000, abs=500)
    training.spend(3600)  # a hang adds no step to repeat
    assert training.watch.risk(training.now).worker.ms == pytest.approx(45_000, abs=500)
