"""Jobs that this daemon does not serve because of a fault. Other jobs are served."""

from __future__ import annotations

import logging
from collections.abc import Iterable

from rendezvousd.core.errors import NotLeader, NotServed
from rendezvousd.core.events import Event
from rendezvousd.engine.delivery import Envelope, JobEntry
from rendezvousd.engine.node_leases import NodeLeases
from rendezvousd.engine.waiting import WaitingNodes

log = logging.getLogger("rendezvousd.faults")

# characters of an error that explanations show
TEXT_MAX = 300


class Faults:
    """The faults of this term. The record and the store of a job that is not served stay unchanged."""

    def __init__(self, job_entries: dict[str, JobEntry], table: NodeLeases, waiting: WaitingNodes) -> None:
        self._job_entries = job_entries
        self._table = table
        self._waiting = waiting
        self.unserved: dict[str, str] = {}  # by run id: why the job is not served
        self._left_out: set[tuple[str, type[Event]]] = set()  # kinds of events that were left out and logged

    def check(self, run_id: str) -> None:
        """Return if the job is served. Raises NotServed."""
        if (why := self.unserved.get(run_id)) is not None:
            raise NotServed(why)

    def leave_out(self, run_id: str, envelope: Envelope, error: Exception) -> None:
        """Continue without an event that a bug does not let the job apply. The fault is logged once and shown in the
        explanation."""
        kind, job_entry = type(envelope.event), self._job_entries.get(run_id)
        trouble = f"the daemon met a bug in this job ({kind.__name__} left out: {_shown(error)})"
        if (run_id, kind) not in self._left_out:
            self._left_out.add((run_id, kind))
            log.error("%s", trouble, exc_info=error, extra={"run_id": run_id})
        if job_entry is not None:
            job_entry.trouble = trouble
        if envelope.stream is not None:
            envelope.stream.forget()  # its next message must be applied in full, because the node may not be in the job
        if envelope.done is not None and not envelope.done.done():
            envelope.done.set_exception(NotServed(trouble))

    def fail(self, run_id: str, when: str, error: Exception) -> None:
        """Stop serving this job. None of its changes is written or sent from now on."""
        if run_id in self.unserved:
            return
        why = (
            f"job {run_id!r} is no longer served, because of a fault when it {when}: {_shown(error)}. Other jobs are "
            "served. See the daemon's log. Another daemon, or this one after a restart, will serve the job again"
        )
        log.error("%s", why, exc_info=error, extra={"run_id": run_id})
        self.unserved[run_id] = why
        if (job_entry := self._job_entries.get(run_id)) is not None:
            job_entry.wakes_at = job_entry.reply_due_at = None
            job_entry.pending.clear()
            for watcher in job_entry.watchers:
                watcher.set()
        for row in self._table.of_job(run_id):
            self._waiting.discard(run_id, row.uid)
            self._table.drop(run_id, row.uid)
            row.stream.fail(why)

    def send_back(self, run_id: str, envelopes: Iterable[Envelope]) -> None:
        """Answer the waiting callers that the job is not served."""
        why = self.unserved[run_id]
        for envelope in envelopes:
            if envelope.stream is not None:
                envelope.stream.fail(why)
            if envelope.done is not None and not envelope.done.done():
                envelope.done.set_exception(NotServed(why))


def _shown(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"[:TEXT_MAX]


def not_done() -> NotLeader:
    """Return the error for a call that the end of the term has cut off. Each caller gets a new one."""
    return NotLeader("the daemon stopped serving before this was durable; check the job, and try again")
