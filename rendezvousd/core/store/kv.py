"""One namespace of keys, with the operations of a torch.distributed.Store and with limits.

It behaves like torch's TCPStore, even where that is surprising: `compare_set` of an absent key returns the expected
value, and queues are separate from keys, so `num_keys` and `delete` ignore them. It differs where TCPStore overflows or
loses its server: `add` refuses a text, and a sum of more than 64 bits.

No method waits. A caller that waits for a change compares `version`.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections import OrderedDict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from rendezvousd.core.errors import BadRequest, LimitExceeded, WrongKind
from rendezvousd.core.store import kv_journal
from rendezvousd.core.store.kv_journal import ITEMS, OPS, VALUES, Done, Journal

# The range of torch's int64.
NUMBER_MIN, NUMBER_MAX = -(1 << 63), (1 << 63) - 1
_NUMBER = re.compile(rb"\s*[+-]?[0-9]{1,19}\s*")
# Size that each key and queue item counts in addition to its text. This is what Python needs for it, so a million empty
# values are not free.
ITEM_BYTES = 128
# An op id is a random uid as text, with 32 or 36 characters.
OP_ID_BYTES_MAX = 64
# Characters of a key that an error shows. The text travels in HTTP/2 headers, and people read it.
_SHOWN_MAX = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class KvLimits:
    """Limits of one namespace. Sizes are in bytes."""

    # The longest key, in UTF-8. torch's own have some 100 bytes: prefixes of process groups and a rank.
    key_bytes: int = 1024
    # The largest value. It is half a message, so that a value always fits into a message with its key.
    value_bytes: int = 1 << 19
    # A process group sets one key for each rank and a few more.
    keys: int = 65536
    # Keys, values and queue items together, with ITEM_BYTES for each.
    total_bytes: int = 64 << 20
    # What a job's namespace writes to the backend in a second, on average.
    write_rate: int = 1 << 20
    # Items of one queue: one for each worker of the largest job, 10,000 nodes of 8, rounded up.
    queue_items: int = 1 << 17
    # Values that one call returns: the addresses of all workers of this job.
    reply_bytes: int = 16 << 20
    # Calls with an op id that are remembered, of all clients. A retry comes within some seconds or never, and this many
    # are 5 s of the fastest rate that one daemon can serve.
    ops: int = 16384
    # Their results together, because a pop returns a value.
    ops_bytes: int = 8 << 20


DEFAULT_LIMITS = KvLimits()


@dataclass(frozen=True, slots=True)
class _Entry:
    value: bytes
    version: int


class Namespace:
    """Keys with values, and queues by key. Every method that changes something may raise LimitExceeded, and has then
    changed nothing.

    `op_id`: a call with the id of an earlier one does nothing and returns the same result. Empty: each call counts.
    Raises BadRequest if the earlier call was a different one.
    """

    def __init__(self, limits: KvLimits = DEFAULT_LIMITS, records: Mapping[str, bytes] | None = None) -> None:
        """`records` were written by the journal of this namespace (core/store/kv_journal.py). If it is empty, the
        namespace is new. None: the namespace need not outlive the daemon and has no journal. Raises ValueError if the
        records cannot be read."""
        self._limits = limits
        self._entries: dict[str, _Entry] = {}
        self._queues: dict[str, deque[tuple[int, bytes]]] = {}
        self._listed: list[str] | None = None  # all keys in order, from the first listing on
        self._items = 0  # since the beginning
        self._ops: OrderedDict[str, Done] = OrderedDict()
        self._ops_bytes = 0
        self._changes = 0
        self.bytes_held = 0
        self.journal: Journal | None = None
        if records is not None:
            self.journal = Journal(records)
            self._read(records)

    # ---------------------------------------------------------------------------------------------------- reads

    def get(self, key: str) -> bytes | None:
        """Return the value, or None."""
        entry = self._entries.get(key)
        return None if entry is None else entry.value

    def version(self, key: str) -> int:
        """Return a number that changes whenever the key's value changes. 0: the key has no value."""
        entry = self._entries.get(key)
        return 0 if entry is None else entry.version

    def present(self, key: str) -> bool:
        """Return whether the key has a value, or a queue with items."""
        return key in self._entries or key in self._queues

    def num_keys(self) -> int:
        """Return how many keys have a value. Queues do not count."""
        return len(self._entries)

    def list_keys(self, prefix: str, after: str | None, most: int) -> list[str]:
        """Return the first keys with this prefix that have a value or a queue, in order. `after`: only those behind
        this key."""
        if self._listed is None:
            self._listed = sorted(self._entries.keys() | self._queues.keys())
        first = max(bisect_left(self._listed, prefix), 0 if after is None else bisect_right(self._listed, after))
        return [key for key in self._listed[first : first + most] if key.startswith(prefix)]

    def _relist(self, key: str) -> None:
        """Insert `key` into the sorted list of all keys, or remove it, after it was set or deleted. That list exists
        only after the first `list_keys`."""
        if self._listed is not None:
            first, end = bisect_left(self._listed, key), bisect_right(self._listed, key)
            self._listed[first:end] = [key] if self.present(key) else []

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        """Return the values of these keys. Raises KeyError if one is missing, and LimitExceeded."""
        values = [self._entries[key].value for key in keys]
        size = sum(map(len, values))
        if size > self._limits.reply_bytes:
            raise LimitExceeded(
                f"the values of these {len(keys)} keys are {size} bytes, at most {self._limits.reply_bytes} fit into "
                "one answer; ask for fewer at a time"
            )
        return values

    def queue_len(self, key: str) -> int:
        """Return how many items the queue has; 0 if there is no such queue."""
        queue = self._queues.get(key)
        return 0 if queue is None else len(queue)

    # ---------------------------------------------------------------------------------------------------- values

    def set(self, key: str, value: bytes) -> None:
        self._check(key, value)
        self._replace({key: value})

    def multi_set(self, keys: Sequence[str], values: Sequence[bytes]) -> None:
        """Set all keys, or none and raise LimitExceeded. If a key is given twice, its last value holds. Raises
        BadRequest if there are not as many values as keys."""
        if len(keys) != len(values):
            raise BadRequest(f"{len(keys)} keys with {len(values)} values; expected one value for each key")
        for key, value in zip(keys, values, strict=True):
            self._check(key, value)
        self._replace(dict(zip(keys, values, strict=True)))

    def add(self, key: str, amount: int, op_id: str = "") -> int:
        """Add to a decimal number, 0 if absent, and return the sum. Raises WrongKind if the value is not a number."""
        done = self._done(op_id, "add", key)
        if done is not None:
            assert isinstance(done.result, int)
            return done.result
        value = self.get(key)
        total = amount + (0 if value is None else _number(key, value))
        if not NUMBER_MIN <= total <= NUMBER_MAX:
            raise LimitExceeded(f"adding {amount} to {shown(key)} gives {total}, which does not fit in 64 bits")
        self.set(key, str(total).encode())
        self._remember(op_id, Done("add", key, total))
        return total

    def append(self, key: str, value: bytes, op_id: str = "") -> None:
        """Append to the value, or set it if there is none."""
        if self._done(op_id, "append", key) is None:
            self.set(key, (self.get(key) or b"") + value)
            self._remember(op_id, Done("append", key, None))

    def compare_set(self, key: str, expected: bytes, desired: bytes) -> bytes:
        """Set `desired` if the value is `expected`, or if there is none and `expected` is empty. Return the value after
        the call, or `expected` if there is none."""
        value = self.get(key)
        if value != expected and not (value is None and not expected):
            return expected if value is None else value
        self.set(key, desired)
        return desired

    def delete(self, key: str) -> bool:
        """Delete the key's value. Return whether it had one. Queues stay."""
        entry = self._entries.pop(key, None)
        if entry is None:
            return False
        self._relist(key)
        self.bytes_held -= _cost(key, entry.value)
        if self.journal is not None:
            self.journal.value(key, None)
        return True

    # ---------------------------------------------------------------------------------------------------- queues

    def queue_push(self, key: str, value: bytes, op_id: str = "") -> None:
        """Append an item to the queue."""
        if self._done(op_id, "queue_push", key) is not None:
            return
        self._check(key, value)
        length = self.queue_len(key)
        if length >= self._limits.queue_items:
            raise LimitExceeded(f"the queue {shown(key)} has {length} items, and no queue may have more")
        if key not in self._queues:
            self._check_keys(1)
        self._check_bytes(_cost(key, value))
        self._items += 1
        self._queues.setdefault(key, deque()).append((self._items, value))
        self._relist(key)
        self.bytes_held += _cost(key, value)
        if self.journal is not None:
            self.journal.item(self._items, key, value)
        self._remember(op_id, Done("queue_push", key, None))

    def queue_pop(self, key: str, op_id: str = "") -> bytes | None:
        """Remove the queue's first item and return it. None if the queue is empty; this result is never remembered."""
        done = self._done(op_id, "queue_pop", key)
        if done is not None:
            assert isinstance(done.result, bytes)
            return done.result
        queue = self._queues.get(key)
        if queue is None:
            return None
        at, value = queue.popleft()
        if not queue:  # otherwise every name that was ever used would be kept
            del self._queues[key]
            self._relist(key)
        self.bytes_held -= _cost(key, value)
        if self.journal is not None:
            self.journal.item(at, key, None)
        self._remember(op_id, Done("queue_pop", key, value))
        return value

    # ---------------------------------------------------------------------------------------------------- limits

    def _replace(self, values: dict[str, bytes]) -> None:
        before = {key: self._entries.get(key) for key in values}
        self._check_keys(sum(entry is None for entry in before.values()))
        grown = sum(_cost(key, value) for key, value in values.items())
        grown -= sum(_cost(key, entry.value) for key, entry in before.items() if entry is not None)
        self._check_bytes(grown)
        for key, value in values.items():
            self._changes += 1
            self._entries[key] = _Entry(value, self._changes)
            self._relist(key)
            if self.journal is not None:
                self.journal.value(key, value)
        self.bytes_held += grown

    def _check(self, key: str, value: bytes) -> None:
        limits = self._limits
        size = len(key.encode())
        if size > limits.key_bytes:
            raise LimitExceeded(
                f"the key {shown(key)} is {size} bytes long: at most {limits.key_bytes} (--max-store-key-bytes)"
            )
        if len(value) > limits.value_bytes:
            raise LimitExceeded(
                f"the value of {shown(key)} would be {len(value)} bytes: at most {limits.value_bytes} "
                "(--max-store-value-bytes)"
            )

    def _check_keys(self, more: int) -> None:
        count = len(self._entries) + len(self._queues)
        if more and count + more > self._limits.keys:
            raise LimitExceeded(
                f"this store has {count} keys, {more} more are too many: at most {self._limits.keys} (--max-store-keys)"
            )

    def _check_bytes(self, more: int) -> None:
        if more > 0 and self.bytes_held + more > self._limits.total_bytes:
            raise LimitExceeded(
                f"this store holds {self.bytes_held} bytes, {more} more are too many: at most "
                f"{self._limits.total_bytes} (--max-store-bytes)"
            )

    # ---------------------------------------------------------------------------------------------------- retries

    def _done(self, op_id: str, what: str, key: str) -> Done | None:
        if not op_id:
            return None
        if len(op_id) > OP_ID_BYTES_MAX:
            raise BadRequest(f"an op_id of {len(op_id)} characters: at most {OP_ID_BYTES_MAX}")
        done = self._ops.get(op_id)
        if done is not None and (done.what, done.key) != (what, key):
            raise BadRequest(
                f"the op_id of this {what} of {shown(key)} was that of a {done.what} of {shown(done.key)}; each call "
                "needs its own"
            )
        return done

    def _remember(self, op_id: str, done: Done) -> None:
        if not op_id:
            return
        if self.journal is not None:
            self.journal.op(op_id, done)
        self._keep(op_id, done)

    def _keep(self, op_id: str, done: Done) -> None:
        self._ops[op_id] = done
        self._ops_bytes += _bytes_held(done)
        while len(self._ops) > self._limits.ops or self._ops_bytes > self._limits.ops_bytes:
            oldest, forgotten = self._ops.popitem(last=False)
            self._ops_bytes -= _bytes_held(forgotten)
            if self.journal is not None:
                self.journal.forgotten(oldest)

    # ---------------------------------------------------------------------------------------------------- loading

    def _read(self, records: Mapping[str, bytes]) -> None:
        assert self.journal is not None
        for name in sorted(records):
            data = records[name]
            if name.startswith(VALUES):
                key = name[len(VALUES) :]
                self._changes += 1
                self._entries[key] = _Entry(data, self._changes)
                self.bytes_held += _cost(key, data)
            elif name.startswith(ITEMS):
                key, self._items = kv_journal.queue_of(name), kv_journal.number(name)
                self._queues.setdefault(key, deque()).append((self._items, data))
                self.bytes_held += _cost(key, data)
            elif name.startswith(OPS):
                for op_id, done in kv_journal.ops_in(data):
                    self.journal.remembered(op_id, kv_journal.number(name))
                    self._keep(op_id, done)


def shown(key: str) -> str:
    """Return a key as an error shows it: quoted, and cut if it is long."""
    return repr(key) if len(key) <= _SHOWN_MAX else f"{key[:_SHOWN_MAX]!r}..."


def _cost(key: str, value: bytes) -> int:
    return ITEM_BYTES + len(key.encode()) + len(value)


def _bytes_held(done: Done) -> int:
    return ITEM_BYTES + len(done.key) + (len(done.result) if isinstance(done.result, bytes) else 0)


def _number(key: str, value: bytes) -> int:
    if not _NUMBER.fullmatch(value):
        raise WrongKind(f"{shown(key)} cannot be added to: its value, of {len(value)} bytes, is not a decimal number")
    return int(value)
