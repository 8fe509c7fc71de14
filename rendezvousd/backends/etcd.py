"""Jobs in etcd, written by one leader at a time.

    <prefix>/leader                                  the leader (election.py)
    <prefix>/jobs/<run id>/head                      a line of JSON, then the head of the record (core/persistence/)
    <prefix>/jobs/<run id>/parts/<name>@<generation> the parts of the record
    <prefix>/stores/, <prefix>/history/              the content of jobs' stores, and their histories (etcd_store.py)

A write is one transaction if it fits into one. Otherwise the new parts are written first, as another generation beside
the old one, and then the head that names them. Parts that no head names do not count. Every transaction compares the
leader's key, which stops late writes of a former leader, and the head's revision. So a write can be repeated when its
result is unknown: the head has a random word of its writer, which shows that an earlier attempt succeeded.

A record that cannot be read stays unchanged, and no job with its run id is served: see `unreadable`.
"""

from __future__ import annotations

import logging
import secrets
import urllib.parse
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

import msgspec

from rendezvousd.backends import migrations
from rendezvousd.backends.base import LoadedJob
from rendezvousd.backends.etcd_client import EtcdClient, prefix_end
from rendezvousd.backends.etcd_errors import EtcdCompacted
from rendezvousd.core.errors import NotLeader
from rendezvousd.core.job import Job
from rendezvousd.core.persistence import record_reader, record_writer, records
from rendezvousd.etcd_pb import etcd_pb2 as pb

log = logging.getLogger(__name__)

DEFAULT_PREFIX = "/rendezvousd"
FORMAT = (1, 0)  # major and minor version of the head's first line and of the keys, as in core/persistence/records.py
# etcd accepts 128 operations in a transaction by default. This leaves room for the head, and for a lower limit.
OPERATIONS_MAX = 100
# etcd accepts requests of 1.5 MB by default. Two of the longest parts fit, and a head of at most some 20 KB.
BYTES_MAX = 1 << 20
# Keys that are read at a time. Usual parts have 10 KB, so an answer has some megabytes.
PAGE = 256


class LeaderKey(Protocol):
    """The key by which a write proves that this daemon leads (election.Term)."""

    @property
    def key(self) -> bytes: ...

    @property
    def revision(self) -> int: ...


@dataclass(slots=True)
class _Kept:
    """What this daemon knows of a record in etcd."""

    revision: int = 0
    generation: int = 0
    generations: Mapping[str, int] = field(default_factory=dict)  # by name of the part
    parts: Mapping[str, bytes] = field(default_factory=dict)
    record: record_writer.Record | None = None  # None: this daemon has not written it yet
    unknown: records.Unknown | None = None  # of a record that a newer daemon wrote
    line: Mapping[str, Any] = field(default_factory=dict)  # the head's first line, with its unknown fields


