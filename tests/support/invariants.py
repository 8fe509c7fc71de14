"""The invariants that hold in every history, checked after every step of the daemon's core.

The checker compares the job with its own records of the events (report_records.py). It calls only `desired_state`,
`explain` and `wakes_at`, because their results are checked too.

A process *acts* in a round if it takes part in its training, writes to the job store, or takes the round for the
current one. While a round runs, no process acts in an earlier one. Processes that survive a round do nothing until they
join the next one.

- One roster: A round uid has one list of nodes for ever, and two rounds of a job never run at the same time.
- Numbers grow: A round number is greater than every number that any live node was sent before.
- Ranks tile: The ranks of a round are 0 to world size - 1 without a gap, and all members agree on them.
- Services: Each round has exactly the services that its nodes need, and none of them has a rank. A survivor keeps its
  index. No service counts as hung or sets an option. The job succeeds when the nodes that train have.
- Roles: If the roles of the first round run different commands, each round has all of them. The largest rounds have
  the same role at each rank.
- Shape: The number of nodes of a round is a multiple of the job's. Each segment is whole, and has one domain.
- One script: No round is sealed with two contents of one role's script.
- Health: No round is sealed with a node that reports a failed check, unless most nodes fail it.
- Namespaces: A worker never reads keys of another round, and each round has a fresh bootstrap store.
- One outcome: All nodes of a job print the same outcome and the same root cause.
- Outcome: A job does not succeed while a member failed, nor fail without a cause.
- Options: A node is refused only if its options differ from the job's, or its command from that of all members.
- Liveness: A job whose nodes, daemon and store work again, and that has a restart left, runs again.
- One round acts: Workers of two rounds never act at the same time on nodes that the daemon can reach.
- Daemon loss: With `--on-daemon-loss=stop`, workers never act in two rounds at the same time, on any node.
- Survivors: A worker that has left its round in time goes on in the next round, in the newest seat of its node.
- Late seats: A worker that is started without a round gets none before its loop. A round is broken for its node only
  then. Each failure of it uses one restart, and breaks no round.
- State: A round never begins with less progress than the last round had saved, or than a worker has that goes on in it.
- Agreed stop: Workers that stop by agreement stop at the same call of `should_stop()`. No other worker of their round
  gets further. A drained node gets no seat again.
- One writer: Among the nodes that the daemon can reach, at most one worker writes the rescue of a round at a time, and
  no round is sealed while it does. A worker that holds a step is stopped only when this step or a later one is saved,
  the state was refused, three nodes have tried, or its own node has stalled, cannot write or leaves. A change of the
  daemon does not alter this.
- Silence: Cuts of the management link, pauses and freezes of up to 40 s stop no worker, and start none. Only a job with
  `--rescue` or `--recovery=inprocess` may break its round for them, after its steps have stalled for about a lease.
- Pause: After a cut of any set of nodes, the workers of a round of several nodes do not act beside those of the next
  one, if the daemon has waited for 60 s and has kept a member. A daemon that is away pauses none. Paused workers never
  get a signal that lets them save.
- Known success: A launcher exits with 0 only if all workers of a round have succeeded.
- Stop: No process acts in a stopped round for longer than its rescue and its grace.
"""

from __future__ import annotations

from collections import Counter

from immutables import Map

from rendezvousd.common.model import (
    Grow,
    JobUid,
    LateSeat,
    OnDaemonLoss,
    Outcome,
    RescueState,
    RoundUid,
    WorkerGroupPhase,
)
from rendezvousd.core.assignment import Assigned, active_round_uid, desired_state
from rendezvousd.core.events import Event, NodeRemoved, NodeReported, OptionsChanged, TimePassed
from rendezvousd.core.failures.ledger import PASSING_NAN, FaultKind
from rendezvousd.core.job import Job
from rendezvousd.core.machine import step, wakes_at
from rendezvousd.core.membership import shape
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.command import was_run
from rendezvousd.core.membership.fitness import BUILT_IN
from rendezvousd.core.membership.host import SitOut
from rendezvousd.core.membership.node import Node, NodeReport, NodeUid, OfferState
from rendezvousd.core.membership.state import NodeCounts, Seat
from rendezvousd.core.round import Round
from rendezvousd.core.status.explain import explain
from tests.support.report_records import Evidence, ReportRecords, RoundRecord


