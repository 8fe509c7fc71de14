"""Nodes that wait for the end of another job, which has their run id but belongs to another submission.

They have a lease, but are not in the job. When the job no longer blocks them, their last reports are applied again.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from rendezvousd.common.text import first_few
from rendezvousd.core.identity.instances import in_the_way, why_it_waits
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import NodeReport, NodeUid
from rendezvousd.engine.node_leases import Stream

SHOWN_MAX = 3  # nodes that are named


@dataclass(slots=True)
class Waiter:
    """A node that waits. Instants are in seconds of the daemon's clock."""

    report: NodeReport
    stream: Stream | None
    started_at: float  # when its launcher was started
    until_at: float  # when it gives up, after its own join timeout
    taken_up: bool = False  # its own job is being stored

    def again(self, now: float) -> NodeReport:
        """Return its last report, as it would send it now on a new stream."""
        return replace(self.report, uptime_s=now - self.started_at)


class WaitingNodes:
    """All such nodes, by run id."""

    def __init__(self) -> None:
        self._waiters: dict[str, dict[NodeUid, Waiter]] = {}

    def put(self, run_id: str, report: NodeReport, stream: Stream | None, now: float) -> bool:
        """Keep the last report of this node. Return whether the node is new here."""
        waiters = self._waiters.setdefault(run_id, {})
        before = waiters.get(report.uid)
        started_at, until_at = now - report.uptime_s, now + report.job_spec.timing.join_s
        if before is not None:  # only the first message of a stream has an uptime
            started_at, until_at = min(started_at, before.started_at), before.until_at
        waiters[report.uid] = Waiter(report, stream, started_at, until_at)
        return before is None

    def discard(self, run_id: str, uid: NodeUid) -> None:
        """Forget this node, if it is here."""
        waiters = self._waiters.get(run_id)
        if waiters is not None and waiters.pop(uid, None) is not None and not waiters:
            del self._waiters[run_id]

    def get(self, run_id: str, uid: NodeUid) -> Waiter | None:
        waiters = self._waiters.get(run_id)
        return None if waiters is None else waiters.get(uid)

    def explain(self, job: Job, now: float) -> list[str]:
        """Return which nodes wait for the end of this job and why, for people. At most a few."""
        waiters = list(self._waiters.get(job.run_id, {}).values())
        lines = [f"node {it.report.name} waits: {why_it_waits(job, it.report, now)}" for it in waiters[:SHOWN_MAX]]
        return first_few(lines, "waits" if len(waiters) == SHOWN_MAX + 1 else "wait", SHOWN_MAX, total=len(waiters))

    def run_ids(self) -> list[str]:
        return list(self._waiters)

    def due(self, run_id: str, job: Job | None, now: float) -> list[Waiter]:
        """Return the nodes that need no longer wait for this job. Each is returned once. None: the job is gone.

        They stay here until their own job is durable. Before that, they would receive the outcome of this one.
        """
        if job is not None and in_the_way(job, now):
            return []
        found = [waiter for waiter in self._waiters.get(run_id, {}).values() if not waiter.taken_up]
        for waiter in found:
            waiter.taken_up = True
        return found

    def admitted(self, job: Job, uids: Iterable[NodeUid]) -> None:
        """Forget these nodes if the job, which is durable, has admitted or refused them."""
        if job.run_id in self._waiters:
            for uid in uids:
                if uid in job.nodes or uid in job.gone:
                    self.discard(job.run_id, uid)

    def expired(self, run_id: str, now: float) -> list[Waiter]:
        """Remove and return the nodes whose waits have expired."""
        late = [waiter for waiter in self._waiters.get(run_id, {}).values() if now >= waiter.until_at]
        for waiter in late:
            self.discard(run_id, waiter.report.uid)
        return late


def gave_up(job: Job, waiter: Waiter, now: float) -> str:
    """Return why this node stops waiting, for people."""
    report = waiter.report
    return f"{why_it_waits(job, report, now)}; it has waited for {report.job_spec.timing.join_s:g} s (join timeout)"