class EtcdBackend:
    """The records of all jobs. Each term needs a new object, and `load` must be called first.

    While etcd is unavailable, a call waits and retries with bounded pauses. `client.health` has the reason.
    """

    def __init__(self, client: EtcdClient, leader_key: LeaderKey, prefix: str = DEFAULT_PREFIX) -> None:
        self._client = client
        self._leader_key = leader_key
        self._jobs = f"{prefix.rstrip('/')}/jobs/".encode()
        self._kept: dict[str, _Kept] = {}
        self.unreadable: dict[str, str] = {}  # by run id: why `load` left the record unchanged, and how to repair it

    # ---------------------------------------------------------------------------------------------------- read

    async def load(self, now: float, overlap_s: float = 0.0) -> list[LoadedJob]:
        """Return all jobs, their timers started at `now`, and remove the remains of failed writes. The earlier leader
        may believe for `overlap_s` that it still leads.

        Call it when this daemon leads, because then no other daemon can write. Records that cannot be read stay
        unchanged; see `unreadable`. Raises NotLeader.
        """
        found: list[LoadedJob] = []
        for base, values in (await self._client.persist(self._read_all)).items():
            revision, named = 0, {b"head"}
            if (head := values.get(b"head")) is not None:
                try:
                    stored, parts = self._read(base, head, values, now, overlap_s)
                except records.RecordError as error:
                    self._set_aside(base, error)
                    continue
                found.append(stored)
                revision, named = stored.revision, named | parts
            await self._remove(base, [base + name for name in values if name not in named], revision)
        return found

    def _set_aside(self, base: bytes, error: records.RecordError) -> None:
        run_id = urllib.parse.unquote_to_bytes(base.removeprefix(self._jobs)[:-1]).decode(errors="replace")
        key = (base + b"head").decode(errors="replace")
        text = (
            f"the record of job {run_id!r} at {key} cannot be read: {error}. The job is not served. Run a daemon that "
            f"reads this record, or remove the keys below {base.decode(errors='replace')} and restart the daemon"
        )
        self.unreadable[run_id] = text
        log.error("%s", text, extra={"run_id": run_id})

    async def _read_all(self) -> dict[bytes, dict[bytes, pb.KeyValue]]:
        """Return all keys of one revision, by job and by name within the job. Raises EtcdError."""
        found: dict[bytes, dict[bytes, pb.KeyValue]] = {}
        start, end, revision = self._jobs, prefix_end(self._jobs), 0
        while True:
            try:
                page = await self._client.range(start, end, limit=PAGE, revision=revision)
            except EtcdCompacted:  # many writes happened between two pages
                found, start, revision = {}, self._jobs, 0
                continue
            revision = revision or page.header.revision
            for kv in page.kvs:
                run_id, _, name = kv.key.removeprefix(self._jobs).partition(b"/")
                found.setdefault(self._jobs + run_id + b"/", {})[name] = kv
            if not page.more:
                return found
            start = page.kvs[-1].key + b"\0"

    def _read(
        self, base: bytes, head: pb.KeyValue, values: Mapping[bytes, pb.KeyValue], now: float, overlap_s: float
    ) -> tuple[LoadedJob, set[bytes]]:
        """Return a job, and the names of the parts that it consists of."""
        try:
            line, job_head = _parse(head.value)
            generations: dict[str, int] = line["parts"]
            names = {name: _part_name(name, generation) for name, generation in generations.items()}
            parts = {name: values[within].value for name, within in names.items()}
            readable = parts
            if line["format"] == migrations.FORMAT:
                job_head, readable = migrations.job_record(job_head, parts)
                line["format"] = FORMAT
            job = record_reader.load(job_head, readable, seed=secrets.token_hex(16), now=now, overlap_s=overlap_s)
            if self._base(job.run_id) != base:
                raise records.RecordError(f"it belongs to job {job.run_id!r}")
            kept = _Kept(
                revision=head.mod_revision,
                generation=line["generation"],
                generations=generations,
                parts=parts,
                unknown=records.find_unknown(job_head, readable),
                line=line,
            )
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise records.RecordError(f"it is damaged: {type(error).__name__}: {error}") from error
        self._kept[job.run_id] = kept
        return LoadedJob(job, head.mod_revision), set(names.values())

    # ---------------------------------------------------------------------------------------------------- write

    async def write(self, job: Job, *, expected: int) -> int:
        """See Backend.write. If nothing that is stored has changed, there is no request."""
        kept = self._kept.get(job.run_id, _Kept())
        if kept.revision != expected:
            raise NotLeader(f"the record of job {job.run_id!r} is at revision {kept.revision}, not {expected}")
        record = record_writer.dump(job, kept.record, kept.unknown)
        changed = [name for name, data in record.parts.items() if kept.parts.get(name) != data]
        if not changed and kept.record is not None and _names_and_head(record) == _names_and_head(kept.record):
            kept.record = record
            return expected
        generation = kept.generation + 1
        generations = {name: kept.generations.get(name, generation) for name in record.parts}
        at_once = _fits([record.parts[name] for name in changed])
        if not at_once:  # the old generation is the record until the new head is written
            generations.update(dict.fromkeys(changed, generation))
        base = self._base(job.run_id)
        puts = [to_put(base + _part_name(name, generations[name]), record.parts[name]) for name in changed]
        old = [base + _part_name(name, at) for name, at in kept.generations.items() if generations.get(name) != at]
        if not at_once:
            for batch in _batches(puts):
                await self._guarded(base, batch, expected)
            puts = []
        writer = secrets.token_hex(8)
        version = (FORMAT[0], max(FORMAT[1], kept.line.get("format", FORMAT)[1]))
        line = {**kept.line, "format": version, "writer": writer, "generation": generation, "parts": generations}
        head = msgspec.json.encode(line) + b"\n" + record.head
        room = OPERATIONS_MAX - len(puts) - 1
        operations = [to_put(base + b"head", head), *puts, *map(to_delete, old[:room])]
        revision = await self._replace(base, writer, operations, expected)
        self._kept[job.run_id] = _Kept(revision, generation, generations, record.parts, record, kept.unknown, kept.line)
        await self._remove(base, old[room:], revision)
        return revision

    async def delete(self, run_id: str, *, expected: int) -> None:
        """See Backend.delete. Removes all keys of the job."""
        base = self._base(run_id)
        request = self._request(base, [to_delete(base, prefix_end(base))], expected)

        async def attempt() -> None:
            answer = await self._client.txn(request)
            if not answer.succeeded and (head := self._head_if_leading(answer)) is not None:
                raise _moved(base, head, expected)

        await self._client.persist(attempt)
        self._kept.pop(run_id, None)

    async def _replace(self, base: bytes, writer: str, operations: list[Any], expected: int) -> int:
        """Write a head and the operations that belong to it at once. Return the head's new revision. Raises
        NotLeader."""
        request = self._request(base, operations, expected)

        async def attempt() -> int:
            answer = await self._client.txn(request)
            if answer.succeeded:
                return answer.header.revision
            head = self._head_if_leading(answer)
            if head is not None and _writer(head.value) == writer:
                return head.mod_revision  # an earlier attempt succeeded, but its answer was lost
            raise _moved(base, head, expected)

        return await self._client.persist(attempt)

    async def _remove(self, base: bytes, keys: list[bytes], revision: int) -> None:
        for at in range(0, len(keys), OPERATIONS_MAX):
            await self._guarded(base, [to_delete(key) for key in keys[at : at + OPERATIONS_MAX]], revision)

    async def _guarded(self, base: bytes, operations: list[Any], revision: int) -> None:
        """Run operations that may be repeated, while the head is at this revision. Raises NotLeader."""
        request = self._request(base, operations, revision)

        async def attempt() -> None:
            answer = await self._client.txn(request)
            if not answer.succeeded:
                raise _moved(base, self._head_if_leading(answer), revision)

        await self._client.persist(attempt)

    def _request(self, base: bytes, operations: list[Any], revision: int) -> pb.TxnRequest:
        """Return a transaction that runs these operations if this daemon leads and the head is at this revision (0:
        absent). Otherwise it returns the leader's key and the head."""
        look = [pb.RequestOp(range=pb.RangeRequest(key=key)) for key in (self._leader_key.key, base + b"head")]
        return pb.TxnRequest(
            compare=[leads(self._leader_key), _at(base + b"head", revision)], success=operations, failure=look
        )

    def _head_if_leading(self, answer: pb.TxnResponse) -> pb.KeyValue | None:
        """Return the head that was found instead, or None. Raises NotLeader."""
        leader, head = (response.range.kvs for response in answer.responses)
        if not leader or leader[0].create_revision != self._leader_key.revision:
            raise deposed()
        return head[0] if head else None

    def _base(self, run_id: str) -> bytes:
        """Return the prefix of the job's keys. The run id is escaped, so that the keys of `a` and `a/1` are
        separate."""
        return self._jobs + urllib.parse.quote(run_id, safe="").encode() + b"/"


