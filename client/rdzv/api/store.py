"""`rdzv.Store`: a torch.distributed.Store that the daemon holds, for init_process_group and for a script's own use.

torch.distributed.init_process_group("gloo", store=rdzv.Store(), rank=rank, world_size=world_size)

import rdzv.api.store  # makes torch know rdzv://
torch.distributed.init_process_group("gloo", init_method="rdzv://")

job = rdzv.Store(scope="job")  # outlives the round: where did my data loader stop?
"""

from __future__ import annotations

import itertools
import os
import time
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, ClassVar, TypeVar
from urllib.parse import parse_qs, urlsplit

import grpc
import torch.distributed
from torch.distributed.rendezvous import register_rendezvous_handler

from rdzv.api import worker
from rdzv.net.arbiters import Rendezvous, parse_place
from rdzv.net.store_calls import Declined, NoAnswer, caller
from rendezvousd.v1 import store_pb2 as pb

Reply = TypeVar("Reply")

DEFAULT_TIMEOUT = timedelta(seconds=300)  # torch's default for every store
# Limit for the keys in one call, so that any daemon accepts the message.
BATCH_BYTES = 32 << 10
_SHOWN_MAX = 100  # characters of a key in an error

# missing in some supported versions of torch
_QueueEmptyError = getattr(torch.distributed, "QueueEmptyError", torch.distributed.DistStoreError)


class StoreError(torch.distributed.DistStoreError):  # type: ignore[misc]  # torch is not typed here
    """The daemon refused a call. Trying again does not help."""


class RoundOverError(StoreError):
    """This worker's round is over, and so is its store. The launcher is about to stop this process."""


class StoreLostError(StoreError):
    """The daemon has lost the content of this store. Calls fail, because a counter must not start from 0 again."""


@dataclass(frozen=True, slots=True)
class _Address:
    """One namespace of one daemon."""

    place: Rendezvous
    run_id: str
    job_uid: str
    round_uid: str  # empty: the job's namespace
    generation: str


def _address(
    scope: str,
    endpoint: str | None,
    run_id: str | None,
    job_uid: str | None,
    round_uid: str | None,
    generation: str | None,
) -> _Address:
    """Return the address, with missing values from the environment. Raises NotAWorkerError if they are not set there
    either, and ValueError."""
    if scope not in ("round", "job"):
        raise ValueError(f"scope={scope!r}: expected 'round' or 'job'")

    def found(value: str | None, variable: str, option: str) -> str:
        return worker.required(os.environ, variable, option) if value is None else value

    return _Address(
        place=parse_place(found(endpoint, worker.ENDPOINT, "endpoint")),
        run_id=found(run_id, worker.RUN_ID, "run_id"),
        job_uid=found(job_uid, worker.JOB_UID, "job_uid"),
        round_uid=found(round_uid, worker.ROUND_UID, "round_uid") if scope == "round" else "",
        generation=os.environ.get(worker.STORE_GENERATION, "") if generation is None else generation,
    )


class _OneOfEach(type(torch.distributed.Store)):  # type: ignore[misc]  # torch is not typed here
    """Returns the same object for equal arguments, and keeps it alive.

    C++ keeps its half of a Store as long as a process group lives, but not the Python half that it calls. Without this
    class, `init_process_group(store=rdzv.Store())` would lose the Python half at once.
    """

    _made: ClassVar[dict[object, Any]] = {}

    def __call__(cls, **options: Any) -> Any:
        key = _key(cls, options)
        if key not in cls._made:
            store = super().__call__(**options)
            store.options = options
            cls._made.setdefault(key, store)
        return cls._made[key]

    def follow(cls) -> None:
        """Let all stores use the present round, if they were not given another one."""
        stores = list(cls._made.values())
        cls._made.clear()
        for store in stores:
            store.enter_round()
            cls._made[_key(type(store), store.options)] = store


def _key(kind: type[Any], options: dict[str, Any]) -> object:
    where = _address(options.get("scope", "round"), *map(options.get, _PLACES))
    return kind, where, options.get("prefix", ""), options.get("timeout", DEFAULT_TIMEOUT)


_PLACES = ("endpoint", "run_id", "job_uid", "round_uid", "generation")


