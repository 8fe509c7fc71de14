"""Find the job that a reporting node belongs to, or found a new one. core/identity/ has the rules."""

from __future__ import annotations

import secrets
from collections import OrderedDict
from collections.abc import Callable

from msgspec.structs import replace

from rendezvousd.backends.base import Shared
from rendezvousd.common.model import JobUid, Outcome
from rendezvousd.core.errors import BadRequest, NoRoom, NoSuchJob
from rendezvousd.core.identity import restored
from rendezvousd.core.identity.founding import found, superseding
from rendezvousd.core.identity.instances import Instance, instance, is_reserved, takes_up
from rendezvousd.core.identity.users import taken
from rendezvousd.core.job import Job
from rendezvousd.core.membership import recover
from rendezvousd.core.membership.command import OTHER_COMMAND
from rendezvousd.core.membership.node import NodeReport, NodeUid
from rendezvousd.core.scaling import decisions
from rendezvousd.engine.history import History
from rendezvousd.engine.job_limit import JobLimit
from rendezvousd.engine.job_log import log_overlap

# Uids of dropped jobs that are remembered. A launcher that was suspended during the end must not start its job again.
FINISHED_MAX = 4096


class Founder:
    """Knows the jobs that a run id has had before: those of an earlier daemon, and those that this one has dropped."""

    def __init__(
        self,
        job_limit: JobLimit,
        history: History,
        shared: Shared | None,
        wake: Callable[[str], None],
    ) -> None:
        """`wake` lets the engine look at the job with this run id again."""
        self._job_limit, self._history, self._shared, self._wake = job_limit, history, shared, wake
        self.earlier: dict[str, Job] = {}  # by run id: stored jobs whose nodes may return; see leader/local_term.py
        self.continuable: set[JobUid] = set()  # those of them that have a store, and certainly had not ended
        self.superseded: dict[str, set[NodeUid]] = {}  # by run id: nodes of jobs that are being replaced
        self._finished: OrderedDict[JobUid, str] = OrderedDict()

    def which_job(self, run_id: str, job: Job | None, report: NodeReport, now: float) -> Job | None:
        """Return the job that the reporting node belongs to, which may be a new one. None: the node must wait for a new
        one. Raises BadRequest, NoRoom, NoSuchJob."""
        if (why := self._finished.get(report.watermark.job_uid)) is not None:
            raise NoSuchJob(why)
        warning = log_overlap(job, report)
        match instance(job, report, now):
            case Instance.THIS:
                assert job is not None
                return job
            case Instance.WAITS:
                return None
            case Instance.BESIDE:
                raise BadRequest(OTHER_COMMAND)
            case Instance.FOREIGN:
                raise NoRoom(taken(run_id))  # both users have reported at once; the next stream is refused
            case Instance.SUPERSEDED:
                over = f"job {run_id!r} was submitted again; the job that this node belongs to is over"
                raise NoSuchJob(f"{over}; {warning}" if warning else over)
            case Instance.NEW:
                return self._new_job(run_id, job, report, now)

    def _new_job(self, run_id: str, job: Job | None, report: NodeReport, now: float) -> Job:
        """Return the job that this node founds, in place of `job`. Raises BadRequest, NoRoom."""
        if report.unfit and not report.watermark.round:  # a job that ran elsewhere may continue
            raise BadRequest(report.unfit)
        seed, uid = secrets.token_hex(16), JobUid(secrets.token_hex(8))
        uid = uid if self._shared is None else restored.new_uid(uid, self._shared.revision(), job)
        if job is not None:
            follower = superseding(job, report, uid=uid, seed=seed, now=now)
            self.superseded.setdefault(run_id, set()).update(job.nodes)
            return follower
        stored = self.earlier.get(run_id)
        if stored is not None and stored.uid in self.continuable and takes_up(stored, report, now):
            report = replace(report, watermark=stored.watermark)
        if stored is not None and is_reserved(stored, report, now):
            raise NoRoom(f"the daemon was restarted, and the nodes of the last job {run_id!r} may still return")
        if dispensable := self._job_limit.claim(run_id, now):
            self._wake(dispensable)
            raise NoRoom(f"job {dispensable!r}, which is over, makes room for job {run_id!r}")
        job = found(run_id, report, uid=uid, seed=seed, now=now, remembers=self._shared is not None)
        if stored is None or stored.uid != job.uid:
            return job
        if job.uid in self.continuable:
            job = decisions.note_store(job)
        if stored.ending is not None and stored.ending.outcome is Outcome.CLOSED:
            raise NoSuchJob(f"job {run_id!r} was closed before the daemon was restarted")
        return self._history.recall(recover.with_record(job, stored))

    def forget(self, job: Job, why: str) -> None:
        """Refuse nodes of this dropped job from now on, with the text `why`. Empty: they may found it again."""
        if why:
            self._finished[job.uid] = why
        while len(self._finished) > FINISHED_MAX:
            self._finished.popitem(last=False)
