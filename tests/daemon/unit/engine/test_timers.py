from types import SimpleNamespace

import pytest

from rendezvousd.engine.delivery import JobEntry
from rendezvousd.engine.timers import Timers


class Counted(dict):
    looks = 0

    def values(self):
        self.looks += 1
        return super().values()


def entry(silent=(), **instants):
    job = SimpleNamespace(failures=SimpleNamespace(silence=SimpleNamespace(nodes=silent)))
    return JobEntry(job=job, stored=0, revision=0, **instants)


@pytest.mark.parametrize("timer", ["wakes_at", "reply_due_at", "pulse_at"])
def test_jobs_are_not_looked_at_before_the_earliest_timer(timer):
    entries = Counted(late=entry(wakes_at=9.0), early=entry(silent=["a"], **{"pulse_at": 7.0, timer: 5.0}))
    timers = Timers(entries)
    assert [timers.due(now) for now in (1.0, 2.0, 4.9)] == [[], [], []]
    assert entries.looks == 1
    assert timers.due(5.0) == [entries["early"]]
    assert timers.due(9.0) == [entries["late"], entries["early"]]


def test_a_job_without_silent_members_has_no_pulse():
    assert Timers({"run": entry(pulse_at=0.0)}).due(1.0) == []


def test_a_timer_that_is_set_during_a_rest_is_found():
    job_entry = entry(wakes_at=60.0)
    timers = Timers({"run": job_entry})
    assert timers.due(1.0) == []
    job_entry.reply_due_at = 2.0
    timers.changed()
    assert timers.due(2.0) == [job_entry]
