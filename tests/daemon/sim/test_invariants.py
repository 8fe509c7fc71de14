"""The invariants hold in any order of events, with any delay and loss, and a job recovers when the faults stop.

The nodes follow the protocol (tests/support/fake_node.py), and tests/support/invariants.py checks every step. HUNT=5000
pytest tests/daemon/sim/test_invariants.py searches longer, with a new seed each time. A failure prints its seed.
"""

from __future__ import annotations

from hypothesis import HealthCheck, settings

from tests.daemon.sim.job_history import JobHistory, LineupHistory
from tests.support.slow import HUNT

JobHistory.TestCase.settings = settings(
    max_examples=HUNT or 100,
    stateful_step_count=50,
    deadline=None,
    derandomize=not HUNT,
    database=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.filter_too_much],
)
TestAnyHistory = JobHistory.TestCase
LineupHistory.TestCase.settings = settings(JobHistory.TestCase.settings, max_examples=HUNT or 50)
TestAnyHistoryWithServicesAndRoles = LineupHistory.TestCase
