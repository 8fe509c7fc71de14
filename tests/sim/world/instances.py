"""Which job a run id means. A job whose workers can still run is never replaced, and no job is replaced without a
reason."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from tests.sim.world.machines import Process
from tests.sim.world.round_record import Word

if TYPE_CHECKING:
    from tests.sim.world.checker import HistoryChecker

# A job whose members were all lost keeps its run id for this time after the last loss (--recovery-max) ...
KEPT_S = 60.0
# ... and for one lease if the newcomer has another submission or other options.
KEPT_FROM_OTHERS_S = 5.0
SLACK_S = 1.0
WRITES_S = 1.0  # the time of a commit when etcd is healthy
YOUNG_S = 60.0  # for this long a daemon without memory may learn of an older job


@dataclass
class KnownJob:
    """A job that one daemon, or all daemons of one etcd, have sent to nodes."""

    job_uid: str
    token: str  # and options of the first node that received it
    agrees: bool
    formed: bool = False  # it had a round
    members: set[str] = field(default_factory=set)  # that had a seat
    last_round: str = ""
    last_members: set[str] = field(default_factory=set)  # that had a seat in it


class Instances:
    def __init__(self, checker: HistoryChecker) -> None:
        self.checker = checker
        self.of: dict[str, str] = {}  # by node: the last job that it received
        self._now: dict[str, KnownJob] = {}  # by daemon without memory; "": all that share etcd
        self._order: list[str] = []  # jobs, in the order of their appearance
        self._ended: set[str] = set()
        self._tokens: dict[str, str] = {}  # by node that had a seat
        self._mixed: set[str] = set()  # nodes of a job that took in others when it was replaced
        self._gave_way = False
        self._removed: set[str] = set()
        self._with_store: set[str] = set()  # nodes that have been sent that their job has a store
        self._finished_at: dict[str, float] = {}  # by job with a store: when a launcher first exited with 0

    def sent(self, daemon: Process, node: Any, desired_state: Any) -> None:
        """A daemon sends a node its desired state."""
        job = self.checker.job
        if desired_state.WhichOneof("status") == "removed":
            self._refused(node, desired_state)
            return
        if not desired_state.job_uid:
            return
        self._continued(node, desired_state)
        scope = "" if self.checker.cluster.etcd is not None else daemon.name
        found = self._now.get(scope)
        if found is None or found.job_uid != desired_state.job_uid:
            if found is not None and not self.checker.world.failure:
                self._replaced(daemon, found, node, desired_state.job_uid)
            found = self._now[scope] = KnownJob(desired_state.job_uid, node.options.submission, job.agrees(node))
            self._order += [desired_state.job_uid] if desired_state.job_uid not in self._order else []
        if desired_state.WhichOneof("status") == "assigned":
            found.members.add(node.uid)
            if desired_state.active_round_uid != found.last_round:
                found.last_round, found.last_members = desired_state.active_round_uid, set()
            found.last_members.add(node.uid)
        found.formed = found.formed or bool(
            desired_state.watermark.round_uid in self.checker.books and desired_state.active_round_uid
        )
        if desired_state.WhichOneof("status") == "ended":
            self._ended.add(desired_state.job_uid)
        self.of[node.uid] = desired_state.job_uid

    def succeeded(self, node: Any) -> None:
        """A launcher exits with 0."""
        if node.uid in self._with_store:
            self._finished_at.setdefault(self.of[node.uid], self.checker.world.now)

    def _continued(self, node: Any, desired_state: Any) -> None:
        """Check that no launcher gets a seat in a job with a store after another one has exited with 0."""
        if desired_state.work.decisions.has_store:
            self._with_store.add(node.uid)
        at = self._finished_at.get(desired_state.job_uid)
        record = self.checker.books.get(desired_state.assigned.round_uid)
        if at is not None and record is not None and record.sealed_at > at and desired_state.work.decisions.has_store:
            self.checker.world.fail("Instance", f"{node.uid} gets the store of a job that has succeeded at {at:.1f} s")

    def seated(self, node: Any, members: set[str], daemon: Process) -> None:
        """Check that the members of a round have the same submission, if their users have set one.

        (Where a daemon without memory replaces a newer job by an older one, the newer nodes stay in it.)
        """
        token = node.options.submission
        young = self.checker.cluster.etcd is None and self.checker.world.now < daemon.began_at + YOUNG_S + SLACK_S
        if young and self._gave_way:
            self._mixed |= {node.uid, *members}
        if node.uid in self._mixed:
            return
        for uid in members:
            other = self._tokens.get(uid, "")
            if token and other and token != other and not self.checker.job.plan.wide.scheduled:
                self.checker.world.fail("Instance", f"{node.uid} of submission {token} sits beside {uid}, of {other}")
        self._tokens[node.uid] = token

    def last_members(self, daemon: Process) -> set[str]:
        """Return the members of the last round that this daemon has sent."""
        found = self._now.get("" if self.checker.cluster.etcd is not None else daemon.name)
        return set() if found is None else found.last_members

    def removed(self, name: str) -> None:
        """An operator has removed the nodes of this name."""
        self._removed |= {uid for uid in self.of if uid.startswith(f"{name}.")}

    def closed(self) -> None:
        """An operator has closed the job."""
        self._ended |= {found.job_uid for found in self._now.values()}

    def over(self, uid: str) -> bool:
        """Return whether the last job that a node received has ended or was replaced. Another job of its name need not
        wait for its workers."""
        job_uid = self.of.get(uid, "")
        replaced = bool(job_uid) and all(job_uid != found.job_uid for found in self._now.values())
        return job_uid in self._ended or replaced

    def _replaced(self, daemon: Process, old: KnownJob, node: Any, job_uid: str) -> None:
        world = self.checker.world
        text = f"{daemon.name} tells {node.uid} of job {job_uid[:6]}, in the place of {old.job_uid[:6]}"
        if job_uid in self._order:
            self._gave_way = True
            self._gives_way(daemon, old, text)
            return
        if old.job_uid in self._ended or not old.formed:
            return
        if self._used_up(old) or self._succeeded(old):
            return
        alike = node.options.submission == old.token and self.checker.job.agrees(node) == old.agrees
        kept_s = KEPT_S if alike else KEPT_FROM_OTHERS_S
        reported_at = {uid: at for uid in old.last_members if (at := self._last_report_at(uid)) is not None}
        if not reported_at:
            return
        last = max(reported_at, key=lambda uid: reported_at[uid])
        if world.now < reported_at[last] + kept_s - SLACK_S:
            silent_s = world.now - reported_at[last]
            world.fail("Instance", f"{text}, of which {last} reported {silent_s:.1f} s ago, and did not leave")

    def _used_up(self, old: KnownJob) -> bool:
        """Return whether a job may have failed because of its workers when none of its nodes was connected."""
        checker = self.checker
        failed = any(record.failures and record.members & old.members for record in checker.books.values())
        used = max((checker.greatest[uid].restarts_used for uid in old.members if uid in checker.greatest), default=0)
        return failed and used >= checker.job.plan.max_restarts

    def _succeeded(self, old: KnownJob) -> bool:
        """Return whether a job may have succeeded, although none of its nodes has received this."""
        record = self.checker.books.get(old.last_round)
        return record is not None and record.sent is not None and record.successes >= record.sent[2]

    def _gives_way(self, daemon: Process, old: KnownJob, text: str) -> None:
        """Note that a job may be replaced by an older one, which a node reports to a young daemon without memory."""
        if self.checker.cluster.etcd is not None:
            self.checker.world.fail("Instance", f"{text}, which was there before, and etcd forgets nothing")
        elif daemon.pauses == 0 and self.checker.world.now > daemon.began_at + YOUNG_S + SLACK_S and old.formed:
            self.checker.world.fail("Instance", f"{text}, long after its start")

    def _last_report_at(self, uid: str) -> float | None:
        """Return when a daemon last read from a node, or noticed the end of its stream. None: it left, or was
        removed or drained."""
        checker = self.checker
        if uid in checker.barred or uid in self._removed or uid in checker.stops.requested:
            return None
        words = [of_daemon[uid] for of_daemon in checker.words.values() if uid in of_daemon]
        if any(word.state.HasField("leaving") for word in words):
            return None
        return max((self._counts(word) for word in words), default=None)

    def _counts(self, word: Word) -> float:
        """Return when its last report was folded. Reports during the write of a job that was founded earlier do not
        count."""
        checker = self.checker
        writes_s = 0.1 if checker.cluster.etcd is None else WRITES_S if checker.cluster.calm_backend() else KEPT_S
        late = word.back_at > checker.world.now - writes_s
        return word.before_at if late else max(word.at, word.over_at or 0.0)

    def _refused(self, node: Any, desired_state: Any) -> None:
        self._removed.add(node.uid)
        job, reason = self.checker.job, desired_state.removed.reason
        if " in this job, " not in reason or not job.agrees(node):
            return
        if all(found.agrees for found in self._now.values()):
            self.checker.world.fail("Options", f"{node.uid}, whose options are those of all, is {reason}")
