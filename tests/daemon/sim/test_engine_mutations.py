"""The tests fail if a guard is removed from the engine, its table of nodes, or a rule for reports from before a
takeover.

This extends test_mutations.py to guards that histories of the core alone do not reach. world/bugs.py mutates whole
clusters.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable

import pytest

from rendezvousd.core.identity import instances
from rendezvousd.core.membership import all_lost, lease_math, recover, worker_lease
from rendezvousd.core.persistence import slow_write
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.delivery import Delivery
from rendezvousd.engine.founder import Founder
from rendezvousd.engine.namespaces import Lifetimes
from rendezvousd.engine.node_leases import NodeLease, NodeLeases
from tests.daemon.sim import (
    test_answers,
    test_engine,
    test_engine_faults,
    test_engine_leases,
    test_engine_streams,
    test_engine_takeover,
)
from tests.daemon.unit.core.membership import test_admit, test_lost, test_recover, test_worker_lease
from tests.daemon.unit.engine import test_node_leases
from tests.support.mutations import Mutation, mutated

pytestmark = pytest.mark.slow

STORIES = (
    test_node_leases,
    test_engine_streams,
    test_engine_takeover,
    test_admit,
    test_worker_lease,
    test_lost,
    test_recover,
    test_answers,
    test_engine,
    test_engine_faults,
    test_engine_leases,
)

BY_ENGINE: dict[str, Mutation] = {
    "two folds of one job at a time": (Engine._fold_for_ever, "if r not in self._serving", "if True"),
    "a new leader believes nodes for a second": (
        Engine.take_over,
        "lease_s=max(believed.lease_s, job.spec.timing.recovery_s)",
        "lease_s=1.0",
    ),
    "a report that arrives while its job is written is lost": (
        Engine._serve,
        "if run_id in self._inbox:\n        self._arrivals.set()",
        "pass",
    ),
    "a heartbeat of an older stream counts": (
        Engine.heartbeat,
        "not row.attached or row.stream is not stream",
        "not row.attached",
    ),
    "a heartbeat of a lost node counts": (
        Engine.heartbeat,
        "not row.attached or row.stream is not stream",
        "row.stream is not stream",
    ),
    "a launcher that missed the end starts the job again": (
        Founder.which_job,
        "(why := self._finished.get(report.watermark.job_uid)) is not None",
        "(why := None) is not None",
    ),
    "a store outlives its job": (Engine.check, "if job_uid != job_entry.job.uid:", "if False:"),
    "a store outlives its round": (Lifetimes.job_changed, "if before.running is not None and", "if False and"),
    "a change is not sent at once": (Delivery.send_to_all, "row.stream.notify()", "pass"),
}
BY_TABLE: dict[str, Mutation] = {
    "a node that does not obey stays": (
        NodeLease.deadline,
        "min(due_at, applies_at) if self.sent > self.confirmed else due_at",
        "due_at",
    ),
    "a stream that breaks prolongs a lease": (
        NodeLease.deadline,
        "min(returns_at, self.reported_at + self.lease_s)",
        "returns_at",
    ),
    "a node that left because of a late answer counts as dead": (
        NodeLease.record_stream_ended,
        "not was_late",
        "True",
    ),
    "a node that waits for an answer counts as silent": (NodeLeases.expire, " and not row.may_wait(now)", ""),
    "a shorter lease applies before the node knows it": (
        NodeLease.record_sent,
        "self.lease_s = max(self.lease_s, lease_s)",
        "self.lease_s = lease_s",
    ),
    "a report on an older stream counts": (
        NodeLeases.renew,
        "if stream.stream_no < row.stream.stream_no:",
        "if False:",
    ),
    "an older stream's end counts": (
        NodeLeases.stream_ended,
        "row.stream is not stream or not row.attached",
        "not row.attached",
    ),
}
BY_RULES: dict[str, Mutation] = {
    "any report ends the wait for workers": (worker_lease.release, "not _proves(report, found.round_uid)", "False"),
    "the end of any round ends the wait for workers": (
        worker_lease._proves,
        "(worker_group.alive or worker_group.round_uid != round_uid)",
        "worker_group.alive",
    ),
    "a slow write takes the time of its nodes": (slow_write.extend_waits, "if took_s < SLOW_S:", "if True:"),
    "current waits are not extended": (
        worker_lease.note_lease,
        "until_at=f.until_at + more_s",
        "until_at=f.until_at",
    ),
    "all clocks run at the same rate": (
        lease_math.worker_bound_s,
        "(lease_s / (1 - CLOCK_RATE) + kill_s) * (1 + CLOCK_RATE)",
        "lease_s + kill_s",
    ),
    "restarts are forgotten with the daemon": (
        recover.merge_watermark,
        "if watermark.restarts_used > mine.restarts_used:",
        "if False:",
    ),
    "a straggler stops a round that runs": (
        recover.merge_watermark,
        "learning = job.running is None or now < job.spec.timing.recovery_max_s or is_sole_member(report)",
        "learning = True",
    ),
    "a job gives way to a stale launcher at any time": (
        recover.yields_to,
        "now < job.provisional_until_at",
        "job.provisional_until_at > 0",
    ),
    "a launcher of another submission joins": (
        instances.kept_apart,
        "return report.exclusive and bool(job.identity.exclusive) and report.submission != job.identity.exclusive",
        "return False",
    ),
    "a job whose nodes fell silent gives way": (all_lost.note_lost, "return replace(job, lost_at=now)", "return job"),
    "a newcomer continues a lost job at once": (
        all_lost.admitted,
        "return replace(job, hold_until_at=now + job.spec.timing.recovery_s)",
        "return job",
    ),
    "a round is adopted without one of its members": (
        recover.complete,
        "0 < recovery.size <= len(recovery.reports)",
        "0 < recovery.size - 1 <= len(recovery.reports)",
    ),
    "a round that was being stopped goes on": (
        recover._resume_stopping,
        "if any(group.failures for group in groups) or all(group.phase in GOES_ON for group in groups):",
        "if True:",
    ),
    "the wait for members has no end": (
        recover.due_at,
        "min(recovery.last_at + window_s, recovery.began_at + timing.recovery_max_s)",
        "recovery.last_at + window_s",
    ),
}
MUTATIONS = {**BY_ENGINE, **BY_TABLE, **BY_RULES}


def stories() -> list[Callable[[], None]]:
    """Return the tests that need no pytest fixture, the slowest last."""
    functions = [f for module in STORIES for name, f in vars(module).items() if name.startswith("test_")]
    functions.sort(
        key=lambda it: it is test_engine.test_a_silent_node_is_lost_after_its_lease_and_one_with_heartbeats_never
    )
    return [f for f in functions if inspect.isfunction(f) and not inspect.signature(f).parameters]


def send_to_all() -> None:
    for story in stories():
        story()


def test_without_mutations_all_tests_pass() -> None:
    send_to_all()


@pytest.mark.parametrize("name", MUTATIONS)
def test_a_removed_guard_is_found(name: str) -> None:
    with mutated(*MUTATIONS[name]), pytest.raises(BaseException):  # noqa: B017, PT011 -- pytest.fail raises one
        send_to_all()
