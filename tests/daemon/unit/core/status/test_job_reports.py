"""Which job leaves a report."""

import pytest

from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.status import job_reports
from rendezvousd.core.status.history import JobEvent, JobEventKind
from tests.support.job_sim import JobSim

pytestmark = pytest.mark.smoke


@pytest.mark.parametrize(
    ("cause", "number", "is_due"),
    [
        (CauseKind.NODE_LOST, 1, True),
        (CauseKind.GROWTH, 1, False),
        (CauseKind.NODE_LEFT, 1, True),
        (CauseKind.NODE_LEFT, 2, False),
    ],
)
def test_a_job_that_has_not_failed_needs_a_round_that_broke_without_a_plan(cause, number, is_due):
    sim = JobSim("2")
    nodes = sim.run("a", "b")
    sim.restart()
    sim.exchange()
    sim.close(success=True)
    event = JobEvent(kind=JobEventKind.ROUND_BROKE, text="", round=number, cause=cause)
    assert job_reports.is_due(sim.job, 301, [event]) == is_due
    assert [job_reports.wait_s(sim.job, node.uid) for node in nodes] == [0, job_reports.TURN_S]
