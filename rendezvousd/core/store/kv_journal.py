"""The records of a namespace that outlives its daemon.

    k/<key>               a value
    q/<number>/<queue>    an item of a queue; the numbers give the order
    o/<number>            results of calls with an op id, as a list of objects in JSON
    n                     the number of writes so far; absent: 0

They have the version of the job's record (core/persistence/records.py). Unknown names and fields are kept.

A change and the result of its call are written together. So a retry finds both or neither.
"""

from __future__ import annotations

import base64
import json
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

VALUES, ITEMS, OPS = "k/", "q/", "o/"
WRITES = "n"
NUMBER_DIGITS = 16  # hexadecimal; the order of the names is that of the numbers


@dataclass(frozen=True, slots=True)
class Done:
    """The remembered result of a store call with an op id. A retry of the call gets this result, and is not run
    again."""

    what: str
    key: str
    result: int | bytes | None


@dataclass(slots=True)
class _Change:
    """One change: the new content of a record, or None to remove it, and the call with an op id that made it."""

    name: str
    data: bytes | None
    op: tuple[str, str] | None = None  # its id, and its result in JSON


@dataclass(frozen=True, slots=True)
class Batch:
    """Changes that are written together: content by name of the record, None to remove it."""

    records: Mapping[str, bytes | None]
    end: int  # number of the last change in it
    changes: int  # number of changes in it


class Journal:
    """The changes of one namespace that are not written yet, in order."""

    def __init__(self, records: Iterable[str] = ()) -> None:
        """`records` has the names of the records that exist."""
        self.number = 0  # number of changes so far
        self._taken = 0
        self._entries: deque[_Change] = deque()
        self._batch = max((number(name) for name in records if name.startswith(OPS)), default=0)
        self._batch_of: dict[str, int] = {}  # record that has this op id
        self._left: dict[int, int] = {}  # number of remembered op ids by record

    def value(self, key: str, value: bytes | None) -> None:
        """Record a new value of this key. None: it was deleted."""
        self._note(VALUES + key, value)

    def item(self, at: int, queue: str, value: bytes | None) -> None:
        """Record a new item of this queue. None: it was taken."""
        self._note(item_name(at, queue), value)

    def op(self, op_id: str, done: Done) -> None:
        """Attach the op id and the result of a call to the last change, so that both are written together and a retry
        finds them."""
        result = done.result
        fact: dict[str, Any] = {"id": op_id, "what": done.what, "key": done.key}
        if isinstance(result, bytes):
            fact["bytes"] = base64.b64encode(result).decode()
        elif result is not None:
            fact["number"] = result
        self._entries[-1].op = (op_id, json.dumps(fact, separators=(",", ":")))

    def remembered(self, op_id: str, batch: int) -> None:
        """Note that the record of calls with the number `batch` has `op_id`, so that this record is kept while the id
        is needed."""
        self._batch_of[op_id] = batch
        self._left[batch] = self._left.get(batch, 0) + 1

    def forgotten(self, op_id: str) -> None:
        """Note that no retry of `op_id` is expected. The record of calls that has it is deleted once all its ids are
        forgotten."""
        batch = self._batch_of.pop(op_id, None)
        if batch is None:
            return
        self._left[batch] -= 1
        if not self._left[batch]:
            del self._left[batch]
            self._note(_op_name(batch), None)

    def take(self, *, records_max: int, bytes_max: int) -> Batch:
        """Remove the oldest unwritten changes from the journal, and return them as one batch within these limits. It
        has at least one change if there is any."""
        records: dict[str, bytes | None] = {}
        ops: list[tuple[str, str]] = []
        size, taken = 0, self._taken
        while self._entries:
            entry = self._entries[0]
            more = len(entry.name) + len(entry.data or b"") + (len(entry.op[1]) if entry.op else 0)
            if records and (size + more > bytes_max or len(records) + 1 >= records_max):
                break
            self._entries.popleft()
            self._taken += 1
            size += more
            records[entry.name] = entry.data
            if entry.op is not None:
                ops.append(entry.op)
        if ops:
            self._batch += 1
            records[_op_name(self._batch)] = f"[{','.join(text for _, text in ops)}]".encode()
            for op_id, _ in ops:
                self.remembered(op_id, self._batch)
        return Batch(records, self._taken, self._taken - taken)

    def _note(self, name: str, data: bytes | None) -> None:
        self.number += 1
        self._entries.append(_Change(name, data))


def item_name(at: int, queue: str) -> str:
    """Return the name of the record for a queue item."""
    return f"{ITEMS}{at:0{NUMBER_DIGITS}x}/{queue}"


def number(name: str) -> int:
    """Return the sequence number in the name of a record for a queue item (`q/<number>/<queue>`) or for calls
    (`o/<number>`). Raises ValueError."""
    return int(name[2 : 2 + NUMBER_DIGITS], 16)


def queue_of(name: str) -> str:
    """Return the name of the queue from the name of an item's record, `q/<number>/<queue>`."""
    return name[len(ITEMS) + NUMBER_DIGITS + 1 :]


def ops_in(data: bytes) -> list[tuple[str, Done]]:
    """Decode a record of remembered calls into pairs of an op id and its result. Raises ValueError."""
    found = []
    for fact in json.loads(data):
        if not isinstance(fact, dict) or not all(isinstance(fact.get(name), str) for name in ("id", "what", "key")):
            raise ValueError(f"a call is remembered as {str(fact)[:80]}: expected an object with id, what and key")
        result = base64.b64decode(fact["bytes"]) if "bytes" in fact else fact.get("number")
        found.append((fact["id"], Done(fact["what"], fact["key"], result)))
    return found


def _op_name(batch: int) -> str:
    return f"{OPS}{batch:0{NUMBER_DIGITS}x}"
