"""What a daemon that moves between the nodes of its job adds to a term: it lets clients find it, hands over, and cleans
up after the job. For other daemons, `Tenure` only runs the engine."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import secrets
import time
import zlib
from collections.abc import AsyncIterator, Sequence

import msgspec
from msgspec.structs import replace

from rendezvousd.backends.base import LoadedJob
from rendezvousd.common import aio
from rendezvousd.common.addresses import split_endpoint
from rendezvousd.common.hints import CALL_S, HINTS_PER_S, Hint, call_name, is_call_to, job_tag
from rendezvousd.common.model import JobUid
from rendezvousd.config.load import Config
from rendezvousd.core.errors import NotLeader
from rendezvousd.core.events import NodeLost
from rendezvousd.core.failures import silence
from rendezvousd.core.hosting import hand_over
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import Node, NodeUid
from rendezvousd.core.persistence import record_reader, record_writer
from rendezvousd.core.persistence.records import RecordError
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.delivery import ABSENT
from rendezvousd.engine.node_leases import HEARD_HEARTBEATS, NodeLease
from rendezvousd.leader.arbiter import Storage
from rendezvousd.leader.election import first_error

log = logging.getLogger(__name__)

START_S = 4.0  # until a launcher has noticed a silent daemon, and its own one campaigns
FIND_S = 0.5  # until the launcher of the former leader has read the next one's address
LOOK_S = 0.05
CALLS_S = 1.0  # between two looks for calls
WITNESS_S = 0.5  # most root causes are fixed sooner, and need no note
PAUSE_TTLS = 3  # a leader that has handed over does not stand for this many times to live
PROBE_S = 0.25  # between two connections to the former leader
LAST_WRITE_S = 2.0
CLOCKS_S = 1.0  # added to the age of an outcome, so that a new submission never receives it
RECORDS = JobUid("leader")
VERSION = 1  # of _Outcome and of the RECORDS; without a stored version, it is 1


class HandOver(NotLeader):
    """This daemon resigns, and does not stand for `pause_s`."""

    def __init__(self, text: str, pause_s: float, *, is_planned: bool) -> None:
        super().__init__(text)
        self.pause_s, self.is_planned = pause_s, is_planned


class _Versioned(msgspec.Struct, kw_only=True):
    version: int


class _Outcome(_Versioned, kw_only=True):
    """The record of an ended job, at `unix_s`."""

    unix_s: float
    ended_s: float  # since the end
    head: bytes
    parts: dict[str, bytes]


class Tenure:
    """One term. Call `begin`, and then `serve` inside `kept`."""

    def __init__(self, config: Config, engine: Engine, storage: Storage, ttl_s: float, address: str) -> None:
        self._moves, self._run_id, self._host = config.moves, config.only_job, config.hosted_by
        self._engine, self._storage, self._ttl_s, self._address = engine, storage, ttl_s, address
        self._records = storage.stores("tenure")
        self._former_host = self._handed_over = ""
        self._hands_over: dict[str, bytes] = {}  # notes for later terms
        self._notes: dict[str, str] = {}  # of earlier terms

    async def begin(self, found: list[LoadedJob]) -> list[LoadedJob]:
        """Return the jobs to serve: the stored ones, or one that has ended a short time ago."""
        if not self._moves:
            return found
        records = await self._records.load(RECORDS)
        if (version := records.get("version", b"1").decode(errors="replace")) != str(VERSION):
            # They describe only the term before, so the job loses nothing but time.
            log.warning("%s, so they are replaced", _too_new("the last leader's notes have", version))
            await self._records.drop(RECORDS)
            records = {}
        self._notes = {name: data.decode(errors="replace") for name, data in records.items()}
        self._former_host, self._handed_over = self._notes.get("host", ""), self._notes.get("handed-over", "")
        found = [LoadedJob(self._with_witness(it.job), it.revision) for it in found]
        # The address names its host, because a stored one may be older than the host beside it.
        notes = {"version": str(VERSION), "host": self._host, "address": f"{self._address} {self._host}"}
        await self._records.write(RECORDS, {name: text.encode() for name, text in notes.items()})
        if (outcome := await self._storage.outcome()) is not None:
            now = self._engine.now()
            if not found and not self._storage.backend.unreadable and (job := _ended_job(*outcome, now)) is not None:
                found = [LoadedJob(job, await self._storage.backend.write(job, expected=0))]
            await self._storage.drop_outcome()
        return found

    async def serve(self) -> None:
        """Run the engine until cancelled. Raises NotLeader."""
        if not self._moves:
            return await self._engine.run()
        self._engine.before_losses = self._before_losses
        if (job := self._job) is not None:
            self._expect(job)
        try:
            async with aio.TaskGroup() as group:
                group.create_task(self._engine.run())
                group.create_task(self._publish_for_ever())
                group.create_task(self._follow_drain())
                group.create_task(self._witness_breaks())
                group.create_task(self._follow_calls())
                group.create_task(self._probe_former_host())
                group.create_task(self._allow_next_hand_over())
        except aio.BaseExceptionGroup as errors:
            raise first_error(errors.split(NotLeader)[1] or errors) from None

    @contextlib.asynccontextmanager
    async def kept(self) -> AsyncIterator[None]:
        """Make the last writes of the term after this scope, in which the engine serves."""
        try:
            yield
        except (HandOver, asyncio.CancelledError):
            if self._moves:
                with contextlib.suppress(NotLeader, OSError):  # TimeoutError is one
                    self._storage.check()
                    await aio.wait_for(self._last_write(), LAST_WRITE_S)
            raise

    async def _last_write(self) -> None:
        job, now = self._job, self._engine.now()
        if self._hands_over:
            await self._records.write(RECORDS, self._hands_over)
        elif self._engine.unserved or self._engine.is_founding:
            return
        elif job is None:
            await self._storage.retire(b"", 0.0)
        elif job.ending is not None:
            record, ttl_s = record_writer.dump(job), job.spec.timing.ended_job_ttl_s
            ended_s = now - job.ending.at + job.ending.silent_s if job.ending.timed else ttl_s / 2
            outcome = _Outcome(
                version=VERSION, unix_s=time.time(), ended_s=ended_s, head=record.head, parts=dict(record.parts)
            )
            await self._storage.publish(self._hint())
            await self._storage.retire(zlib.compress(msgspec.msgpack.encode(outcome)), ttl_s)

    @property
    def _job(self) -> Job | None:
        job_entry = self._engine.job_entries.get(self._run_id)
        return None if job_entry is None else job_entry.job

    def _host_node(self, job: Job) -> Node | None:
        """Return the node of this daemon's launcher, once it has reported."""
        return job.nodes.get(self._engine.host_uid)

    def _expect(self, job: Job) -> None:
        """Set how long the nodes of a stored job may take to return. The former leader's node is probably dead, and
        looks for the next leader often if it is not. The others share a limited rate of looks."""
        timing = job.spec.timing
        others_s = max(self._engine.pace(job.run_id).lease_s, timing.recovery_s) + len(job.nodes) / HINTS_PER_S
        for node in job.nodes.values():
            was_host = node.name == self._former_host != self._host
            pace = replace(self._engine.pace(job.run_id), lease_s=timing.grace_s + FIND_S if was_host else others_s)
            self._engine.leases.renew(job.run_id, node.uid, ABSENT, self._engine.now(), pace)

    def _before_losses(self, lost: Sequence[NodeLease]) -> None:
        """Raises HandOver if this daemon may be the one that is cut off."""
        engine, job = self._engine, self._job
        if job is None or self._host_node(job) is None:
            return  # a new launcher has found the remains of a job whose nodes have all died
        within_s = HEARD_HEARTBEATS * engine.pace(job.run_id).heartbeat_s

        def hears(uid: NodeUid) -> bool:
            """Return whether the node has reported lately, waits for an answer, or is still expected."""
            lease, now = engine.leases.get(job.run_id, uid), engine.now()
            if lease is None or lease.broken:
                return False
            return lease.stream is ABSENT or lease.may_wait(now) or now < lease.alive_at + within_s

        if job.round is not None and hand_over.is_cut_off(job, {it.uid for it in lost}, hears, self._handed_over):
            self._hands_over = {"handed-over": job.round.uid.encode()}
            # nodes whose connections broke are mostly dead, so this node is the one to go on
            ttls = 1 if all(it.broken for it in lost) else PAUSE_TTLS
            text = "it reaches fewer than half of the job's nodes, so another node may take over"
            raise HandOver(text, ttls * self._ttl_s, is_planned=False)

    async def _probe_former_host(self) -> None:
        """Lose the former leader's node if it is silent, and its host refuses connections to that daemon.

        No leader has seen its stream end. A refusal shows that the host is up and reachable, so a live launcher there
        would have reported.
        """
        address, _, host = self._notes.get("address", "").partition(" ")
        if not address or host != self._former_host:
            return
        while awaited := [node.uid for node in self._nodes_named(host) if node.inherited]:
            if not self._is_silent(awaited[0]):
                await asyncio.sleep(LOOK_S)
            elif await is_refused(address) and self._is_silent(awaited[0]):
                lost = NodeLost(uid=awaited[0], silent_s=self._engine.up_s(), why="its connection broke")
                await self._engine.apply(self._run_id, lost)
            else:
                await asyncio.sleep(PROBE_S)

    def _is_silent(self, uid: NodeUid) -> bool:
        job = self._job
        if job is None or self._engine.unserved:
            return False
        return uid in job.failures.silence.nodes and self._engine.leases.get(self._run_id, uid) is None

    async def _allow_next_hand_over(self) -> None:
        """Forget a hand-over once its round has outlived the cut, because the next cut may isolate this leader."""
        while (job := self._job) is not None and job.running is not None and job.running.uid == self._handed_over:
            if not any(node.inherited for node in job.nodes.values()):
                self._handed_over = ""
                await self._records.write(RECORDS, {"handed-over": b"none"})
            await asyncio.sleep(CALLS_S)

    async def _follow_drain(self) -> None:
        """Raises HandOver when this node is drained and another one can lead."""
        if self._former_host == self._host and any(it.drain for it in self._nodes_named(self._host)):
            return  # no other node has taken over
        while True:
            await asyncio.sleep(LOOK_S)
            job = self._job
            if job is not None and hand_over.moves_first(job, self._host_node(job)) and self._engine.successors.of(job):
                raise HandOver("its node is drained", PAUSE_TTLS * self._ttl_s, is_planned=True)

    async def _follow_calls(self) -> None:
        """Raises HandOver when more nodes report through the arbiter that they cannot reach this daemon than reach it.
        This happens once for each launcher, so that nodes that all miss each other run into the join timeout."""
        called_at: dict[str, float] = {}
        has_warned, note = False, f"unreachable/{self._host}"
        while True:
            await asyncio.sleep(CALLS_S)
            calls = await self._storage.take_calls()
            job, now, uid = self._job, self._engine.now(), self._engine.host_uid
            called_at |= {call: now for call in calls if is_call_to(self._address, call)}
            called_at = {call: at for call, at in called_at.items() if now < at + 2.5 * CALL_S}
            if not called_at or job is None or self._host_node(job) is None:
                continue
            reached = [node for node in job.nodes.values() if node.uid not in job.failures.silence.nodes]
            if any(node.inherited for node in reached):
                continue  # they may still arrive
            callers = len(called_at.keys() - {call_name(self._address, node.name) for node in reached})
            text = (
                f"{callers} of {callers + len(reached)} nodes cannot reach this daemon at {self._address}: "
                "open this port, or give this node another --local-addr"
            )
            if job.failures.silence.nodes and callers <= len(reached):
                continue  # the other side of a cut could do no more
            if self._notes.get(note) != uid and hand_over.is_unreachable(job, len(reached), callers):
                self._hands_over = {note: uid.encode()}
                raise HandOver(text, PAUSE_TTLS * self._ttl_s + START_S, is_planned=False)
            if callers and not has_warned and not job.failures.silence.nodes:
                has_warned = True
                log.warning("%s", text)

    async def _witness_breaks(self) -> None:
        """Note that this node has outlived the break of a round whose root cause stays open. If the node dies now, the
        next leader must not take its death for the root cause."""
        noted = ""
        while True:
            await asyncio.sleep(WITNESS_S)
            job, lease = self._job, self._engine.leases.get(self._run_id, self._engine.host_uid)
            if job is None or job.round is None or job.round.broken_at is None or job.round.final or lease is None:
                continue
            if lease.reported_at > job.round.broken_at and noted != (note := f"{job.round.uid} {lease.uid}"):
                await self._records.write(RECORDS, {"outlived": (noted := note).encode()})

    def _with_witness(self, job: Job) -> Job:
        """Return the stored job with what `_witness_breaks` has noted."""
        round_uid, _, uid = self._notes.get("outlived", "").partition(" ")
        node = job.nodes.get(NodeUid(uid))
        if node is None or job.round is None or job.round.uid != round_uid:
            return job
        return replace(job, round=replace(job.round, outlived=node.uid))

    def _nodes_named(self, name: str) -> list[Node]:
        return [] if self._job is None else [node for node in self._job.nodes.values() if node.name == name]

    async def _publish_for_ever(self) -> None:
        published = None
        while True:
            if (hint := self._hint()) != published:
                await self._storage.publish(published := hint)
            await asyncio.sleep(LOOK_S)

    def _hint(self) -> Hint:
        if (job := self._job) is None:
            return Hint(self._address)
        outcome = "" if job.ending is None else job.ending.outcome.value
        # Lost nodes that read the arbiter then stop their workers before new nodes start the next round (Left out).
        is_taken_over = job.hold_until_at is not None or silence.is_taken_over(job)
        number = job.watermark.round + (is_taken_over and not outcome)
        return Hint(self._address, job_tag(job.uid), number, outcome=outcome)