class InvariantChecker(ReportRecords):
    def __init__(self) -> None:
        super().__init__()
        self.rosters: dict[RoundUid, tuple[Seat, ...]] = {}
        self.stores: set[str] = set()  # offers that were used
        self.charged: set[RoundUid] = set()
        self.cut_off: set[NodeUid] = set()  # left out because of a broken link
        self.greatest = 0
        self.content = True  # no invariant was broken so far
        self.roles: set[str] = set()  # of the first round, if they run different commands
        self.places: list[str] = []  # the roles of the largest round
        self.faulty: dict[str, tuple[int, int]] = {}  # by name: rounds in a row that it caused to fail, pauses in a row

    def new_job(self, job: Job) -> None:
        """Start again for a new submission of the run id. Only the numbers continue."""
        assert job.ending is None
        assert job.watermark.restarts_used == 0
        assert job.watermark.round >= self.greatest
        self.record = None
        self.faulty.clear()
        self.words.clear()
        self.busy_since.clear()
        self.drains.clear()

    def saw(self, before: Job, event: Event, after: Job, now: float) -> None:
        """Check one step of the job. Raises AssertionError if it broke an invariant."""
        self.content = False
        self._receive(before, event, now)
        self._resized(before, after, now)
        breaks = before.running is not None and after.running is not before.running and self._breaks(before, after)
        if breaks:
            self._hung(before, after, now)
            self._measured(before, after, now)
        self._agreed_stop(before, after, now)
        self._refused(before, event, after)
        if isinstance(event, NodeReported) and _late(event.report).failure and event.uid in after.gone:
            assert before.watermark.restarts_used == before.spec.max_restarts, "Late seats: it left too early"
            self.barred.add(event.uid)
        self._depart(before, after, now)
        if breaks:
            self._broke(before, event, now)
        if not self._set_up_failed(before, event, after):
            self._verdict(before, after, now)
        if after.round is not None and (self.record is None or after.round.uid != self.record.uid):
            self._sealed(before, after, after.round, now)
        self._ended(before, after)
        self._one_writer(before, after)
        self._standing(after, event, now)
        self.content = True

    # ------------------------------------------------------------------------------------------------- nodes

    def _breaks(self, before: Job, after: Job) -> bool:
        """Return whether the running round broke, also if the next one was sealed in the same step."""
        assert before.running is not None
        if after.round is None or after.round.uid != before.running.uid:
            return True
        return after.round.broken_at is not None

    def _refused(self, before: Job, event: Event, after: Job) -> None:
        """Check that a node is refused only for different options, another release or a limit."""
        if isinstance(event, NodeReported) and event.report.worker_group is not None:  # it may displace new nodes
            odd = (it for it in before.nodes.values() if it.rescue_wire != event.report.rescue_wire)
            self.barred.update(it.uid for it in odd if it.uid in after.gone and it.worker_group is None)
        if isinstance(event, NodeReported) and not after.lineup.awaits_options:
            needed = {need.service for need in after.lineup.needs}
            services = (word for word in self.words.values() if word.spec.is_service and word.uid in after.gone)
            self.barred.update(word.uid for word in services if word.spec.role not in needed)
        if isinstance(event, NodeRemoved) and event.uid in after.gone:  # also a member that was lost just before
            self.barred.add(event.uid)
        if not isinstance(event, NodeReported) or event.uid in before.nodes or event.uid in self.barred:
            return
        if event.uid in after.gone:
            assert (
                (event.report.job_spec != before.spec and not event.report.spec.is_service)
                or (event.report.needs != before.lineup.needs and not event.report.spec.is_service)
                or event.report.leaving
                or any(it.rescue_wire != event.report.rescue_wire for it in before.nodes.values())
                or any(it.counted.agreed and it.command != event.report.command for it in after.nodes.values())
                or "the limit" in after.gone[event.uid].reason
            )
            self.barred.add(event.uid)

    def _set_up_failed(self, before: Job, event: Event, after: Job) -> bool:
        """Return whether this is the first report of a failed set-up beside a round, which uses a restart."""
        if not isinstance(event, NodeReported) or before.running is None or event.uid in before.running.index:
            return False
        late, used = _late(event.report), before.watermark.restarts_used
        if not late.failure or late.restarts_used != used:
            return False
        assert after.running is before.running, "Late seats: a failed set-up has broken the round"
        assert after.watermark.restarts_used == min(used + 1, before.spec.max_restarts)
        return True

    def forgotten(self) -> None:
        """Forget the job, which the daemon dropped some time after its end."""
        self.greatest = 0
        self.record = None
        self.barred.clear()
        self.unheard.clear()

    def _depart(self, before: Job, after: Job, now: float) -> None:
        """Check that a removed node is forgotten only when its workers have ended."""
        for uid in self.words.keys() - set(after.nodes):
            assert uid in self.barred, f"{uid} was forgotten"
            assert not self._is_awaited(before, uid, now), f"{uid} was not waited for"
            del self.words[uid]
            if self.record is not None and uid in self.record.members:
                self.record.ended.add(uid)

    # ------------------------------------------------------------------------------------------------- rounds

    def _hung(self, before: Job, after: Job, now: float) -> None:
        """Check that a round is broken for a hang only after its nodes had the time to say what their workers do."""
        cause = after.round.cause if after.round is not None and after.round.broken_at == now else None
        if cause is None or cause.kind is not CauseKind.WORKER_HUNG:
            return
        assert self.record is not None
        assert before.round is not None
        assert cause.uid in {"", *self.record.trainers}, "Services: none counts as hung"
        members = self.record.trainers - self.record.out
        groups = [word.worker_group for uid in members if (word := self.words.get(uid)) is not None]
        hangs = [group.hang for group in groups if group is not None and group.hang is not None]
        assert any(it.idle_s >= it.limit_s > 0 for hang in hangs for it in hang.workers), "no worker is over its limit"
        check = before.round.hang_check
        late = check.due_at is not None and now >= check.due_at
        assert late or len(hangs) == len(self.record.trainers), "a node was not asked"
        hopeless = cause.failure is not None and cause.failure.kind == "no-progress"
        self._evidence(before, Evidence(False, now, CauseKind.WORKER_HUNG, cause.uid, hopeless))

    def _measured(self, before: Job, after: Job, now: float) -> None:
        """Check that a round without a failure is broken for a node only if its checksum, probe or faults stand out."""
        cause = after.round.cause if after.round is not None and after.round.broken_at == now else None
        if cause is None or cause.kind is not CauseKind.HARDWARE or self.record is None or self.record.causes:
            return
        vitals = {uid: self.words[uid].work.for_diagnosis.vitals for uid in self.record.members}
        own = vitals.pop(cause.uid)
        is_odd = {it.value for it in own.sums} - {it.value for other in vitals.values() for it in other.sums}
        probes = [it.probe_ns for other in vitals.values() for it in other.speeds]
        is_slow = any(it.probe_ns > min(probes) for it in own.speeds) and self._ready_strangers(self.record.uid)
        passing = sum(
            fault.host.name == cause.name and fault.error == PASSING_NAN for fault in after.failures.hosts.faults
        )
        has_erred = self._faults(after, cause.name, FaultKind.NUMBERS) + passing > 1 and self._ready_strangers(
            self.record.uid
        )
        assert is_odd or is_slow or has_erred
        self._evidence(before, Evidence(False, now, CauseKind.HARDWARE, cause.uid))

    def _broke(self, before: Job, event: Event, now: float) -> None:
        record = self.record
        assert record is not None
        assert before.round is not None
        record.broken_at = now
        for uid in record.members - record.ended:
            self.busy_since.setdefault(uid, now)
        if record.causes or _stopped_unasked(event, record):
            return
        # no node reported a failure, so it can only be growth
        assert before.spec.grow is not Grow.NEVER
        spec = event if isinstance(event, OptionsChanged) else before.spec
        assert len(record.seats) < (spec.target_nodes or spec.max_nodes)
        assert not record.done & record.trainers, "no node is let in after a member has finished"
        strangers = self._ready_strangers(record.uid)
        assert strangers
        could = _largest(before.spec, [self.words[uid] for uid in {*strangers, *record.members} if uid in self.words])
        assert before.spec.unit == 1 or could > len(record.seats), "a round is broken only if the next one is larger"
        if spec.target_nodes:
            waited = now - record.sealed_at >= before.spec.timing.join_s
            assert waited or len(record.seats) + len(strangers) >= spec.target_nodes, "one change, one restart"
        elif before.spec.grow is Grow.QUIET and isinstance(event, TimePassed):
            assert now - record.sealed_at >= min(
                before.spec.timing.growth_delay_s, before.spec.timing.growth_delay_max_s
            )
        record.causes.append(Evidence(False, now, CauseKind.GROWTH, NodeUid("")))

    def _ready_strangers(self, after: RoundUid) -> list[NodeUid]:
        assert self.record is not None
        return [
            uid
            for uid, word in self.words.items()
            if (
                uid not in self.record.members
                or uid in self.record.out | self.record.unreachable | self.record.suspended
            )
            and word.offer is not None
            and word.offer.after == after
            and not _gets_ready(word)
            and not word.spec.is_service
            and uid not in self.barred
        ]

    def _sealed(self, before: Job, after: Job, round_: Round, now: float) -> None:
        """Check the members of a new round."""
        last = self.record
        assert round_.uid not in self.rosters, "a round uid is used once"
        assert round_.number > self.greatest, "round numbers only grow"
        assert after.watermark.round == round_.number
        assert after.watermark.round_uid == round_.uid
        assert before.ending is None
        self.greatest = round_.number
        self.rosters[round_.uid] = round_.seats
        _ranks_tile(round_)
        self._has_services(after, round_)
        self._has_roles(round_)
        for seat in round_.members:
            word = self.words[seat.uid]  # raises KeyError if it is not attached
            assert seat.uid not in self.barred, "no node that left or was removed has a seat"
            assert word.offer is not None
            assert word.offer.offer_id == seat.offer_id
            assert word.offer.after == before.watermark.round_uid, "its offer named the last round as over"
            assert word.worker_group is None or word.worker_group.alive == 0, (
                "no process of an older round is alive there"
            )
            assert seat.offer_id not in self.stores, "a store serves one round"
            self.stores.add(seat.offer_id)
            assert not self._is_unfit(seat.uid), "Health: no unfit node has a seat"
        words = [self.words[seat.uid] for seat in round_.seats if seat.uid in self.words]
        programs = [(it.spec.role, it.work.program) for it in words if it.work and it.work.program]
        versions = {(role, it.name, it.body or it.content) for role, it in programs if it.content and not it.is_free}
        assert len(versions) == len({it[:2] for it in versions}), "One script"
        _has_shape(after.spec, round_, self.words)
        assert after.spec.min_nodes <= len(round_.seats) <= (after.spec.target_nodes or after.spec.max_nodes)
        for uid, word in self.words.items():
            if word.worker_group is not None and word.worker_group.alive:
                assert self._overstayed(before, uid, now), f"sealed over live workers on {uid}"
                writes = word.work is not None and word.work.rescue_state is RescueState.WRITES
                assert not writes or word.worker_group.round_uid != before.watermark.round_uid, f"{uid} writes"
        if last is not None:
            self._verdict_is_complete(before, last, now)
            self._members_first(before, after, last, round_, now)
            if (
                not last.unreachable and not after.spec.segment_size and len({s.role for s in last.seats}) == 1
            ):  # a node that had to sit out and has returned is a newcomer
                late = last.suspended | {
                    uid for uid in last.members & set(before.nodes) if self._could_overstay(before, uid, now)
                }
                has_shards = any(it.work is not None and it.work.has_shards for it in after.nodes.values())
                _ranks_kept(last, last.out, late, round_, has_shards=has_shards)
        assert round_.restart_count == after.watermark.restarts_used
        if before.spec.on_daemon_loss is OnDaemonLoss.STOP:
            gone_s = before.lease_s + before.spec.timing.kill_s
            assert all(now > at + gone_s for at in self.unheard.values()), (
                f"unreachable workers may be alive: {self.unheard}, now {now}, gone after {gone_s}"
            )
        self.unheard.clear()
        self.record = RoundRecord(uid=round_.uid, seats=round_.seats, services=round_.services, sealed_at=now)

    def _has_services(self, job: Job, round_: Round) -> None:
        for seat in round_.seats:
            word = self.words[seat.uid]
            assert not word.spec.is_service, "Services: one has a rank"
            assert word.job_spec.max_restarts == job.agreed.max_restarts, "Services: one has set the options"
            wanted = [(need.service, index) for need in word.needs for index in range(need.count)]
            assert [(it.role, it.role_first_rank) for it in round_.services] == wanted, "Services: not as needed"
        before = {} if self.record is None else {seat.uid: seat.role_first_rank for seat in self.record.services}
        for seat in round_.services:
            assert self.words[seat.uid].spec.part == (True, seat.role), "Services: a spare of another kind"
            assert before.get(seat.uid, seat.role_first_rank) == seat.role_first_rank, "Services: an index has moved"

    def _has_roles(self, round_: Round) -> None:
        roles = [seat.role for seat in round_.seats]
        if self.record is None:
            commands = {self.words[seat.uid].entry for seat in round_.seats} - {""}
            self.roles = set(roles) if len(commands) > 1 and len(set(roles)) > 1 else set()
            self.places = roles
        elif self.roles:
            assert self.roles <= set(roles), "Roles: one is missing"
            if len(roles) >= len(self.places):
                assert roles[: len(self.places)] == self.places, "Roles: a rank has moved to another role"
                self.places = roles

    def _members_first(self, before: Job, after: Job, last: RoundRecord, round_: Round, now: float) -> None:
        seated = {s.uid for s in round_.members}
        assert last.broken_at is not None
        retries = before.diagnosis.retry, after.diagnosis.retry  # the last report may have named the origin
        for uid in last.members - last.out - seated:
            excused = bool(last.unreachable) or uid in last.suspended or self._overstayed(before, uid, now)
            excused = excused or (uid in after.nodes and after.nodes[uid].counted.version in after.outvoted)
            if excused or uid in self.cut_off or self._is_unfit(uid) or _gets_ready(self.words[uid]):
                continue
            if (health := self.words[uid].health) is not None and health.is_degraded:
                continue
            name = self.words[uid].name
            is_suspect = any(retry and retry.suspect and retry.suspect.name == name for retry in retries)
            if self._faults(before, name, FaultKind.NUMBERS, FaultKind.SLOW) or is_suspect:
                continue
            assert before.spec.unit > 1 or before.round_sizes or after.nodes_max, f"live member {uid} lost its seat"
            rivals = seated - last.members
            if before.spec.segment_size:
                rivals = {it for it in rivals if self.words[it].spec.topology == self.words[uid].spec.topology}
            assert not rivals, f"member {uid} is a spare, and a newcomer has a seat that it could have"

    def _faults(self, job: Job, name: str, *kinds: FaultKind) -> int:
        return sum(fault.host.name == name and fault.kind in kinds for fault in job.failures.hosts.faults)

    def _is_unfit(self, uid: NodeUid) -> bool:
        """Return whether the node reports a failed check, other than one that most nodes fail."""
        failed = {it: [found.check for found in word.health.findings] for it, word in self.words.items() if word.health}
        counts = Counter(check for checks in failed.values() for check in checks)
        return any(
            check == "command" or counts[check] < 2 or 2 * counts[check] <= len(self.words)
            for check in failed.get(uid, ())
        )

    def _verdict_is_complete(self, job: Job, record: RoundRecord, now: float) -> None:
        for uid in record.members - record.ended:
            attached = uid in self.words
            assert attached, f"{uid} is gone, and so is its part"
            assert self._overstayed(job, uid, now), f"the end of {uid} was not waited for"

    def _verdict(self, before: Job, after: Job, now: float) -> None:
        """Check the final cause, and that only worker failures use a restart, one for each round."""
        charged = after.watermark.restarts_used - before.watermark.restarts_used
        assert charged in (0, 1)
        assert after.watermark.restarts_used <= after.spec.max_restarts
        record, broken = self.record, before.round
        sealed = after.round is not before.round and (
            broken is None or after.round is None or after.round.uid != broken.uid
        )
        final = after.round.final if after.round is not None and not sealed else True
        if record is None or broken is None or broken.final or not final or record.broken_at is None:
            assert not charged
            return
        self._verdict_is_complete(before, record, now)
        first = min(record.causes, key=lambda e: (not e.hopeless, e.victim, e.at))
        is_cut = any(False in it.reached.values() for it in after.nodes.values() if it.reached)
        if before.failures.peer_check.members and (
            is_cut or any(it.kind == "network" for it in after.diagnosis.alerts)
        ):
            cause = after.last_cause if sealed else after.round.cause
            if cause.kind is CauseKind.NETWORK:  # Broken links
                assert first.victim or first.kind is CauseKind.WORKER_HUNG
                assert not charged
                self.cut_off = {uid for uid, it in after.nodes.items() if it.cooling_until_at is not None}
                return
        cause = after.last_cause if sealed or after.round is None else after.round.cause
        if cause is not None and cause.kind is CauseKind.HARDWARE and first.kind is not CauseKind.HARDWARE:
            assert first.kind.is_failure
            assert self._is_unfit(cause.uid) or self.words[cause.uid].health.is_fault, "Hardware: it needs a proof"
            first = Evidence(False, first.at, cause.kind, cause.uid)
        if after.round is not None and not sealed:  # otherwise the next round hides it
            assert after.round.cause is not None
            blamed = after.round.cause
            assert (blamed.kind, blamed.uid) == (first.kind, first.uid), (
                f"blamed {blamed.kind} of {blamed.uid}: {record}"
            )
        fault = first.kind.is_failure
        is_refused = fault and after.node_counts and len(record.seats) not in after.node_counts
        is_for_slots = after.failures.has_excused_slots and not before.failures.has_excused_slots
        assert not is_for_slots or after.nodes[first.uid].work.for_failures.recap.blames_slots
        if (
            is_refused
            or self._follows_growth(before, after, record)
            or is_for_slots
            or (cause is not None and cause.failure is not None and cause.failure.kind in ("preload", "not-finite"))
        ):
            fault = False
        elif first.uid in self._suspended(before, after, record, first, now):
            why = after.ending.cause if after.ending is not None else None
            assert after.ending is None or (why is not None and not why.kind.is_failure)
            assert first.uid not in after.nodes or after.nodes[first.uid].cooling_until_at is not None
            fault = False
        elif fault and (first.hopeless or before.watermark.restarts_used == after.spec.max_restarts):
            assert after.ending is not None
            assert after.ending.outcome is Outcome.FAILED
            fault = False
        assert charged == fault, f"{first.kind} was charged {charged} times"
        if charged:
            assert broken.uid not in self.charged
            self.charged.add(broken.uid)

    def _follows_growth(self, before: Job, after: Job, record: RoundRecord) -> bool:
        """Return whether the daemon has excused a round (Failed growth). It must be larger than one with steps."""
        is_excused = after.scaling.sizes.excused_round == before.round.number
        assert not is_excused or 0 < before.scaling.sizes.trained_nodes < len(record.seats)
        return is_excused

    def _suspended(self, before: Job, after: Job, record: RoundRecord, first: Evidence, now: float) -> set[NodeUid]:
        """Return the nodes that must sit out because only their own workers keep failing, and update the records."""
        assert record.broken_at is not None
        names = {s.uid: s.name for s in record.seats + record.services}
        lasted = record.broken_at - record.sealed_at >= 600
        own = [e for e in record.causes if e.kind.is_failure and e.uid and (e.spawn or not e.victim)]
        if not first.kind.is_failure:
            blamed = {first.uid} if first.kind is CauseKind.HARDWARE else set()
        elif len({e.uid for e in own}) == 1 or 2 * len({e.uid for e in own}) < len(record.members):
            blamed = {e.uid for e in own}
        else:
            blamed = {e.uid for e in own if e.spawn}
        was = dict(self.faulty) if not lasted else {}
        if lasted or first.kind.is_failure or first.kind is CauseKind.HARDWARE:
            for name in names.values():
                self.faulty.pop(name, None)
        for name in {names[uid] for uid in blamed}:
            rounds, pauses = was.get(name, (0, 0))
            self.faulty[name] = (rounds + 1, pauses)
        spawn = {e.uid for e in own if e.spawn}
        out = {uid for uid in blamed if uid in spawn or self.faulty[names[uid]] != (1, 0)}
        gone = {names[uid] for uid in out if uid not in before.nodes or uid not in after.nodes}
        out |= {uid for uid, node in after.nodes.items() if node.name in gone and uid not in names}
        if first.hopeless or _others(before, after, out, now) < before.spec.min_nodes:
            return set()
        for uid in sorted(out & blamed):
            rounds, _ = self.faulty[names[uid]]
            self.faulty[names[uid]] = (rounds, was.get(names[uid], (0, 0))[1] + 1)
        record.suspended = out
        return out

    def _ended(self, before: Job, after: Job) -> None:
        if before.ending is not None and before.uid == after.uid:
            assert after.ending is not None
            was, is_ = before.ending, after.ending
            assert (was.outcome, was.at, was.exit_code, was.cause) == (is_.outcome, is_.at, is_.exit_code, is_.cause)
            assert is_.may_exit or not was.may_exit
        if after.ending is not None and after.ending.outcome is Outcome.SUCCEEDED and after.ending.cause is None:
            assert self.record is not None
            assert self.record.done >= self.record.trainers or self._succeeded_late(after)
        if after.running is not None and self.record is not None and self.record.uid == after.running.uid:
            assert not self.record.done >= self.record.trainers, "Services: the job goes on without its trainer"

    def _succeeded_late(self, job: Job) -> bool:
        assert self.record is not None
        is_of_service = job.round.cause.uid in self.record.members - self.record.trainers
        return is_of_service and all(map(self._has_succeeded, self.record.trainers - self.record.done))

    def _one_writer(self, before: Job, after: Job) -> None:
        """Check that a new writer has the greatest step, and that no other node writes."""
        old, plan = before.rescue.plan, after.rescue.plan
        if plan is None or not plan.writer or plan.outcome or plan == old:
            return
        rescues = {
            uid: word.work.for_rescue.rescue
            for uid, word in self.words.items()
            if word.work and word.worker_group and word.worker_group.round_uid == plan.round_uid
        }
        named = rescues[NodeUid(plan.writer)]
        if named.state is not RescueState.WRITES:
            assert named.state is RescueState.HOLDS, "One writer: it holds no step"
            assert all(it.state is not RescueState.WRITES for it in rescues.values()), "One writer: another node writes"
            assert named.step == max(it.step for it in rescues.values()), "One writer: another node is further"

    def _standing(self, job: Job, event: Event, now: float) -> None:
        """Check the invariants that hold at every moment."""
        assert job.counts == _count(job)
        _fields_hold(job)
        if job.spec.segment_size:
            assert job.domains == shape.count(job.nodes.values(), job.spec.segment_size)
        for uid, node in job.nodes.items():
            assert uid in self.words
            assert node.leaving is None or uid in self.barred
        assert self.barred.isdisjoint(self._attached_for_good(job))
        line = explain(job, now)
        assert line
        assert "\n" not in line
        wake = wakes_at(job)
        assert wake is None or wake > now or _forgettable(job, now), f"never asleep: {line}"
        if job.ending is not None or (job.gathering and job.nodes):
            assert wake is not None, f"a wait without a timer: {line}"
        assert step(job, event, now) == job or not isinstance(event, NodeReported), "a repeated report changes nothing"
        assert step(job, TimePassed(), now) == job, "settling again changes nothing"
        self._places(job, now)

    def _attached_for_good(self, job: Job) -> set[NodeUid]:
        return {uid for uid, node in job.nodes.items() if node.leaving is None}

    def _places(self, job: Job, now: float) -> None:
        """Check that the desired states of all nodes agree."""
        places = {uid: desired_state(job, uid, now) for uid in job.nodes}
        seats = [p for p in places.values() if isinstance(p, Assigned)]
        if job.ending is not None:
            assert active_round_uid(job) == ""
            ran = [it for it in job.nodes.values() if not it.program and was_run(it.command, job.ending.ran)]
            own = [it for it in job.nodes.values() if it.worker_group] + ran
            sent = [places[it.uid] for it in own if it.leaving is None]
            assert all(p is job.ending for p in sent), "all print the same outcome"
            return
        assert {p.round.uid for p in seats} <= {active_round_uid(job)} - {""}
        if job.running is not None and self.record is not None:
            assert {p.seat.uid for p in seats} == self.record.members - self.record.out
            assert self.record.members - self.record.out <= set(job.nodes), "a round without a member does not run"
            assert self.record.out <= self.record.done | self.record.saved, (
                "only finished members may leave without breaking the round"
            )
            assert job.running.seats == self.rosters[job.running.uid], "one roster for each round"


