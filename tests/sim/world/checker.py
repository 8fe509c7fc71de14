"""The invariants of any history, checked from outside: from what daemons sent, read and stored, and what workers did.
The checker never calls the code that it checks.

Each rule has the name of an invariant in tests/support/invariants.py. Each complaint begins with one of them.
"""

from __future__ import annotations

import re
from typing import Any

from rdzv.node.connection.session import FIRST_REPLY_S
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.sim.world.agreed_stops import AgreedStops
from tests.sim.world.grpc_calls import SimStream
from tests.sim.world.instances import Instances
from tests.sim.world.machines import Process, World
from tests.sim.world.one_round import OneRound
from tests.sim.world.one_writer import OneWriter
from tests.sim.world.round_record import Facts, ObservedRound, Word
from tests.sim.world.seats import FOLD_S, Seats
from tests.sim.world.services import Services
from tests.sim.world.shapes import Shapes
from tests.sim.world.survival import Survival
from tests.sim.world.texts import place_text, state_text
from tests.sim.world.training import Worker

LEADER = b"/rendezvousd/leader"
SEQ_BYTES = 8
ROUND_UID = re.compile(rb"(?<![0-9a-f])[0-9a-f]{24}(?![0-9a-f])")
SILENT = re.compile(r"; nodes? (\w+)[^;]* (?:is|are) silent")
# Workers end within the grace, and their end is noticed.
CLEAR_S = 1.5
LEASE_S = 5.0
# A daemon without memory waits for each member of a round, ...
RECOVERY_S = 10.0
# ... and learns within this time what ran before it.
RECOVERY_MAX_S = 60.0
# The least grace of a broken stream.
GRACE_S = 1.0
# The daemon checks its timers ten times a second, by its own clock.
SLACK_S = 0.3
# The longest time to write a job to etcd, if a packet is lost.
WRITE_S = 1.0


