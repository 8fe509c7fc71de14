"""The time in which a change of a job was being written does not count against its nodes (Slow write)."""

from __future__ import annotations

import pytest

from rendezvousd.core.diagnosis.hang_checks import REPLIES_S
from rendezvousd.core.persistence.slow_write import extend_waits
from tests.support.job_sim import FakeNode, JobSim

pytestmark = pytest.mark.smoke

SLOW_S = 1000.0


def after_a_slow_write(sim: JobSim) -> None:
    """Let time pass in which the last change was being written."""
    sim.job_or_none = extend_waits(sim.job, SLOW_S)
    sim.wait(SLOW_S)


def running() -> tuple[JobSim, FakeNode, FakeNode]:
    sim = JobSim("2", max_restarts=1)
    a, b = sim.run("a", "b")
    return sim, a, b


def test_a_usual_write_changes_nothing() -> None:
    sim, _, _ = running()
    assert extend_waits(sim.job, 0.1) is sim.job


def test_workers_have_the_whole_grace_to_save_their_state() -> None:
    sim, _, b = running()
    sim.drain(b, grace_s=60.0)
    after_a_slow_write(sim)
    sim.wait(59.0)
    assert sim.job.running is not None
    sim.wait(2.0)
    assert sim.job.running is None


def test_nodes_have_the_whole_stop_grace_to_stop_their_workers() -> None:
    sim, a, _ = running()
    sim.restart()
    after_a_slow_write(sim)
    sim.wait(a.spec.stop_grace_s)
    assert not any(node.overdue for node in sim.job.nodes.values())
    sim.wait(sim.spec.timing.lease_s + 1.0)
    assert all(node.overdue for node in sim.job.nodes.values())


def test_nodes_have_the_whole_time_to_reply_what_their_workers_do() -> None:
    sim, a, _ = running()
    a.suspects()
    sim.report(a)
    after_a_slow_write(sim)
    sim.wait(REPLIES_S - 0.5)
    assert sim.job.running is not None
    assert sim.job.running.hang_check.due_at is not None
    sim.wait(1.0)
    assert sim.job.running is None or sim.job.running.hang_check.due_at is None
