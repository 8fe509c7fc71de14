"""Keeps the histories of jobs in the arbiter, so that the next leader has them.

    <prefix>/history/<job uid>/state        numbers, and what the time was spent on
    <prefix>/history/<job uid>/<number>     the events from this number on
    <prefix>/timelines/<job uid>/...        its rounds and steps (timeline_records.py)

Jobs never wait for this. Changes are written once a second, and steps once a minute. If a leader dies, that much is
lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import zlib
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Iterable, Mapping
from itertools import groupby
from typing import TypeAlias

import msgspec

from rendezvousd.backends.base import DurableStores
from rendezvousd.backends.etcd_errors import EtcdError
from rendezvousd.common import aio
from rendezvousd.common.model import JobUid
from rendezvousd.common.vitals import CHAOS
from rendezvousd.core.errors import NotLeader
from rendezvousd.core.job import Job
from rendezvousd.core.persistence.earlier_causes import BY_CHAOS
from rendezvousd.core.status import goodput
from rendezvousd.core.status.goodput import Doing, TimeCorrections
from rendezvousd.core.status.history import Activity, JobEvent, JobEventKind
from rendezvousd.engine.history import History, JobHistory, Recorded
from rendezvousd.leader import timeline_records
from rendezvousd.leader.timeline_records import STATE, Versioned

log = logging.getLogger("rendezvousd.kept_history")

INTERVAL_S = 1.0
TALLY_S = 60.0  # of work between two writes of a tally; it is needed only if all nodes die with the leader
LOAD_S = 2.0  # all histories together have about 10 MB at most
END_S = 0.2  # for the last changes when a term ends
CHUNK = 32  # events in a record; the last one is written again with each event
# Numbers that are left out after a failover. Events that were lost have had some of them, and a reader that has seen
# those events resumes after them.
SKIPPED = 1000
VERSION = (1, 5)  # major and minor, by the rules of core/persistence/records.py

Events: TypeAlias = list[tuple[int, float, JobEvent]]  # number, unix time, event


class State(Versioned, frozen=True, kw_only=True):
    """A history without its events, at `unix_s`."""

    unix_s: float
    seq: int
    spent: list[tuple[Doing, float]]
    current: Doing | None
    activity_s: float  # since the current activity began
    broke_s: float | None  # since the last round broke; None: a round runs
    last_step: int = -1  # only version 1.1 uses these two
    repeats_until: int = -1
    ledger: TimeCorrections | None = None  # corrects `spent`; None: before version 1.2


class KeptHistories:
    """Writes the histories of a term, and loads those of the last one."""

    def __init__(self, history: History, stores: DurableStores, timelines: DurableStores) -> None:
        self._history = history
        self._stores = stores
        self._timelines = timelines
        self._versions: dict[JobUid, object] = {}  # of the histories that are written
        self._checksums: dict[JobUid, dict[str, int]] = {}  # of the records of their timelines
        self._chunks: dict[JobUid, dict[str, tuple[int, int]]] = {}  # by record: number of events, last number
        self._newer: set[JobUid] = set()  # histories that only a newer daemon can read; they stay unchanged
        self._failed = False

    async def load(self, jobs: Iterable[Job]) -> None:
        """Load the histories of these jobs. Without them, histories begin again. Only before the term serves."""
        found, timelines = await asyncio.gather(_load("histories", self._stores), _load("timelines", self._timelines))
        for job in jobs:
            if STATE not in (records := found.get(job.uid, {})):
                continue
            try:
                history = self._read(job, records)
                self._history.restore(job, history)
                if STATE in (records := timelines.get(job.uid, {})):
                    self._check_version(job, records, timeline_records.VERSION)
                    self._checksums[job.uid] = _checksums(records)
                    timeline_records.load(records, history)
                self._newer.discard(job.uid)
            except ValueError as error:
                log.warning("the history cannot be read: %s", error, extra={"run_id": job.run_id})

    def _check_version(self, job: Job, records: Mapping[str, bytes], known: tuple[int, int]) -> None:
        """Note whether a newer daemon has written these records. Raises ValueError for another major version."""
        major, minor = msgspec.json.decode(records[STATE], type=Versioned).version
        if (major, minor) > known:
            self._newer.add(job.uid)
        if major != known[0]:
            raise ValueError(f"its version is {major}.{minor}, and this daemon reads {known[0]}.x")

    def _read(self, job: Job, records: Mapping[str, bytes]) -> JobHistory:
        """Return a history. Raises ValueError."""
        self._check_version(job, records, VERSION)
        state = msgspec.json.decode(records[STATE], type=State)
        events = deque[Recorded]()
        chunks = {}
        for name in sorted(records.keys() - {STATE}):
            found = msgspec.json.decode(records[name], type=Events)
            events += [Recorded(job.run_id, job.uid, seq, unix_s, _with_by(event)) for seq, unix_s, event in found]
            chunks[name] = (len(found), found[-1][0])
        self._chunks[job.uid], self._versions[job.uid] = chunks, None
        now, gap_s = self._history.now(), max(0.0, self._history.unix() - state.unix_s)
        spent = dict(state.spent)
        if (current := state.current) is not None:
            current = (Activity.TRAINING, current[1]) if current[0] is Activity.REPEATING else current  # of version 1.1
            spent[current] = spent.get(current, 0.0) + gap_s
        return JobHistory(
            job_uid=job.uid,
            events=events,
            seq=state.seq + SKIPPED,
            spent=spent,
            current=current,
            since=now,
            activity_at=now - gap_s - state.activity_s,
            broke_at=None if state.broke_s is None else now - gap_s - state.broke_s,
            broke_seq=state.seq,
            corrections=state.ledger or goodput.adopt(spent),
        )

    @contextlib.asynccontextmanager
    async def kept(self, uids: Iterable[JobUid] | None) -> AsyncIterator[None]:
        """Write changes in this scope. `uids`: the jobs that exist; other histories are removed. None: unknown."""
        task = asyncio.create_task(self._keep(uids))
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])
            with contextlib.suppress(TimeoutError, NotLeader):
                async with aio.timeout(END_S):
                    await self._write_changes()
                    await self._write_changes(with_steps=True)

    async def _keep(self, uids: Iterable[JobUid] | None) -> None:
        with contextlib.suppress(NotLeader):  # the term ends
            if uids is not None:
                kept = list(uids)
                await self._attempt(self._stores.sweep(kept))
                await self._attempt(self._timelines.sweep(kept))
            while True:
                await asyncio.sleep(INTERVAL_S)
                await self._write_changes()

    async def _write_changes(self, *, with_steps: bool = False) -> None:
        """Write the histories that have changed, and remove those of jobs that are gone. `with_steps`: new steps count
        as a change. Raises NotLeader."""
        histories = {history.job_uid: history for history in self._history.all()}
        for uid in self._versions.keys() - histories.keys():
            await self._attempt(self._timelines.drop(uid))
            await self._attempt(self._stores.drop(uid))
            del self._versions[uid]
            self._chunks.pop(uid, None)
            self._checksums.pop(uid, None)
        for uid, history in histories.items():
            version = _version(history)
            if self._versions.get(uid) != version or (with_steps and history.timeline.running_step() is not None):
                if uid not in self._newer:
                    await self._attempt(self._write(history))
                self._versions[uid] = version

    async def _attempt(self, write: Awaitable[None]) -> None:
        """Write to etcd. Faults are logged, and nothing else. Raises NotLeader."""
        try:
            await write
        except NotLeader:
            raise
        except Exception:
            if not self._failed:
                log.exception("the history of a job is not stored")
            self._failed = True  # the next ones may have the same reason

    async def _write(self, history: JobHistory) -> None:
        """Write what has changed in a history. Raises NotLeader, EtcdError."""
        before = self._chunks.get(history.job_uid, {})
        chunks = {
            f"{number * CHUNK:012}": list(events)
            for number, events in groupby(history.events, key=lambda it: it.seq // CHUNK)
        }
        after = {name: (len(events), events[-1].seq) for name, events in chunks.items()}
        records: dict[str, bytes | None] = dict.fromkeys(before.keys() - after.keys())
        records |= {name: _events(events) for name, events in chunks.items() if before.get(name) != after[name]}
        records[STATE] = self._state(history)
        await self._write_timeline(history)  # first, so that the next leader does not repeat a stored event
        await _write_records(self._stores, history.job_uid, records)
        self._chunks[history.job_uid] = after

    async def _write_timeline(self, history: JobHistory) -> None:
        """Write what has changed in the timeline of a history. Raises NotLeader, EtcdError."""
        dumped = timeline_records.dump(history)
        before, after = self._checksums.get(history.job_uid, {}), _checksums(dumped)
        records: dict[str, bytes | None] = dict.fromkeys(filter(str.isdigit, before.keys() - after.keys()))
        records |= {name: data for name, data in dumped.items() if before.get(name) != after[name]}
        if records:
            await _write_records(self._timelines, history.job_uid, records)
        self._checksums[history.job_uid] = after

    def _state(self, history: JobHistory) -> bytes:
        now = self._history.now()
        state = State(
            version=VERSION,
            unix_s=self._history.unix(),
            seq=history.seq,
            spent=list(history.by_state(now).items()),
            current=history.current,
            activity_s=now - history.activity_at,
            broke_s=None if history.broke_at is None else now - history.broke_at,
            ledger=history.corrections,
        )
        return msgspec.json.encode(state)


def _with_by(event: JobEvent) -> JobEvent:
    """Return a stored event with its field `by`. Releases up to 0.12 have named --chaos only in the text."""
    if event.kind is JobEventKind.ROUND_BROKE and not event.by and BY_CHAOS in event.text:
        return msgspec.structs.replace(event, by=CHAOS)
    return event


async def _load(what: str, stores: DurableStores) -> dict[JobUid, dict[str, bytes]]:
    """Return the records of all jobs, or none if they cannot be read in time."""
    try:
        async with aio.timeout(LOAD_S):
            return await stores.load_all()
    except (TimeoutError, EtcdError) as error:
        log.warning("the %s of jobs cannot be read: %s", what, str(error) or "it takes too long")
        return {}


async def _write_records(stores: DurableStores, uid: JobUid, records: Mapping[str, bytes | None]) -> None:
    """Write the records at once if they fit into one request. Raises NotLeader, EtcdError."""
    size = sum(len(data or b"") for data in records.values())
    if size <= stores.bytes_max and len(records) <= stores.records_max:
        await stores.write(uid, records)
    else:
        for name, data in records.items():
            await stores.write(uid, {name: data})


def _version(history: JobHistory) -> object:
    """Return a value that changes whenever a history must be written."""
    tally = None if history.corrections.round is None else history.corrections.round.tally
    minutes = None if tally is None else tally.span_s // TALLY_S
    return history.seq, history.since, minutes, history.last_words, timeline_records.newest(history)


def _checksums(records: Mapping[str, bytes]) -> dict[str, int]:
    return {name: zlib.crc32(data) for name, data in records.items()}


def _events(events: Iterable[Recorded]) -> bytes:
    return msgspec.json.encode([(it.seq, it.unix_s, it.event) for it in events])
