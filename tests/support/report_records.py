"""What the nodes of a simulated job have reported, and the faults that follow from it.

InvariantChecker compares the daemon's job with these records, which come from the events alone.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from msgspec.structs import replace

from rendezvousd.common.backports import assert_never
from rendezvousd.common.model import Grow, RescueState, RoundUid, WorkerGroupPhase
from rendezvousd.core.events import (
    CloseRequested,
    Event,
    NodeLost,
    NodeRemoved,
    NodeReported,
    OptionsChanged,
    RestartRequested,
    SaveRequested,
    StacksRequested,
    StreamBroke,
    TimePassed,
)
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import LONG_AGO_S, CauseKind
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import NodeReport, NodeUid
from rendezvousd.core.membership.state import Seat
from rendezvousd.core.scaling.drains import ALL_GRACE_S

ENDS = (
    WorkerGroupPhase.SUCCEEDED,
    WorkerGroupPhase.FAILED,
    WorkerGroupPhase.STOPPED,
    WorkerGroupPhase.LEASE_EXPIRED,
    WorkerGroupPhase.DRAINED,
)


@dataclass
class Evidence:
    victim: bool
    at: float
    kind: CauseKind
    uid: NodeUid
    hopeless: bool = False
    spawn: bool = False


@dataclass
class RoundRecord:
    """What the checker knows of the last sealed round."""

    uid: RoundUid
    seats: tuple[Seat, ...]
    sealed_at: float
    services: tuple[Seat, ...] = ()
    causes: list[Evidence] = field(default_factory=list)
    reported: dict[NodeUid, set[object]] = field(default_factory=dict)  # the failures that each member has reported
    ended: set[NodeUid] = field(default_factory=set)
    done: set[NodeUid] = field(default_factory=set)
    saved: set[NodeUid] = field(default_factory=set)  # whose workers stopped as agreed while the round ran
    out: set[NodeUid] = field(default_factory=set)  # lost, left or removed since
    drained: set[NodeUid] = field(default_factory=set)  # of these, after an agreed stop
    unreachable: set[NodeUid] = field(default_factory=set)
    suspended: set[NodeUid] = field(default_factory=set)  # sit out because of their workers' failures
    broken_at: float | None = None

    @property
    def members(self) -> set[NodeUid]:
        return {s.uid for s in self.seats + self.services}

    @property
    def trainers(self) -> set[NodeUid]:
        return {s.uid for s in self.seats}


@dataclass
class AgreedStop:
    """Why the workers of the running round must stop between two steps, and when they are stopped in any case."""

    kind: CauseKind
    uid: NodeUid
    until_at: float


class ReportRecords:
    """The last report of each node, and the record of the last sealed round."""

    def __init__(self) -> None:
        self.record: RoundRecord | None = None
        self.words: dict[NodeUid, NodeReport] = {}  # the last report of each attached node
        self.busy_since: dict[NodeUid, float] = {}
        self.barred: set[NodeUid] = set()
        self.unheard: dict[NodeUid, float] = {}  # lost nodes that may have live workers: when each last reported
        self.stop: AgreedStop | None = None
        self.drains: dict[NodeUid, CauseKind] = {}  # nodes that leave after an agreed stop
        self.spoken: dict[NodeUid, list[NodeReport]] = {}  # all reports, to be repeated

    def _receive(self, before: Job, event: Event, now: float) -> None:
        match event:
            case NodeReported():
                if event.uid not in self.barred or event.uid in before.nodes or self._is_busy(before, event.report):
                    self._words(before, event.report, now)
            case StreamBroke():
                self._stream_broke(before, event.uid, now)
            case NodeLost():
                self._lost(before, event, now)
            case NodeRemoved():
                if not self._drains(before, event.uid, CauseKind.NODE_REMOVED, event.grace_s, now):
                    self._removed(before, event, now)
            case RestartRequested() | OptionsChanged():
                self._steered(before, event, now)
            case SaveRequested():
                self._save_requested(before, event, now)
            case CloseRequested() | StacksRequested() | TimePassed():
                pass
            case _:
                assert_never(event)

    def _save_requested(self, before: Job, event: SaveRequested, now: float) -> None:
        for uid in sorted(before.nodes, key=lambda uid: not before.nodes[uid].member) if event.stops else ():
            self._receive(before, NodeRemoved(uid=uid, by=event.by, reason="", drained=True, grace_s=ALL_GRACE_S), now)

    def _is_busy(self, before: Job, report: NodeReport) -> bool:
        """Return whether a node that was lost while it left has returned with workers of the last round."""
        group, record = report.worker_group, self.record
        if before.ending is not None or record is None or report.uid not in record.members or group is None:
            return False
        return group.alive > 0 and group.round_uid == record.uid

    def _drains(self, before: Job, uid: NodeUid, kind: CauseKind, grace_s: float, now: float) -> bool:
        """Return whether the node leaves after an agreed stop."""
        node = before.nodes.get(uid)
        if before.ending is not None or uid in self.drains or (node is not None and node.leaving is not None):
            return True
        if (before.running is None and not self._rescues()) or node is None or not node.member or not grace_s:
            return False
        self.drains[uid] = kind
        self._wants(before, kind, uid, grace_s, now)
        return True

    def _rescues(self) -> bool:
        """Return whether a node keeps its workers for a rescue."""
        states = (RescueState.ARMED, RescueState.HOLDS, RescueState.WRITES)
        return any(it.work is not None and it.work.rescue_state in states for it in self.words.values())

    def _wants(self, before: Job, kind: CauseKind, uid: NodeUid, grace_s: float, now: float) -> None:
        if before.running is None and uid not in self.drains:
            return
        stop = self.stop or AgreedStop(kind, uid, now + grace_s)
        stop.until_at = min(stop.until_at, now + grace_s)
        self.stop = stop

    def _growth_is_polite(self, before: Job, after: Job) -> None:
        """Note that the daemon itself wants an agreed stop, to let nodes in."""
        wanted = after.running.stop if after.running is not None else None
        if wanted is not None and self.stop is None:
            all_save = all(
                it.work is not None and it.work.for_scaling.saves for it in after.nodes.values() if it.member
            )
            assert before.spec.grow is Grow.POLITE or after.spec.scale_grace_s or all_save
            assert before.counts.newcomers_ready or after.counts.newcomers_ready or self._surplus(after.spec)
            self.stop = AgreedStop(wanted.cause.kind, NodeUid(""), wanted.until_at)

    def _resized(self, before: Job, after: Job, now: float) -> None:
        """Check that no change of size stops a busy worker, and note a smaller size that had to wait."""
        if before.running is None or before.running.stop is not None or self.record is None or after.ending is not None:
            return
        cause = after.running.stop.cause if after.running is not None and after.running.stop else after.round.cause
        if cause is not None and cause.kind in (CauseKind.GROWTH, CauseKind.OPERATOR):
            answers = [it.work for uid, it in self.words.items() if uid in self.record.members - self.record.out]
            assert not any(it is not None and it.for_scaling.answers and it.for_scaling.busy for it in answers), (
                "Busy workers"
            )
        if after.running is None and self._asks_first() and (surplus := self._surplus(after.spec)):
            self.record.out.update(surplus)
            if cause.kind is CauseKind.OPERATOR:
                self._evidence(before, Evidence(False, now, cause.kind, NodeUid("")))

    def _asks_first(self) -> bool:
        return any(it.work is not None for it in self.words.values())

    def _agreed_stop(self, before: Job, after: Job, now: float) -> None:
        """Note what follows from an agreed stop: the round breaks, and the drained nodes leave."""
        self._growth_is_polite(before, after)
        record, stop = self.record, self.stop
        runs = after.running is not None and record is not None and after.running.uid == record.uid
        if runs or record is None or stop is None or (self._rescues() and now < stop.until_at):
            return
        if not record.causes and (after.ending is None or after.round.final):
            ended = record.trainers - record.out <= record.ended
            refused = any(word.promise.refusal for word in self.words.values())
            assert ended or refused or now >= stop.until_at, "workers had no time to save their state"
            self._evidence(before, Evidence(False, now, stop.kind, stop.uid))
        self.stop = None
        arrivals = {uid: node.arrival for uid, node in before.nodes.items()}
        for uid, kind in sorted(self.drains.items(), key=lambda it: (it[0] != stop.uid, arrivals.get(it[0], 0))):
            left_before_the_end = uid not in after.nodes or after.nodes[uid].leaving is not None
            if uid in self.words and (after.ending is None or left_before_the_end):
                self.barred.add(uid)
                self._gone(before, uid, kind, now, now, alive=self._may_live(uid))
                record.drained.add(uid)
        if after.ending is None:  # otherwise they stay until they have the outcome, but cannot return after a loss
            self.drains.clear()
        record.out.update(self._surplus(after.spec))

    def _surplus(self, wants: OptionsChanged | JobSpec) -> list[NodeUid]:
        """Return the members of the last round that are more than an operator wants."""
        if self.record is None:
            return []
        seated = [seat.uid for seat in self.record.seats if seat.uid not in self.record.out]
        return seated[wants.target_nodes or wants.max_nodes :]

    def _steered(self, before: Job, event: RestartRequested | OptionsChanged, now: float) -> None:
        if isinstance(event, OptionsChanged):
            kind, surplus, grace_s = CauseKind.OPERATOR, self._surplus(event), event.scale_grace_s
            if not surplus or (before.running is not None and self._asks_first()):
                return
        else:
            kind, surplus, grace_s = CauseKind.RESTART_REQUESTED, [], event.grace_s
        if self.record is None:
            return
        if before.running is not None and grace_s:
            self._wants(before, kind, NodeUid(""), grace_s, now)
            return
        self.record.out.update(surplus)
        if before.running is not None:
            self._evidence(before, Evidence(False, now, kind, NodeUid("")))

    def _stream_broke(self, before: Job, uid: NodeUid, now: float) -> None:
        word = self.words.get(uid)
        if word is None:
            return
        if before.ending is not None and word.outcome_seen and not self._reports_workers(uid):
            del self.words[uid]  # it has received the outcome, and exits
        else:  # its offer has ended
            self.words[uid] = replace(word, offer=None)

    def _lost(self, before: Job, event: NodeLost, now: float) -> None:
        silent_since = now - event.silent_s
        # When the last round was sealed, the workers of all other nodes had ended.
        concerned = self.record is None or event.uid in self.record.members
        if event.uid in self.words and concerned and self._may_live(event.uid):
            # When the round is broken, no reply names it, so no lease of it is renewed.
            broken_at = self.record.broken_at if self.record is not None else None
            self.unheard[event.uid] = silent_since if broken_at is None else min(silent_since, broken_at)
        if event.uid in self.drains:
            self.barred.add(event.uid)
        if self.record is not None and event.uid in before.nodes and before.nodes[event.uid].inherited:
            causes = self.record.causes  # it has never reported to this leader
            outlived = before.round is not None and event.uid in before.round.ends
            outlived = outlived or any(it.uid == event.uid for it in causes)
            silent_since = max((silent_since, *(it.at for it in causes))) if outlived else silent_since - LONG_AGO_S
        is_drained = self.record is not None and event.uid in self.record.drained - self.record.ended
        if is_drained or self._leaves_after_failure(event.uid):  # it may have been dead by then
            self._evidence(before, Evidence(False, silent_since, CauseKind.NODE_LOST, event.uid))
        self._gone(before, event.uid, CauseKind.NODE_LOST, silent_since, now)
        self.words.pop(event.uid, None)
        self.busy_since.pop(event.uid, None)

    def _leaves_after_failure(self, uid: NodeUid) -> bool:
        record = self.record
        if record is None or not record.causes or uid not in (record.members & self.barred) - record.ended:
            return False
        return min(record.causes, key=lambda cause: (not cause.hopeless, cause.victim, cause.at)).kind.is_failure

    def _removed(self, before: Job, event: NodeRemoved, now: float) -> None:
        if event.uid in self.words:
            self.barred.add(event.uid)
            self._gone(before, event.uid, CauseKind.NODE_REMOVED, now, now, alive=self._may_live(event.uid))

    def _may_live(self, uid: NodeUid) -> bool:
        """Return whether processes of the last round may be alive on this node, by its reports."""
        record = self.record
        return self._reports_workers(uid) or (record is not None and uid in record.members and uid not in record.ended)

    def _reports_workers(self, uid: NodeUid) -> bool:
        worker_group = self.words[uid].worker_group
        return worker_group is not None and worker_group.alive > 0

    def _is_awaited(self, job: Job, uid: NodeUid, now: float) -> bool:
        """Return whether the job must keep this node. No round follows its end, so then only reported workers count."""
        has_workers = self._may_live(uid) if job.ending is None else self._reports_workers(uid)
        return has_workers and not self._overstayed(job, uid, now)

    def _words(self, before: Job, report: NodeReport, now: float) -> None:
        record, worker_group = self.record, report.worker_group
        if (worker_group is None or not worker_group.alive) and (
            report.offer is not None or (worker_group is not None and worker_group.phase in ENDS)
        ):
            self.unheard.pop(report.uid, None)
        self.words[report.uid] = report
        self.spoken.setdefault(report.uid, []).append(report)
        if record is not None and report.uid in record.members:
            if worker_group is not None and worker_group.round_uid == record.uid and report.uid not in record.out:
                self._complaints(before, record, report, now)
            checks = report.health is not None and report.health.is_checking and report.leaving is None
            first = min(record.causes, key=lambda e: (not e.hopeless, e.victim, e.at), default=None)
            if (worker_group is None or worker_group.alive == 0) and not (checks and first and first.kind.is_failure):
                self._part_ends(before, record, report, now)
        alive = worker_group is not None and worker_group.alive > 0
        if report.drain is not None and not self._drains(
            before, report.uid, CauseKind.NODE_LEFT, report.drain.grace_s, now
        ):
            self._gone(before, report.uid, CauseKind.NODE_LEFT, now, now, alive=alive)
            self.barred.add(report.uid)
        if report.leaving is not None:
            self._gone(before, report.uid, CauseKind.NODE_LEFT, now, now, alive=alive)
            self.barred.add(report.uid)
        runs = record is not None and report.uid in record.members - record.out and before.running is not None
        if alive and not runs:
            self.busy_since.setdefault(report.uid, now)
        elif not alive:
            self.busy_since.pop(report.uid, None)

    def _complaints(self, before: Job, record: RoundRecord, report: NodeReport, now: float) -> None:
        assert report.worker_group is not None
        reported = record.reported.setdefault(report.uid, set())
        for failure in report.worker_group.failures:
            if failure.rank not in reported:
                reported.add(failure.rank)
                at = now - failure.age_s
                hopeless, spawn, victim = (
                    failure.kind.startswith("no-"),
                    failure.kind == "spawn",
                    failure.likely_secondary and not report.spec.is_service,
                )
                fault = Evidence(victim, at, CauseKind.WORKER_FAILED, report.uid, hopeless, spawn)
                self._evidence(before, fault)
        if (
            report.worker_group.phase is WorkerGroupPhase.FAILED
            and not report.worker_group.failures
            and "failed" not in reported
        ):
            reported.add("failed")
            self._evidence(before, Evidence(False, now, CauseKind.WORKER_FAILED, report.uid))
        for what, kind in (("store_lost", CauseKind.STORE_LOST), ("master_unreachable", CauseKind.NETWORK)):
            if getattr(report.worker_group, what) and what not in reported:
                reported.add(what)
                if kind is CauseKind.NETWORK:
                    record.unreachable.add(report.uid)
                self._evidence(before, Evidence(False, now, kind, report.uid))

    def _part_ends(self, before: Job, record: RoundRecord, report: NodeReport, now: float) -> None:
        worker_group = report.worker_group
        if worker_group is not None and worker_group.round_uid == record.uid and worker_group.phase in ENDS:
            if (
                worker_group.phase is WorkerGroupPhase.SUCCEEDED
                and before.running is not None
                and report.uid not in record.ended
            ):
                record.done.add(report.uid)
            if worker_group.phase is WorkerGroupPhase.DRAINED and before.running is not None:
                record.saved.add(report.uid)
        elif report.offer is None or report.offer.after != record.uid:
            return
        record.ended.add(report.uid)

    def _gone(self, before: Job, uid: NodeUid, kind: CauseKind, at: float, now: float, *, alive: bool = False) -> None:
        """Note that a member gave up its seat."""
        record = self.record
        if record is None or uid not in record.members:
            return
        # A node that used up its time, or sits out, has no seat left to give up.
        late = uid not in record.out and before.round is not None and uid in before.round.given_up
        sits_out = uid in record.unreachable | record.suspended
        assert not late or sits_out or self._overstayed(before, uid, now), f"{uid} lost its seat too early"
        saved = record.saved if before.running is not None else set()
        if uid not in record.out | record.done | saved and not late and not self._has_succeeded(uid):
            self._evidence(before, Evidence(False, at, kind, uid))
        record.out.add(uid)
        if not alive:
            record.ended.add(uid)

    def _has_succeeded(self, uid: NodeUid) -> bool:
        """Return whether all its workers had succeeded when it left. Leaving then breaks no round."""
        worker_group = self.words[uid].worker_group if uid in self.words else None
        return (
            self.record is not None
            and worker_group is not None
            and (worker_group.round_uid, worker_group.phase) == (self.record.uid, WorkerGroupPhase.SUCCEEDED)
        )

    def _evidence(self, before: Job, causes: Evidence) -> None:
        if self.record is not None and before.round is not None and not before.round.final and before.ending is None:
            self.record.causes.append(causes)

    def _overstayed(self, job: Job, uid: NodeUid, now: float) -> bool:
        """Return whether a node used up its grace, or its time from stopped to the next offer. A node that only
        waits for core dumps has no grace."""
        if (work := self.words[uid].work) is not None and work.for_diagnosis.vitals.only_dumps:
            return True
        since = self.busy_since.get(uid, now)
        if self.record is not None and self.record.broken_at is not None and uid in self.record.members:
            since = min(since, self.record.broken_at)
        grace_s = job.nodes[uid].spec.stop_grace_s + job.spec.timing.lease_s if uid in job.nodes else 0.0
        alive = (worker_group := self.words[uid].worker_group) is not None and worker_group.alive > 0
        return now - since >= (grace_s if alive else min(grace_s, job.spec.timing.offer_s)) - 1e-6

    def _could_overstay(self, job: Job, uid: NodeUid, now: float) -> bool:
        """Return whether enough time has passed since the break for a node to lose its seat by being late."""
        timing = job.spec.timing
        wait_s = min(timing.offer_s, job.nodes[uid].spec.stop_grace_s + timing.lease_s)
        return (
            self.record is not None
            and self.record.broken_at is not None
            and now - self.record.broken_at >= wait_s - 1e-6
        )