class HistoryChecker:
    def __init__(self, world: World, cluster: Any, job: Any) -> None:
        self.world, self.cluster, self.job = world, cluster, job
        self.instances = Instances(self)
        self.stops = AgreedStops(self)
        self.seats = Seats(self)
        self.services = Services(self)
        self.shapes = Shapes(self)
        self.survival = Survival(self)
        self.rescues = OneWriter(self)
        self.one_round = OneRound(self)
        self.books: dict[str, ObservedRound] = {}
        self.durable: set[str] = set()
        self.words: dict[str, dict[str, Word]] = {}  # by daemon process and node
        self.last: dict[str, str] = {}  # the round uid that each daemon process last sent as the greatest
        self.valid: dict[str, str] = {}  # and as the active one
        self.greatest: dict[str, Any] = {}  # by node: the greatest watermark that it received
        self.causes: dict[str, tuple[str, str]] = {}  # by node: the active round, and why an earlier one broke
        self.barred: dict[str, float] = {}  # nodes that were removed or are leaving
        self.charges: dict[str, tuple[str, int]] = {}  # by charged round: the job, and restarts used
        self.endings: dict[str, tuple[Any, ...]] = {}  # by job
        self.stores: dict[str, str] = {}  # by offer: the round whose workers met there
        self.troubled: dict[str, float] = {}  # machines whose connections had trouble, and until when
        self.exits: list[tuple[str, int, str]] = []
        self.first_exit: dict[str, tuple[int, str]] = {}  # by job: how the first of its nodes exited
        self.newest = ""  # the last sealed round of jobs in etcd
        self.sealed = self.started = self.failed_set_ups = 0

    # ------------------------------------------------------------------------------------------------ what passes

    def data(self, stream: SimStream, way: str, data: bytes) -> None:
        """A message was sent or received. Repeated messages are ignored."""
        body = data[:-SEQ_BYTES]
        daemon = stream.server.process
        assert daemon is not None
        if way == "reply sent":
            self._leads(daemon, stream)
        elif way == "reply read":
            self.survival.answered(_owner(stream))
        if stream.last.get(way) == body:
            if way == "request read":
                word = self.words[daemon.name].get(stream.note)
                if word is not None:
                    if self.world.now - word.at > LEASE_S - SLACK_S:
                        word.back_at, word.before_at = self.world.now, word.at
                    word.at = self.world.now
            return
        stream.last[way] = body
        if way in ("request sent", "request read"):
            state = pb.NodeReport.FromString(data)
            stream.note, stream.number = state.node_uid, state.stream_no
            if way == "request sent":
                self._node_sends(stream, state)
            else:
                self._read(daemon, state)
        else:
            desired_state = pb.DesiredState.FromString(data)
            if way == "reply sent":
                self._daemon_sends(daemon, desired_state)
                self.instances.sent(daemon, _owner(stream), desired_state)
            else:
                self._node_receives(_owner(stream), desired_state)

    def _node_sends(self, stream: SimStream, state: Any) -> None:
        node = _owner(stream)
        self.world.log(f"{node.uid} reports {state_text(state)}")
        if state.HasField("offer") and node.acting():
            self.world.fail("Offer", f"{node.uid} offers itself while {node.acting()[0]} acts")

    def _read(self, daemon: Process, state: Any) -> None:
        words = self.words.setdefault(daemon.name, {})
        uid, now = state.node_uid, self.world.now
        old = words.get(uid)
        if old is not None and old.stream_no > state.stream_no:
            return
        word = words[uid] = Word(now, state.stream_no, state)
        if old is not None:
            word.offered, word.busy_since, word.missed = old.offered, old.busy_since, old.missed
            word.back_at, word.before_at = old.back_at, old.before_at
            away_s = now - old.over_at if old.over_at is not None else 0.0
            if away_s > GRACE_S - SLACK_S or now - old.at > LEASE_S - SLACK_S:
                word.missed = self.last.get(daemon.name, "")
                word.back_at, word.before_at = now, max(old.at, old.over_at or 0.0)
                word.busy_since = None  # it is another node for the daemon
        if state.HasField("offer"):
            word.offered = word.offered | {state.offer.after_round_uid}
        if state.worker_group.alive and state.worker_group.assignment.round_uid != self.valid.get(daemon.name, ""):
            word.busy_since = now if word.busy_since is None else word.busy_since
        elif not state.worker_group.alive:
            word.busy_since = None
        if state.HasField("leaving"):
            self.barred.setdefault(uid, now)
        self.stops.read(daemon, state)

    def stream_over(self, stream: SimStream) -> None:
        """A daemon notices the end of a stream."""
        daemon = stream.server.process
        if daemon is not None and stream.note:
            word = self.words.get(daemon.name, {}).get(stream.note)
            if word is not None and word.stream_no == stream.number and word.over_at is None:
                word.over_at = self.world.now

    # ----------------------------------------------------------------------------------------- what daemons keep

    def written(self, daemon: Process | None, data: bytes) -> None:
        """A daemon asks etcd to store a job. A new round in it is sealed now, and durable later."""
        if daemon is not None:
            for found in ROUND_UID.findall(data):
                self._seal(daemon, found.decode())

    def etcd_wrote(self, value: bytes) -> None:
        found = {uid.decode() for uid in ROUND_UID.findall(value)}
        self.durable |= found
        kept = [record for uid in found | {self.newest} if (record := self.books.get(uid)) is not None]
        self.newest = max(kept, key=lambda record: record.sealed_at).uid if kept else ""

    def stored(self, daemon: Process, round_uid: str, roster: list[str]) -> None:
        """A daemon stores a job in its memory. Its last round has these members."""
        if round_uid:
            if round_uid not in self.books:
                self._seal(daemon, round_uid)
                for uid in roster:
                    self.seats.seated(self.books[round_uid], uid)
            self.durable.add(round_uid)

    def _seal(self, daemon: Process, uid: str) -> None:
        if uid in self.books:
            return
        now, name = self.world.now, daemon.name
        facts = {}
        for node, word in self.words.get(name, {}).items():
            state = word.state
            facts[node] = Facts(
                over_for_s=now - word.over_at if word.over_at is not None else 0.0,
                silent_s=now - word.at,
                alive=state.worker_group.alive,
                worker_group=state.worker_group.assignment.round_uid,
                busy_for_s=now - word.busy_since if word.busy_since is not None else 0.0,
                offer_after=state.offer.after_round_uid if state.HasField("offer") else None,
                offered=word.offered,
                missed=word.missed,
                leaving=state.HasField("leaving"),
                gets_ready=state.work.HasField("late_seat") and not state.work.late_seat.is_ready,
                failed_at_start=any(failure.at_start for failure in state.worker_group.failures),
            )
        self.books[uid] = ObservedRound(uid, now, self._round_before(daemon), facts, daemon)
        self.sealed += 1
        self.world.log(f"{name} seals {uid[:6]}")
        self.rescues.sealed(uid)
        slack = SLACK_S + (0.0 if self.cluster.calm_backend() else 60.0)
        for node, fact in facts.items():
            attached = not fact.over_for_s and fact.silent_s < LEASE_S - SLACK_S and not self.instances.over(node)
            patience = self.job.plan.grace_s + LEASE_S - slack
            # A node that returned just before may not have been folded yet. One that was lost while it left is not
            # waited for when it returns.
            folded_s = FOLD_S + (WRITE_S if self.cluster.etcd is not None else 0.0)
            awaited = folded_s < fact.busy_for_s < patience and not (fact.missed and node in self.barred)
            if attached and fact.alive and fact.worker_group != uid and awaited:
                self.world.fail(
                    "No overlap",
                    f"{uid[:6]} is sealed while {node} reports {fact.alive} live workers of {fact.worker_group[:6]}",
                )

    def _round_before(self, daemon: Process) -> str:
        """Return the last round that a daemon knows: it sent it, found it in etcd, or received it in a report."""
        if (last := self.last.get(daemon.name)) is not None:
            return last
        if self.cluster.etcd is not None:
            return self.newest
        watermarks = [word.state.watermark for word in self.words.get(daemon.name, {}).values()]
        return max(((watermark.round, watermark.round_uid) for watermark in watermarks), default=(0, ""))[1]

    # --------------------------------------------------------------------------------------------- messages to nodes

    def _leads(self, daemon: Process, stream: SimStream) -> None:
        etcd = self.cluster.etcd
        if etcd is None:
            return
        leader = etcd.kvs.get(LEADER)
        if leader is not None and leader.value.decode() != daemon.owner.address:
            self.world.fail("One leader", f"{daemon.name} tells {stream.note} though {leader.value.decode()} leads")

    def _daemon_sends(self, daemon: Process, desired_state: Any) -> None:
        for uid in (desired_state.watermark.round_uid, desired_state.active_round_uid):
            if uid and uid not in self.durable:
                self.world.fail("Durable before visible", f"{daemon.name} sends {uid[:6]}, which is not stored")
        self.stops.sent(daemon, desired_state)
        if desired_state.watermark.round_uid:
            self.last[daemon.name] = desired_state.watermark.round_uid
        if self.valid.get(daemon.name) != desired_state.active_round_uid and desired_state.job_uid:
            broken = self.valid.get(daemon.name, "")
            self.stops.broke(broken, desired_state.break_cause)
            self._not_awaited(daemon, broken, desired_state.break_cause)
            self._stopped_for(daemon, broken, desired_state.active_round_uid)
            self.valid[daemon.name] = desired_state.active_round_uid
            if broken in self.books and self.books[broken].broken_at is None:
                self.books[broken].broken_at = self.world.now
            for word in self.words.get(daemon.name, {}).values():
                if (
                    word.state.worker_group.alive
                    and word.state.worker_group.assignment.round_uid != desired_state.active_round_uid
                ):
                    word.busy_since = self.world.now if word.busy_since is None else word.busy_since

    def is_up(self, uid: str) -> bool:
        """Return whether this launcher runs."""
        node = self.cluster.node_of(uid)
        return node is not None and node.up and node.uid == uid

    def _not_awaited(self, daemon: Process, broken: str, cause: Any) -> None:
        """Check that a daemon without memory waits for each member of the round that it learns about, unless the
        launcher of the member has ended."""
        record = self.books.get(broken)
        if record is None or cause.kind != pb.NODE_LOST or cause.node_uid or daemon.pauses:
            return
        age_s = self.world.now - daemon.began_at
        for uid in sorted(record.members - self.words.get(daemon.name, {}).keys()):
            if age_s < RECOVERY_S - SLACK_S and self.is_up(uid):
                self.world.fail("Recover", f"{daemon.name} gives up {uid}, which is there, after {age_s:.1f} s")

    def _stopped_for(self, daemon: Process, broken: str, later: str) -> None:
        """Check that a running round is replaced by a later one of an earlier daemon only if that is complete, or soon
        will be."""
        record = self.books.get(later)
        if not broken or record is None or record.daemon is daemon or self.cluster.etcd is not None or daemon.pauses:
            return
        words = self.words.get(daemon.name, {})
        there = {uid for uid, word in words.items() if word.state.worker_group.assignment.round_uid == later}
        late = self.world.now > daemon.began_at + RECOVERY_MAX_S + SLACK_S
        if late and (record.sent is None or len(there) < record.sent[1]):
            self.world.fail(
                "Recover", f"{daemon.name} stops {broken[:6]} for {later[:6]}, of which it knows {len(there)}"
            )

    def _node_receives(self, node: Any, desired_state: Any) -> None:
        self.world.log(f"{node.uid} hears {place_text(desired_state)}")
        self._known(node, desired_state)
        self._cause(node, desired_state)
        self._silent(desired_state)
        kind = desired_state.WhichOneof("status")
        if kind == "assigned":
            self._assigned(node, desired_state.assigned)
        elif kind == "removed":
            self.barred.setdefault(node.uid, self.world.now)
        elif kind == "ended":
            self._ended(node, desired_state)
        elif kind == "waiting" and not desired_state.explain:
            self.world.fail("Explain", f"{node.uid} waits without a reason")
        if desired_state.job_uid:
            for worker in node.acting():
                if worker.round_uid != desired_state.active_round_uid:
                    patience = self.job.plan.grace_s + CLEAR_S
                    self.world.after(patience, self._cleared, node, node.process, worker, self.world.now)

    def _cleared(self, node: Any, process: Process, worker: Worker, since: float) -> None:
        """Check that no process of a stopped round outlives its rescue and its grace."""
        if worker.acts and self.rescues.keeps(worker, since):
            self.world.after(LEASE_S, self._cleared, node, process, worker, since)
        elif worker.acts and node.process is process and not process.dead and not self.in_trouble(node.name, 60.0):
            self.world.fail("Stop", f"{worker} acts, long after {node.uid} learned that its round is over")

    def _known(self, node: Any, desired_state: Any) -> None:
        watermark, before = desired_state.watermark, self.greatest.get(node.uid)
        if not watermark.job_uid:
            return
        if before is not None and before.job_uid == watermark.job_uid:
            if watermark.round < before.round:
                self.world.fail("Numbers grow", f"{node.uid} hears of round {watermark.round} after {before.round}")
            # (a daemon without memory that learns of no earlier round uses its number again)
            remembers = self.cluster.etcd is not None
            if remembers and watermark.round == before.round and watermark.round_uid != before.round_uid:
                self.world.fail("Identity", f"{node.uid} hears of two rounds {watermark.round}")
            if watermark.restarts_used < before.restarts_used:
                self.world.fail("Charge", f"{node.uid} hears of fewer restarts than before")
        if watermark.restarts_used > self.job.restarts_max:
            self.world.fail("Charge", f"{watermark.restarts_used} restarts used of {self.job.restarts_max}")
        self.greatest[node.uid] = watermark
        uid = watermark.charged_round_uid
        if uid:
            used = self.charges.setdefault(uid, (watermark.job_uid, watermark.charged_round))
            if used != (watermark.job_uid, watermark.charged_round):
                self.world.fail("Charge", f"round {uid[:6]} has two numbers")
            self._charged(uid, watermark)

    def worker_hangs(self, worker: Worker) -> None:
        """A hang counts as a failure of the worker."""
        record = self.books.get(worker.round_uid)
        if record is not None:
            record.failures.append(worker)

    def _charged(self, uid: str, watermark: Any) -> None:
        record = self.books.get(uid)
        if record is None:
            self.world.fail("Charge", f"{uid[:6]}, which was never sealed, is charged")
            return
        self.shapes.charged(record)
        if not record.failures:
            self.world.fail("Charge", f"{uid[:6]} is charged, and no worker of it failed")
        else:
            self._blamed(uid, "is charged")

    def _blamed(self, uid: str, consequence: str) -> None:
        """Check that the workers of this round are not blamed for the death of a node."""
        record = self.books[uid]
        if self.cluster.plan.all_gentle and record.deaths and not any(w.own_fault for w in record.failures):
            self.world.fail("Charge", f"{uid[:6]} {consequence} for the loss of {record.deaths[0]}")

    def _cause(self, node: Any, desired_state: Any) -> None:
        """Check that no connected node is lost, that the cause of a break is sent until the next round ends, and that
        it is charged once."""
        cause = desired_state.break_cause
        valid, text = self.causes.get(node.uid, ("", ""))
        self.causes[node.uid] = desired_state.active_round_uid, cause.text
        over = desired_state.WhichOneof("status") == "ended"  # with a round that may not have broken
        old = cause.text == text and (over or not valid or valid == desired_state.active_round_uid)
        if old or cause.kind != pb.NODE_LOST or not self.cluster.plan.all_punctual:
            return
        lost = self.cluster.node_of(cause.node_uid)
        if not cause.node_uid:  # some did not return to a new daemon
            record = self.books.get(valid)
            services = self.job.plan.wide.services
            known = record is not None and record.sent is not None and len(record.members) == record.sent[1] + services
            names = (
                {uid.partition(".")[0] for uid in record.members} if record is not None and known else self.job.nodes
            )
            if not any(self.in_trouble(name, 120.0) for name in names):
                self.world.fail("Stall", f"nodes are given up ({cause.text}), and none was away")
        elif lost is not None and lost.uid == cause.node_uid and not self.in_trouble(lost.name, 60.0):
            self.world.fail("Stall", f"{lost.uid} is given up ({cause.text}), and was there all the time")

    def _silent(self, desired_state: Any) -> None:
        """Check that no connected node counts as silent."""
        found = SILENT.search(desired_state.explain)
        if found is None or not self.cluster.plan.all_punctual or self._may_try_mute_daemon():
            return
        namesakes = [name for name, node in self.job.nodes.items() if node.kind == "name"]
        if not any(self.in_trouble(name, 120.0) for name in (found[1], *namesakes)):
            self.world.fail("Stall", f"{found[1]} counts as silent, and was there all the time")

    def _may_try_mute_daemon(self) -> bool:
        """Return whether a node may have left a paused daemon, and now waits for another one that cannot reply."""
        now = self.world.now
        recent = [fault for fault in self.cluster.plan.faults if 0 <= now - fault.at < fault.for_s + FIRST_REPLY_S]
        paused = {fault.who for fault in recent if fault.what == "daemon-pause"}
        off = {fault.who for fault in recent if fault.what == "daemon-power"}
        return bool(paused) and len(paused | off) > 1

    def in_trouble(self, machine: str, within_s: float) -> bool:
        return self.world.now - within_s < self.troubled.get(machine, -1e9)

    def _ended(self, node: Any, desired_state: Any) -> None:
        ended = desired_state.ended
        outcome = (ended.outcome, ended.exit_code, ended.root_cause.text, ended.root_cause.node_uid)
        key = (
            desired_state.job_uid if self.cluster.etcd is not None else f"{desired_state.term} {desired_state.job_uid}"
        )
        if ended.root_cause.kind == pb.WORKER_FAILED and desired_state.watermark.round_uid in self.books:
            self._blamed(desired_state.watermark.round_uid, "fails the job")
        if self.endings.setdefault(key, outcome) != outcome:
            self.world.fail("One outcome", f"{node.uid} receives {outcome}, others {self.endings[key]}")

    # -------------------------------------------------------------------------------------------------- rounds

    def _assigned(self, node: Any, seat: Any) -> None:
        uid = node.uid
        self.survival.assigned(uid, seat.round_uid)
        record = self.books.get(seat.round_uid)
        if record is None:
            self.world.fail("Durable before visible", f"{uid} is assigned a seat of {seat.round_uid[:6]}, never sealed")
            return
        seat_facts = (
            seat.round,
            seat.group_size - (self.job.plan.wide.services if seat.service else 0),
            seat.world_size,
            seat.master_addr,
            seat.master_port,
            seat.master_offer_id,
            seat.restart_count,
        )
        record.sent = record.sent or seat_facts
        if record.sent != seat_facts:
            self.world.fail("One roster", f"members of {seat.round_uid[:6]} receive {record.sent} and {seat_facts}")
        self.services.assigned(record, node, seat)
        if seat.service:
            return
        desired_state = (uid, seat.first_rank, seat.slots)
        first = seat.group_rank not in record.seats
        if record.seats.setdefault(seat.group_rank, desired_state) != desired_state:
            self.world.fail(
                "One roster", f"group rank {seat.group_rank} of {record.uid[:6]}: {desired_state} and others"
            )
        if first:
            record.number = seat.round
            self.seats.assigned(record, uid, seat)
            self.shapes.assigned(record, node, seat)
            self.instances.seated(node, record.members, record.daemon)

    # -------------------------------------------------------------------------------------------------- workers

    def worker_started(self, worker: Worker) -> None:
        self.started += 1
        self.world.log(f"{worker} {'starts' if worker.before is None else 'goes on'}")
        self.services.started(worker)
        if worker.before is not None:
            self.survival.goes_on(worker)
        for other in [other for node in self.job.nodes.values() for other in node.acting()]:
            if other.round_uid == worker.round_uid:
                continue
            # A node that was paused may start workers of a round that is long over.
            older, newer = sorted((other, worker), key=self._sealed_at)
            if other.node is worker.node or self.is_in_touch(older.node, newer.round_uid):
                self.world.fail("One round acts", f"{worker} starts while {other} acts")
            elif self.job.plan.wide.stop:
                self.world.fail("Daemon loss", f"{worker} starts while {other} acts")
        self.one_round.acts(worker)
        record = self.books.get(worker.round_uid)
        if record is None or record.sent is None:
            self.world.fail("One roster", f"{worker} starts, of a round that was never assigned")
        elif not worker.is_service and (worker.world_size, *worker.master, worker.restart_count) != (
            *record.sent[2:5],
            record.sent[6],
        ):
            self.world.fail("One roster", f"{worker} received other values than its round's members")

    def _sealed_at(self, worker: Worker) -> float:
        record = self.books.get(worker.round_uid)
        return record.sealed_at if record is not None else 0.0

    def is_in_touch(self, node: Any, round_uid: str) -> bool:
        """Return whether the daemon that sealed this round knew what the workers of a node did."""
        plan, record = self.cluster.plan, self.books.get(round_uid)
        if record is None or node.uid not in record.facts or not node.up:
            return False
        return plan.all_gentle or (plan.all_punctual and not self.in_trouble(node.name, 60.0))

    def worker_met(self, worker: Worker, offer_id: str) -> None:
        record = self.books[worker.round_uid]
        if offer_id != record.sent[5]:
            self.world.fail("Namespaces", f"{worker} meets at the store of {offer_id}, not of {record.sent[5]}")
        if self.stores.setdefault(offer_id, worker.round_uid) != worker.round_uid:
            self.world.fail("Namespaces", f"{worker} meets at a store of {self.stores[offer_id][:6]}")

    def worker_left(self, worker: Worker) -> None:
        self.world.log(f"{worker} waits for the next round")
        self.survival.left(worker)

    def worker_ended(self, worker: Worker) -> None:
        how = f"signal {worker.signal}" if worker.signal else f"code {worker.exit_code}"
        self.survival.ended(worker)
        self.world.log(f"{worker} ends ({how}{', as requested' if worker.told_to_stop else ''})")
        record = self.books.get(worker.round_uid)
        self.failed_set_ups += not worker.round_uid and not worker.told_to_stop
        if record is not None and not worker.told_to_stop:
            is_server = worker.is_service and self.job.plan.wide.load_s is not None
            if worker.exit_code or worker.signal or is_server:
                record.failures.append(worker)
            else:
                record.successes += 1

    def node_died(self, node: Any) -> None:
        self.trouble(node.name)
        for record in self.books.values():
            if record.broken_at is None and node.uid in record.members:
                record.deaths.append(node.uid)

    def trouble(self, machine: str, seconds: float = 0.0) -> None:
        """Note that the connections of a machine may fail until some time from now."""
        self.troubled[machine] = max(self.world.now + seconds, self.troubled.get(machine, -1e9))

    def exited(self, node: Any, code: int, text: str) -> None:
        self.trouble(node.name)
        line = text.partition("] ")[2]
        self.world.log(f"{node.uid} exits with {code}: {line}")
        self.stops.exited(node, code, line)
        self.one_round.exited(node, code)
        if not code:
            self.instances.succeeded(node)
        if not line.startswith("job "):
            return
        outcome = code, line.partition("; warning:")[0]  # a node repeats only the warnings of its own rounds
        if line.startswith("job succeeded"):  # a node without a daemon adds how it knows that
            outcome = code, "job succeeded"
        if line.startswith(("job drained", "job interrupted")):
            outcome = self.stops.code_of_job(node, code), outcome[1]
        first = self.first_exit.setdefault(self.instances.of.get(node.uid, ""), outcome)
        if self.cluster.etcd is not None and first != outcome:
            self.world.fail("One outcome", f"{node.uid} exits with {code}: {line}; others with {first}")
        self.exits.append((node.uid, code, line))


def _owner(stream: SimStream) -> Any:
    """Return the node that has this stream."""
    assert stream.client.process is not None
    return stream.client.process.owner