def leads(leader_key: LeaderKey) -> Any:
    """Return the comparison that is true while this daemon leads."""
    return pb.Compare(
        result=pb.Compare.EQUAL, target=pb.Compare.CREATE, key=leader_key.key, create_revision=leader_key.revision
    )


def deposed() -> NotLeader:
    return NotLeader("this daemon no longer leads, and its late write was refused")


def _moved(base: bytes, head: pb.KeyValue | None, expected: int) -> NotLeader:
    at = 0 if head is None else head.mod_revision
    return NotLeader(f"the record at {base.decode()} is at revision {at}, not {expected}")


def _names_and_head(record: record_writer.Record) -> tuple[bytes, Any]:
    return record.head, record.parts.keys()


def _parse(value: bytes) -> tuple[dict[str, Any], bytes]:
    """Return the line about the record, and the job's head. Raises ValueError, records.RecordError."""
    line, _, head = value.partition(b"\n")
    parsed: dict[str, Any] = msgspec.json.decode(line, type=dict[str, Any])
    if parsed.get("format") != migrations.FORMAT:
        records.check_version("format", parsed.get("format"), FORMAT[0])
    return parsed, head


def _writer(value: bytes) -> Any:
    """Return the writer's word in a head. None if this daemon cannot read the head."""
    try:
        return _parse(value)[0].get("writer")
    except (ValueError, records.RecordError):
        return None


def _fits(parts: list[bytes]) -> bool:
    """Return whether one transaction can write these parts and a head, and remove as many old parts."""
    return len(parts) < OPERATIONS_MAX // 2 and sum(map(len, parts)) <= BYTES_MAX


def _part_name(name: str, generation: int) -> bytes:
    return f"parts/{name}@{generation}".encode()


def _batches(puts: Iterable[Any]) -> list[list[Any]]:
    """Return the puts in batches that each fit into a transaction."""
    batches: list[list[Any]] = [[]]
    size = 0
    for put in puts:
        length = len(put.put.key) + len(put.put.value)
        if size + length > BYTES_MAX or len(batches[-1]) >= OPERATIONS_MAX:
            batches.append([])
            size = 0
        batches[-1].append(put)
        size += length
    return batches


def to_put(key: bytes, value: bytes) -> Any:
    return pb.RequestOp(put=pb.PutRequest(key=key, value=value))


def to_delete(key: bytes, end: bytes = b"") -> Any:
    return pb.RequestOp(delete_range=pb.DeleteRangeRequest(key=key, range_end=end))


def _at(key: bytes, revision: int) -> Any:
    """Return the comparison that is true if the key was last changed at this revision. 0: it is absent."""
    return pb.Compare(result=pb.Compare.EQUAL, target=pb.Compare.MOD, key=key, mod_revision=revision)