class Store(torch.distributed.Store, metaclass=_OneOfEach):  # type: ignore[misc]  # torch is not typed here
    """A namespace of keys at the daemon. All workers of a round share it, or with scope="job" all workers of the job.

    Options: `scope` is "round" or "job". `prefix` is put before each key, with a slash. `timeout` applies to each call.
    All other values come from the environment that rdzvrun gives to workers, or from `endpoint` ("host:port", several
    separated by commas, "etcd://..." or "file://..."), `run_id`, `job_uid`, `round_uid` and `generation`.

    Equal options return the same object, so `set_timeout` applies to every user of it. Use a few fixed prefixes, and
    torch.distributed.PrefixStore for more. The store is thread-safe. A forked child opens its own connections. It
    should not use a store if another thread of its parent was waiting in it during the fork (a limit of gRPC).

    Every call retries until its timeout, also if no daemon answers, and then raises torch.distributed.DistStoreError.
    It raises RoundOverError, StoreLostError, or StoreError if the daemon refuses it. Keys and values are limited, by
    default to 1 KiB and 512 KiB.
    """

    def __init__(
        self,
        *,
        scope: str = "round",
        prefix: str = "",
        timeout: timedelta = DEFAULT_TIMEOUT,
        endpoint: str | None = None,
        run_id: str | None = None,
        job_uid: str | None = None,
        round_uid: str | None = None,
        generation: str | None = None,
    ) -> None:
        super().__init__()
        self.set_timeout(timeout)
        self._places = (scope, endpoint, run_id, job_uid, round_uid, generation)
        self._prefix = f"{prefix}/" if prefix else ""
        self.enter_round()

    def enter_round(self) -> None:
        """Use the present round, if this store was not given another one. See `rdzv.rounds()`."""
        self.address = it = _address(*self._places)
        self._caller = caller(it.place, it.run_id)
        self._scope = pb.Scope(run_id=it.run_id, job_uid=it.job_uid, round_uid=it.round_uid, generation=it.generation)

    def __repr__(self) -> str:
        return f"rdzv.Store({self._name()} at {self._caller})"

    # ---------------------------------------------------------------- values; C++ passes bytes, Python may pass str

    def set(self, key: str, value: str | bytes) -> None:
        self._call("Set", pb.SetRequest(scope=self._scope, key=self._key(key), value=_bytes(value)), pb.SetReply)

    def get(self, key: str) -> bytes:
        """Return the value. Wait until there is one."""
        return self._call("Get", pb.GetRequest(scope=self._scope, key=self._key(key)), pb.GetReply).value

    def add(self, key: str, amount: int) -> int:
        """Add to the value, a decimal number that is 0 if absent, and return the sum. The addition is done once, even
        if the connection breaks."""
        request = pb.AddRequest(scope=self._scope, key=self._key(key), amount=amount, op_id=_op_id())
        return self._call("Add", request, pb.AddReply).sum

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> bytes:
        """Set `desired` if the value is `expected`, or if there is no value and `expected` is empty. Return the value
        after that, or `expected` if there is none."""
        request = pb.CompareSetRequest(
            scope=self._scope, key=self._key(key), expected=_bytes(expected), desired=_bytes(desired)
        )
        return self._call("CompareSet", request, pb.CompareSetReply).value

    def append(self, key: str, value: str | bytes) -> None:
        """Append `value` to the present value, or set it. It is done once, as in `add`."""
        request = pb.AppendRequest(scope=self._scope, key=self._key(key), value=_bytes(value), op_id=_op_id())
        self._call("Append", request, pb.AppendReply)

    def multi_set(self, keys: Sequence[str], values: Sequence[str | bytes]) -> None:
        """Set all keys, or none."""
        named, contents = self._keys(keys), [_bytes(value) for value in values]
        self._call("MultiSet", pb.MultiSetRequest(scope=self._scope, keys=named, values=contents), pb.MultiSetReply)

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        """Return the values. Wait until each key has one."""
        values: list[bytes] = []
        for batch, left in self._batches(keys, self.timeout):
            request = pb.MultiGetRequest(scope=self._scope, keys=batch)
            values.extend(self._call("MultiGet", request, pb.MultiGetReply, left).values)
        return values

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        """Return when all keys exist."""
        for batch, left in self._batches(keys, self.timeout if timeout is None else timeout):
            self._call("Wait", pb.WaitRequest(scope=self._scope, keys=batch), pb.WaitReply, left)

    def check(self, keys: Sequence[str]) -> bool:
        """Return whether all keys exist, without waiting."""
        return all(
            self._call("Check", pb.CheckRequest(scope=self._scope, keys=batch), pb.CheckReply, left).all_present
            for batch, left in self._batches(keys, self.timeout)
        )

    def delete_key(self, key: str) -> bool:
        """Return whether the key existed. After a broken connection this may be False for a key that the call
        deleted."""
        request = pb.DeleteRequest(scope=self._scope, key=self._key(key))
        return self._call("Delete", request, pb.DeleteReply).deleted

    def num_keys(self) -> int:
        """Return the number of keys in the namespace, with any prefix."""
        return self._call("NumKeys", pb.NumKeysRequest(scope=self._scope), pb.NumKeysReply).keys

    def list_keys(self) -> list[str]:
        """Return the keys that have a value, in order. With a prefix, only those that begin with it, without it."""
        request, keys = pb.ListKeysRequest(scope=self._scope, prefix=self._prefix), []
        while page := self._call("ListKeys", request, pb.ListKeysReply).keys:
            keys += [it.key.removeprefix(self._prefix) for it in page if it.HasField("value_bytes")]
            request.after = page[-1].key
        return keys

    # ---------------------------------------------------------------- queues; C++ has no way to call these

    def queue_push(self, key: str, value: str | bytes) -> None:
        request = pb.QueuePushRequest(scope=self._scope, key=self._key(key), value=_bytes(value), op_id=_op_id())
        self._call("QueuePush", request, pb.QueuePushReply)

    def queue_pop(self, key: str, block: bool = True) -> bytes:
        """Remove the queue's first item and return it. If the queue is empty, wait, or raise torch's
        QueueEmptyError."""
        request = pb.QueuePopRequest(scope=self._scope, key=self._key(key), block=block, op_id=_op_id())
        return self._call("QueuePop", request, pb.QueuePopReply).value

    def queue_len(self, key: str) -> int:
        request = pb.QueueLenRequest(scope=self._scope, key=self._key(key))
        return self._call("QueueLen", request, pb.QueueLenReply).length

    # ---------------------------------------------------------------- what C++ looks up under other names

    deleteKey = delete_key  # noqa: N815
    getNumKeys = num_keys  # noqa: N815

    def has_extended_api(self) -> bool:
        """Return True: append, multi_get and multi_set are supported."""
        return True

    def clone(self) -> Store:
        """Return this store: it can be used from several threads at the same time."""
        return self

    # ---------------------------------------------------------------- the calls

    def _call(self, method: str, request: Any, reply: type[Reply], timeout: timedelta | None = None) -> Reply:
        limit: timedelta = self.timeout if timeout is None else timeout
        began = time.monotonic()
        try:
            return self._caller.call(method, request, reply, limit.total_seconds())
        except Declined as why:
            raise _declined(why, self._name()) from None
        except NoAnswer as why:
            waited_s = time.monotonic() - began
            text = self._out_of_time(method, request, why, waited_s)
            raise torch.distributed.DistStoreError(text) from None

    def _out_of_time(self, method: str, request: Any, why: NoAnswer, waited_s: float) -> str:
        where = f"{self._name()} at {self._caller}"
        if why.refusal:
            return f"{why.text}; waited {waited_s:.1f} s in {where}"
        return f"no answer to {method}{_of(request)} for {waited_s:.1f} s from {where}: {why.text}"

    def _name(self) -> str:
        address = self.address
        return f"the store of {'the round of ' if address.round_uid else ''}run {address.run_id!r}"

    def _key(self, key: str) -> str:
        return self._prefix + key

    def _keys(self, keys: Sequence[str]) -> list[str]:
        if isinstance(keys, str):
            raise TypeError(f"keys={keys!r}: expected a list of keys")
        return [self._prefix + key for key in keys]

    def _batches(self, keys: Sequence[str], timeout: timedelta) -> Iterator[tuple[list[str], timedelta]]:
        """Yield the keys in batches that fit one message, each with the time that is left. There is at least one
        batch."""
        deadline = time.monotonic() + timeout.total_seconds()
        batch: list[str] = []
        size = 0
        for key in self._keys(keys):
            size += len(key.encode())
            if batch and size > BATCH_BYTES:
                yield batch, timedelta(seconds=max(0.0, deadline - time.monotonic()))
                batch, size = [], len(key.encode())
            batch.append(key)
        yield batch, timedelta(seconds=max(0.0, deadline - time.monotonic()))


