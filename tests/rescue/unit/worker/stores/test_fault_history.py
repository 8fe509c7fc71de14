"""The interval follows the times between faults, through restarts and planned stops."""

import pytest

from rdzv.api import stopping, worker
from rdzv.rescue.worker.stores.slots import pace
from rdzv.rescue.worker.stores.slots.faults import FaultHistory
from tests.rescue.unit.worker.gaps import each_driver, loop, resumed_steps
from tests.rescue.unit.worker.loop_job import Script

pytestmark = pytest.mark.filterwarnings("ignore")

FAULT = False
STOP = True


@pytest.mark.parametrize(
    ("rounds", "interval_s"),
    [
        ([], 0),
        ([(599, FAULT)], 0),
        ([(3600, FAULT)], 60),
        ([(3600, FAULT), (90_000, FAULT)], 60),
        ([(900, FAULT), (3600, FAULT), (10_000, FAULT), (90_000, FAULT)], 100),
        ([(3600, FAULT), (3600, FAULT), (599, FAULT)], 0),
        ([(300, STOP)] * 3, 30),
        ([(3600, FAULT), (5, STOP)], 60),
        ([(3600, FAULT), (10_000, STOP)], 100),
        ([(3595, STOP), (5, FAULT)], 60),
    ],
)
def test_a_round_begins_with_the_interval_of_its_history(rounds, interval_s):
    history = FaultHistory()
    for trained_s, is_stop in rounds:
        history = history.after(trained_s, is_stop=is_stop).resumed()
    interval = pace.Interval(given_s=None, costs_s=(0.5,), healthy_s=history.since_s, usual_s=history.usual_s)
    assert interval.seconds == interval_s


@each_driver
@pytest.mark.usefixtures("gaps")
def test_the_history_travels_in_the_saved_step(job, caplog, monkeypatch, train):
    monkeypatch.setenv(worker.RESCUE_JOB, '{"interval_s": null}')
    monkeypatch.setattr(pace.Interval, "cost_s", 0.05)
    with monkeypatch.context() as patch:
        patch.setattr(FaultHistory, "after", lambda *_, is_stop: FaultHistory(3600, (), is_stop))
        job.fail(train, Script(("begin", 3)))
    job.fail(train, Script(("begin", 15)))
    job.fail(train, Script(("begin", 19)))
    train(Script())
    _, after_an_hour, after_two_faults = resumed_steps(caplog)
    assert after_an_hour < 10
    assert after_two_faults >= 17


@pytest.mark.usefixtures("gaps")
def test_a_step_that_is_read_during_a_stop_is_no_fault(job, monkeypatch):
    monkeypatch.setattr(stopping, "is_prepared", lambda: True)
    job.fail(loop, Script(("begin", 3)))
    found = []
    monkeypatch.setattr(FaultHistory, "resumed", lambda history: found.append(history.is_stop) or history)
    loop(Script())
    assert found == [True]


@pytest.mark.usefixtures("gaps")
def test_an_eval_in_each_step_leaves_the_interval(job, caplog):
    job.resume(lambda script: loop(script, lambda script: script.model.eval().train()), ("begin", 22))
    assert resumed_steps(caplog)[0] < 17