def _others(before: Job, after: Job, out: set[NodeUid], now: float) -> int:
    """Count the nodes without `out` that may be in the next round."""
    cooling = {
        uid
        for job in (before, after)
        for uid, node in job.nodes.items()
        if node.cooling_until_at is not None and node.cooling_until_at > now
    }
    others = [after.nodes[uid] for uid in set(after.nodes) - out - cooling]
    usable = [it for it in others if it.leaving is None and not (it.overdue or it.unfit or it.is_outside)]
    parts = Counter(it.spec.part for it in usable)
    if any(parts[part] < count for part, count in after.lineup.minimums.items()):
        return 0
    placed = Counter(after.lineup.places) & Counter(it.spec.role for it in usable if not it.spec.is_service)
    if placed.total() < len(after.lineup.places):
        return placed.total()
    return _largest(after.spec, usable)


def _largest(spec, nodes) -> int:
    """Return the size of the largest round of the right shape that these nodes could form."""
    size = spec.segment_size or 1
    domains = Counter(it.spec.topology if spec.segment_size else "" for it in nodes if not it.spec.is_service)
    return sum(count // size * size for count in domains.values()) // spec.unit * spec.unit


def _has_shape(spec, round_: Round, words) -> None:
    size = spec.segment_size or 1
    assert len(round_.seats) % spec.node_multiple == 0, "Shape: the number of nodes is a multiple"
    assert len(round_.seats) % size == 0, "Shape: segments are whole"
    for first in range(0, len(round_.seats), size):
        domains = {words[seat.uid].spec.topology for seat in round_.seats[first : first + size]}
        assert len(domains) == 1, "Shape: a segment has one domain"


def _forgettable(job: Job, now: float) -> bool:
    return job.ending is not None and now >= job.ending.at + job.spec.timing.ended_job_ttl_s


def _stopped_unasked(event: Event, record: RoundRecord) -> bool:
    """Return whether workers stopped, or a node offered again, without a request."""
    if not isinstance(event, NodeReported) or event.uid not in record.ended - record.done:
        return False
    record.causes.append(Evidence(False, float("inf"), CauseKind.NETWORK, event.uid))
    return True


def _ranks_tile(round_: Round) -> None:
    taken = [r for s in round_.seats for r in range(s.first_rank, s.first_rank + s.slots)]
    assert taken == list(range(round_.world_size)), "global ranks have no gap"
    assert [s.group_rank for s in round_.seats] == list(range(len(round_.seats)))
    assert {s.uid: s.group_rank for s in round_.members} == dict(round_.index.items())
    for role in {s.role for s in round_.seats}:
        seats = [s for s in round_.seats if s.role == role]
        ranks = [r for s in seats for r in range(s.role_first_rank, s.role_first_rank + s.slots)]
        assert ranks == list(range(seats[0].role_world_size)), "role ranks have no gap"


def _ranks_kept(last: RoundRecord, out: set[NodeUid], late: set[NodeUid], round_: Round, *, has_shards: bool) -> None:
    """Check the ranks of survivors. Some of the `late` nodes may have lost their seats and count as newcomers."""
    old = {s.uid: s.group_rank for s in last.seats if s.uid not in out | late}
    new = {s.uid: s.group_rank for s in round_.seats}
    survivors = old.keys() & new.keys()
    if not survivors:
        return
    assert has_shards or round_.seats[0].uid in survivors | late, "rank 0 stays with a survivor"
    moved = [u for u in survivors if old[u] < len(new) and old[u] != new[u]]
    assert len(moved) <= 1, "survivors keep their rank"
    if moved:
        assert new[moved[0]] == 0, "a survivor changes its rank only to keep rank 0 among survivors"


def _count(job: Job) -> NodeCounts:
    """Count the nodes by their fields."""
    round_, everyone = job.round, list(job.nodes.values())
    nodes = [n for n in everyone if not n.spec.is_service]

    def seated(n: Node) -> bool:
        kept = round_ is not None and n.uid in round_.index and n.uid not in round_.given_up
        return kept and n.leaving is None and not (n.overdue or n.unfit or n.is_outside)

    ready = [n for n in nodes if n.offer_state is OfferState.READY]
    usable = [n for n in nodes if n.leaving is None and n.cooling_until_at is None]
    usable = [n for n in usable if not (n.overdue or n.unfit or n.is_outside)]
    out = [n for n in everyone if n.leaving is None and n.cooling_until_at is not None]
    busy = [n for n in everyone if n.offer_state is OfferState.BUSY and not n.overdue]
    rescues = Counter(n.work.rescue_state for n in busy if n.work is not None)
    return NodeCounts(
        members=sum(map(seated, nodes)),
        members_ready=sum(map(seated, ready)),
        newcomers_ready=sum(not seated(n) and n in usable for n in ready),
        usable=len(usable),
        unready=sum(n.offer_state is OfferState.UNREADY for n in usable),
        getting_ready=sum(n.offer_state is OfferState.UNREADY and _gets_ready(n) for n in usable),
        returning=sum(not seated(n) and n in usable and bool(n.worker_group) and _late(n).is_ready for n in ready),
        busy=len(busy),
        inherited=sum(n.inherited for n in busy),
        undecided=rescues[RescueState.ARMED],
        finishing=rescues[RescueState.HOLDS] + rescues[RescueState.WRITES],
        sitting_out=len(out),
        suspended=sum(n.sits_out is not SitOut.UNREACHABLE for n in out),
        seen=sum(n.outcome_seen for n in everyone),
        training=sum(_runs(n) for n in nodes if n.offer_state is OfferState.RUNNING),
        linked=sum(bool(n.work and n.work.has_link) for n in nodes if n.offer_state is OfferState.RUNNING),
        promised=sum(seated(n) and bool(n.promise.call or n.promise.refusal) for n in nodes),
        refused=sum(seated(n) and bool(n.promise.refusal) for n in nodes),
        unfit=sum(bool(n.unfit) for n in everyone),
        failing=Map(
            Counter(it.check for n in everyone if n.health for it in n.health.findings if it.check in BUILT_IN)
        ),
        holders=sum(seated(n) and n.work is not None and n.work.holds_state for n in nodes),
    )


def _late(it: Node | NodeReport) -> LateSeat:
    return (it.work and it.work.late_seat) or LateSeat()


def _gets_ready(it: Node | NodeReport) -> bool:
    return it.work is not None and it.work.late_seat is not None and not it.work.late_seat.is_ready


def _runs(node: Node) -> bool:
    return node.worker_group is not None and node.worker_group.phase is WorkerGroupPhase.RUNNING


__all__ = ["InvariantChecker", "JobUid", "RoundRecord"]


def _fields_hold(job: Job) -> None:
    """Check what the fields of Node and NodeCounts state."""
    assert len({node.arrival for node in job.nodes.values()}) == len(job.nodes)
    for uid, node in job.nodes.items():
        state = node.offer_state
        assert (uid, uid in job.gone, node.arrival < job.arrivals) == (node.uid, False, True)
        assert state is OfferState.RUNNING or not (node.promise.call or node.promise.refusal)
        assert job.ending is not None or not node.outcome_seen
        assert node.leaving is None or not (node.member or state is OfferState.READY)
        assert not (node.unfit and state is OfferState.RUNNING)
        assert state is OfferState.READY or not node.is_outside
        assert not (node.member and (node.unfit or node.is_outside))
        assert not (node.gets_ready and node.has_got_ready)
        if not node.overdue:
            assert (node.due_at is not None) == (
                state is OfferState.BUSY or (state is OfferState.UNREADY and job.gathering)
            )
            assert node.due_at is None or node.due_at >= job.scan_at
    counts = job.counts
    assert max(counts.members_ready, counts.holders) <= counts.members
    assert counts.returning <= counts.newcomers_ready <= counts.usable >= counts.unready >= counts.getting_ready
    assert counts.inherited + counts.undecided + counts.finishing <= counts.busy
    assert counts.refused <= counts.promised
    assert counts.suspended <= counts.sitting_out
    assert job.running is None or not counts.members_ready
    assert job.running or job.recovering or not (counts.training or counts.linked or counts.promised)