def _declined(why: Declined, name: str) -> Exception:
    """Return the exception for a refusal of the daemon."""
    text = f"{why.text} ({name})"
    if why.refusal == "QueueEmpty":
        error: Exception = _QueueEmptyError(text)
    elif why.code is grpc.StatusCode.ABORTED:
        error = RoundOverError(text)
    elif why.refusal == "StoreLost":
        error = StoreLostError(text)
    else:
        error = StoreError(text)
    return error


def _bytes(value: str | bytes) -> bytes:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    raise TypeError(f"a value of type {type(value).__name__}: expected str or bytes")


def _op_id() -> str:
    return uuid.uuid4().hex


def _of(request: Any) -> str:
    """Return the key or keys of a request, for an error text."""
    key = getattr(request, "key", "") or ", ".join(getattr(request, "keys", ())[:3])
    return f" of {key[:_SHOWN_MAX]!r}" if key else ""


# Number of process groups that this process made with rdzv://. All workers make the same groups in the same order. Each
# group needs its own keys, also after an earlier one was destroyed.
_groups = itertools.count(1)


def _rendezvous(url: str, timeout: timedelta = DEFAULT_TIMEOUT, **_: object) -> Iterator[tuple[Any, int, int]]:
    """Handle rdzv:// for torch: yield a store of the round, the rank and the world size, once."""
    query = parse_qs(urlsplit(url).query)

    def number(name: str) -> int:
        value = query.get(name, ["-1"])[0]  # torch passes -1 for a size or rank that is not given
        return int(worker.required(os.environ, name.upper(), name) if value == "-1" else value)

    store = torch.distributed.PrefixStore(f"init_process_group/{next(_groups)}", Store(timeout=timeout))
    yield store, number("rank"), number("world_size")
    raise RuntimeError("a worker can rendezvous only once; rdzvrun starts new workers for the next round")


def enter_round() -> None:
    """Let all stores of this process, and rdzv://, follow it to its next round. See `rdzv.rounds()`."""
    global _groups
    _groups = itertools.count(1)
    Store.follow()


register_rendezvous_handler("rdzv", _rendezvous)