async def is_refused(address: str) -> bool:
    """Return whether the host of HOST:PORT replies that nothing listens there."""
    try:
        _, writer = await aio.wait_for(asyncio.open_connection(*split_endpoint(address)), CALLS_S)
    except (OSError, ValueError) as error:  # TimeoutError is an OSError
        # For a name with several addresses, asyncio joins their errors in one text.
        return isinstance(error, ConnectionRefusedError) or f"[Errno {errno.ECONNREFUSED}]" in str(error)
    writer.close()
    return False


def _too_new(subject: str, version: object) -> str:
    return f"{subject} version {version}, and this daemon reads version {VERSION}"


def _ended_job(data: bytes, vacant_s: float, now: float) -> Job | None:
    """Return the job of an outcome, with the time of its end. None: it cannot be read, or is too old."""
    try:
        data = zlib.decompress(data)
        if (version := msgspec.msgpack.decode(data, type=_Versioned).version) != VERSION:
            log.warning("%s, so a new job begins", _too_new("the outcome of the last job has", version))
            return None
        outcome = msgspec.msgpack.decode(data, type=_Outcome)
        job = record_reader.load(outcome.head, outcome.parts, seed=secrets.token_hex(16), now=now)
    except (ValueError, zlib.error, RecordError) as error:
        log.warning("the outcome of the last job cannot be read, so a new job begins: %s", error)
        return None
    # Only launchers that were started before the end receive the outcome. Either clock may show too little time.
    age_s = outcome.ended_s + max(vacant_s, time.time() - outcome.unix_s) + CLOCKS_S
    if job.ending is None or age_s >= job.spec.timing.ended_job_ttl_s:
        return None
    return replace(job, ending=replace(job.ending, at=now - age_s, timed=True))
