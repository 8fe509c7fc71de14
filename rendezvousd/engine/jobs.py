"""The jobs of one term, and what other parts of the daemon may ask about them. Only actor.py changes them."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from rendezvousd.backends.base import Shared
from rendezvousd.common.model import Progress
from rendezvousd.core.errors import NoSuchJob
from rendezvousd.core.explain import WaitsFor, waits_for
from rendezvousd.core.kv import shown
from rendezvousd.core.lease_math import Pace
from rendezvousd.core.lookalikes import Lookalikes
from rendezvousd.core.model import Job, NodeReport, NodeUid
from rendezvousd.core.rules.admit import runs_another
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.engine.cordons import Cordons
from rendezvousd.engine.cordons import explain as explain_cordons
from rendezvousd.engine.delivery import Delivery, JobEntry
from rendezvousd.engine.faults import Faults
from rendezvousd.engine.node_leases import Clock, NodeLeases
from rendezvousd.engine.waiting import Waiter, WaitingNodes


class Jobs:
    """The state of an Engine, and its queries. All belong to one event loop."""

    def __init__(self, timing: Timing, limits: Limits, shared: Shared | None) -> None:
        self._clock = Clock(asyncio.get_running_loop().time)
        self._began_at = self._clock.now()
        self.shared = shared
        self.takeover_s = 0.0 if shared is None else shared.takeover_s
        self.timing, self.limits = timing, limits
        self._leases = self.leases = NodeLeases(timing)
        self._delivery = Delivery(self._clock, self._leases, timing, limits)
        self.job_entries: dict[str, JobEntry] = {}
        self._serving: set[str] = set()  # jobs with a fold or a write in progress; new envelopes for them wait
        self._founding: set[str] = set()  # those of them whose write is the first one of a new job
        self._waiting = WaitingNodes()
        self._lookalikes = Lookalikes()
        self._faults = Faults(self.job_entries, self._leases, self._waiting)
        self.cordons = Cordons()

    def check_lead(self) -> None:
        """Return if this daemon leads. Call it after reading from a node and before answering. Raises NotLeader if
        another daemon may lead."""
        if self.shared is not None:
            self.shared.check_lead()

    @property
    def revision(self) -> int:
        """The newest revision of this term. No node has received a greater one."""
        return self._delivery.revision

    def now(self) -> float:
        """Return the current instant of this daemon's clock, which hardly counts pauses of the process."""
        return self._clock.now()

    def up_s(self) -> float:
        """Return how long this engine has been serving, in seconds."""
        return self._clock.now() - self._began_at

    def pace(self, run_id: str) -> Pace:
        """Return how often nodes of this job must report now."""
        return self._delivery.pace(self.job_entries.get(run_id))

    def job_entry(self, run_id: str) -> JobEntry:
        """Return the entry of a job. Raises NoSuchJob, NotServed."""
        job_entry = self.job_entries.get(run_id)
        if job_entry is None:
            self._faults.check(run_id)
            raise NoSuchJob(f"there is no job {shown(run_id)}; it never began, or ended some time ago")
        return job_entry

    def may_be_dead(self, run_id: str, newcomer: NodeReport) -> bool:
        """Return whether a new launcher must wait until a node of the job reports or all are lost. If they died before
        it was started, it must neither receive their outcome nor be compared with them."""
        job_entry = self.job_entries.get(run_id)
        if job_entry is None or (job := job_entry.job).ending is not None or not job.nodes or newcomer.uid in job.nodes:
            return False
        if all(node.inherited for node in job.nodes.values()):
            return True
        if not newcomer.uptime_s or not (job.cause_open or runs_another(job, newcomer)):
            return False
        started_at = self._clock.now() - self._clock.counted_s(newcomer.uptime_s)
        rows = (self._leases.get(run_id, uid) for uid, node in job.nodes.items() if not node.inherited)
        return all(row is None or row.reported_at < started_at for row in rows)

    def waiter(self, run_id: str, uid: NodeUid) -> Waiter | None:
        """Return the node if it waits for the end of the job with its run id. None: it does not wait."""
        return self._waiting.get(run_id, uid)

    def last_report(self, run_id: str, uid: NodeUid) -> tuple[float, Progress | None]:
        """Return how long ago the node sent its last message, in seconds, and the progress in it. 0 if it has no
        lease."""
        lease = self._leases.get(run_id, uid)
        return (0.0, None) if lease is None else (self._clock.now() - lease.reported_at, lease.progress)

    @property
    def is_founding(self) -> bool:
        """Whether a job may be stored that `job_entries` lacks."""
        return bool(self._founding)

    def last_startup(self, run_id: str, uid: NodeUid) -> bytes:
        """Return the node's last Startup, serialised; empty: none."""
        return b"" if (lease := self._leases.get(run_id, uid)) is None else lease.startup

    def has_applied(self, run_id: str, uid: NodeUid, revision: int) -> bool:
        """Return whether the node has confirmed this revision or a later one."""
        lease = self._leases.get(run_id, uid)
        return lease is not None and lease.confirmed >= revision

    @property
    def unserved(self) -> Mapping[str, str]:
        """By run id: why this daemon does not serve the job."""
        return self._faults.unserved

    def explain(self, job_entry: JobEntry) -> str:
        """Return why the job is in its state, and what is wrong with it or with the backend."""
        if (why := self.unserved.get(job_entry.job.run_id)) is not None:
            return why
        trouble, now = "" if self.shared is None else self.shared.trouble(), self._clock.now()
        alike = self._lookalikes.explain(job_entry.job, (it.job for it in self.job_entries.values()), now)
        cordoned = ""
        if waits_for(job_entry.job) is WaitsFor.NODES:
            cordoned = explain_cordons(self.cordons.of(job_entry.job.run_id, now))
        return "; ".join(filter(None, (job_entry.explain(now), cordoned, alike, job_entry.trouble, trouble)))

    def kept_out(self, job: Job) -> list[str]:
        """Return which nodes wait for the end of this job and why, for people. At most a few."""
        return self._waiting.explain(job, self._clock.now())

    def write_trouble(self, run_id: str) -> str:
        """Return why a change of this job waits to be stored. Empty: none waits, or the backend is well."""
        return self.shared.trouble() if self.shared is not None and run_id in self._serving else ""

    def _learning(self, run_id: str) -> bool:
        """Return whether nodes may still report a state of this job from before this daemon."""
        job_entry = self.job_entries.get(run_id)
        unknown = job_entry is None or job_entry.job.recovering is not None
        return unknown and self.shared is None and self._clock.now() < self.timing.recovery_max_s
