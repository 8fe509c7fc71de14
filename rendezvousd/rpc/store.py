"""The Store service. A namespace begins with its first call, and ends with its round or job.

If the backend outlives the daemon, the namespaces of jobs do too. Those of rounds do not.
"""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol
from weakref import WeakValueDictionary

import grpc

from rendezvousd.backends import migrations
from rendezvousd.backends.base import Stores
from rendezvousd.common import aio
from rendezvousd.common.calls import POSITION_KEY, STORE, serialize
from rendezvousd.common.model import JobUid
from rendezvousd.core.errors import (
    NotLeader,
    NotServed,
    QueueEmpty,
    Refusal,
    RoundOver,
    StillLearning,
    StoreLost,
    WaitTimedOut,
)
from rendezvousd.core.events import StoreFilled, StoreFoundEmpty
from rendezvousd.core.store import store_loss
from rendezvousd.core.store.kv import DEFAULT_LIMITS, KvLimits, Namespace, shown
from rendezvousd.rpc.durable import Durable
from rendezvousd.rpc.status import Context, refusals
from rendezvousd.rpc.store_writes import StoreWrites
from rendezvousd.rpc.waiters import Waiters
from rendezvousd.v1 import store_pb2 as pb

log = logging.getLogger(__name__)


KEYS_PER_PAGE = 1000  # the longest ones fill a megabyte

_ROUND_OVER = RoundOver("the round is over: its store is gone")
_JOB_OVER = RoundOver("the job is over: its store is gone")


class Scopes(Protocol):
    """Knows which jobs and rounds exist."""

    def check(self, run_id: str, job_uid: str, round_uid: str, generation: str) -> None:
        """Return if the job exists and its round, if one is given, runs. Raises NoSuchJob, RoundOver or StoreLost."""

    def check_lead(self) -> None:
        """Return if this daemon may answer. Raises NotLeader."""

    def has_store(self, run_id: str) -> bool:
        """Return whether the job has had keys in its own store, also under an earlier daemon."""

    async def apply(self, run_id: str, event: StoreFilled | StoreFoundEmpty) -> None:
        """See Engine.apply."""


class StoreCounts(NamedTuple):
    """The content of all stores together."""

    namespaces: int
    keys: int
    bytes_held: int
    waiters: int


@dataclass(eq=False, slots=True)
class Space:
    """One namespace and its waiting callers."""

    kv: Namespace
    changed: Waiters = field(default_factory=Waiters)  # for a key to exist or to change
    pushed: Waiters = field(default_factory=Waiters)  # for an item of a queue
    retried: Waiters = field(default_factory=Waiters)  # by op id: for the first attempt of the same pop
    popping: set[str] = field(default_factory=set)  # op ids of pops that wait for an item
    durable: Durable | None = None
    writes: StoreWrites | None = None  # set with `durable`
    was_filled: bool = False  # it has had keys

    def end(self, why: Refusal) -> None:
        if self.durable is not None:
            self.durable.end(why)
        for waiters in (self.changed, self.pushed, self.retried):
            waiters.end(why)

    def waiters(self) -> int:
        return len(self.changed) + len(self.pushed) + len(self.retried)


class StoreService:
    """All namespaces of this daemon. All methods must be called on one event loop."""

    def __init__(self, scopes: Scopes, limits: KvLimits = DEFAULT_LIMITS) -> None:
        self._scopes = scopes
        self._limits = limits
        self._spaces: dict[tuple[str, str], Space] = {}  # by job uid and round uid, which is empty for the job's own
        self._stores: Stores | None = None  # storage that outlives this daemon, while it leads
        # For each job whose namespace is being loaded. A lock exists while a call holds or awaits it.
        self._opening: WeakValueDictionary[JobUid, asyncio.Lock] = WeakValueDictionary()
        self._dropping: set[asyncio.Task[None]] = set()

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the service for a gRPC server. Each call in store.proto has the method of its name here."""
        handlers = {}
        for it in pb.DESCRIPTOR.services_by_name["Store"].methods:
            make = grpc.unary_stream_rpc_method_handler if it.name == "Watch" else grpc.unary_unary_rpc_method_handler
            handlers[it.name] = make(getattr(self, it.name), getattr(pb, it.input_type.name).FromString, serialize)
        return grpc.method_handlers_generic_handler(STORE, handlers)

    # ---------------------------------------------------------------------------------------------------- begin and end

    def open(self, stores: Stores | None) -> None:
        """Keep the namespaces of jobs in `stores` from now on. None: in memory."""
        self._stores = stores

    def round_over(self, round_uid: str) -> None:
        """Drop a round's namespace. Waiting callers receive the reason."""
        self._end((name for name in self._spaces if round_uid and name[1] == round_uid), _ROUND_OVER)

    def job_gone(self, job_uid: str) -> None:
        """Drop all namespaces of a job and of its rounds. Waiting callers receive the reason."""
        own = self._spaces.get((job_uid, ""))
        self._end((name for name in self._spaces if name[0] == job_uid), _JOB_OVER)
        if self._stores is not None:
            dropping = asyncio.create_task(_drop(self._stores, JobUid(job_uid), own))
            self._dropping.add(dropping)
            dropping.add_done_callback(self._dropping.discard)

    def close(self, why: Refusal) -> None:
        """Drop everything and refuse all waiting calls, because this daemon no longer leads. Durable content stays."""
        for space in self._spaces.values():
            if space.durable is not None:
                space.durable.cancel()
        self._end(self._spaces, why)
        for dropping in self._dropping:
            dropping.cancel()
        self._stores = None

    def counts(self) -> StoreCounts:
        spaces = self._spaces.values()
        return StoreCounts(
            namespaces=len(spaces),
            keys=sum(space.kv.num_keys() for space in spaces),
            bytes_held=sum(space.kv.bytes_held for space in spaces),
            waiters=sum(space.waiters() for space in spaces),
        )

    def _end(self, names: Iterable[tuple[str, str]], why: Refusal) -> None:
        for name in list(names):
            self._spaces.pop(name).end(why)

    @asynccontextmanager
    async def _in(self, scope: pb.Scope, context: Context, *, changes: bool = False) -> AsyncIterator[Space]:
        """Yield the namespace of a call. If its job or round does not exist, the call is refused and creates nothing.
        Everything that the call changed or read is durable when this ends."""
        async with refusals(context):
            space = await self._space(scope)
            await self._check_keys(scope, space)
            if space.writes is not None:
                space.writes.check_position(scope.position)
                if changes:
                    space.writes.check_space()
                    space.writes.check_rate()
            since = space.durable.number if space.durable is not None and changes else None
            try:
                yield space
            except Refusal:
                await self._settled(space, since)  # a refusal is an answer too
                raise
            space.was_filled |= changes and not scope.round_uid and space.kv.bytes_held > 0
            await self._settled(space, since)
            # No record has this fact, so a continued job learns it again from a worker's call.
            if space.was_filled and (changes or scope.generation) and not self._scopes.has_store(scope.run_id):
                await self._scopes.apply(scope.run_id, StoreFilled())
            if space.writes is not None and scope.HasField("position"):
                context.set_trailing_metadata(((POSITION_KEY, space.writes.position),))

    async def _check_keys(self, scope: pb.Scope, space: Space) -> None:
        """Raises StoreLost if this is a job's own store, and it lacks the keys that an earlier daemon had."""
        if scope.round_uid or space.was_filled or not self._scopes.has_store(scope.run_id):
            return
        if scope.generation:  # only workers name one, and an operator's look must not end a job
            await self._scopes.apply(scope.run_id, StoreFoundEmpty())
        raise StoreLost(store_loss.LOST)

    async def _space(self, scope: pb.Scope) -> Space:
        self._scopes.check(scope.run_id, scope.job_uid, scope.round_uid, scope.generation)
        name = (scope.job_uid, scope.round_uid)
        if name not in self._spaces:
            if self._stores is not None and not scope.round_uid:
                await self._open(scope, self._stores)
            else:
                self._spaces[name] = Space(Namespace(self._limits))
        return self._spaces[name]

    async def _open(self, scope: pb.Scope, stores: Stores) -> None:
        """Load a job's own namespace."""
        job_uid = JobUid(scope.job_uid)
        async with self._opening.setdefault(job_uid, asyncio.Lock()):
            if (job_uid, "") in self._spaces:
                return
            records = await stores.load(job_uid)
            self._scopes.check(scope.run_id, scope.job_uid, "", scope.generation)  # it may have ended meanwhile
            if stores is not self._stores:
                raise NotLeader("another daemon has taken over")
            try:
                kv = Namespace(self._limits, migrations.store_records(records))
                writes = StoreWrites(stores, scope.run_id, job_uid, records, self._limits)
            except ValueError as error:
                text = f"the store of job {scope.run_id!r} cannot be read, and stays unchanged: {error}"
                log.error("%s", text, extra={"run_id": scope.run_id})  # noqa: TRY400 -- it is no bug
                raise NotServed(text) from error
            assert kv.journal is not None
            space = self._spaces[job_uid, ""] = Space(kv, writes=writes, was_filled=bool(records))
            space.durable = Durable(
                kv.journal,
                writes.write,
                records_max=stores.records_max - 1,
                check_space=writes.check_space,
                bytes_max=stores.bytes_max,
                refused=functools.partial(self._refused, stores, job_uid, space),
            )

    def _refused(self, stores: Stores, job_uid: JobUid, space: Space, is_explained: bool) -> None:
        """End the namespace, so that it is loaded again. If several changes were refused together, the next ones are
        written in smaller batches, because it is unknown which of them was too large."""
        if not is_explained:
            stores.bytes_max = max(1, stores.bytes_max // 2)
        if self._spaces.get((job_uid, "")) is space:
            del self._spaces[job_uid, ""]
            space.end(StillLearning("a change in this job's store was refused, and the store is being loaded again"))

    async def _settled(self, space: Space, since: int | None = None) -> None:
        """Return when everything in this namespace is durable and this daemon may answer. `since`: see
        `Durable.settled`."""
        if space.durable is not None:
            await space.durable.settled(since)
        self._scopes.check_lead()

    # ---------------------------------------------------------------------------------------------------- calls

    async def Set(self, request: pb.SetRequest, context: Context) -> pb.SetReply:
        async with self._in(request.scope, context, changes=True) as space:
            space.kv.set(request.key, request.value)
            space.changed.wake(request.key)
        return pb.SetReply()

    async def Get(self, request: pb.GetRequest, context: Context) -> pb.GetReply:
        async with self._in(request.scope, context) as space:
            value = space.kv.get(request.key)
            if value is None:
                (value,) = await _values(space, (request.key,), request.timeout_ms)
        return pb.GetReply(value=value)

    async def Wait(self, request: pb.WaitRequest, context: Context) -> pb.WaitReply:
        async with self._in(request.scope, context) as space:
            await _all_there(space, request.keys, space.kv.present, request.timeout_ms)
        return pb.WaitReply()

    async def Check(self, request: pb.CheckRequest, context: Context) -> pb.CheckReply:
        async with self._in(request.scope, context) as space:
            all_present = all(map(space.kv.present, request.keys))
        return pb.CheckReply(all_present=all_present)

    async def Add(self, request: pb.AddRequest, context: Context) -> pb.AddReply:
        async with self._in(request.scope, context, changes=True) as space:
            total = space.kv.add(request.key, request.amount, request.op_id)
            space.changed.wake(request.key)
        return pb.AddReply(sum=total)

    async def CompareSet(self, request: pb.CompareSetRequest, context: Context) -> pb.CompareSetReply:
        async with self._in(request.scope, context, changes=True) as space:
            value = space.kv.compare_set(request.key, request.expected, request.desired)
            space.changed.wake(request.key)
        return pb.CompareSetReply(value=value)

    async def Append(self, request: pb.AppendRequest, context: Context) -> pb.AppendReply:
        async with self._in(request.scope, context, changes=True) as space:
            space.kv.append(request.key, request.value, request.op_id)
            space.changed.wake(request.key)
        return pb.AppendReply()

    async def Delete(self, request: pb.DeleteRequest, context: Context) -> pb.DeleteReply:
        async with self._in(request.scope, context, changes=True) as space:
            deleted = space.kv.delete(request.key)
            space.changed.wake(request.key)
        return pb.DeleteReply(deleted=deleted)

    async def NumKeys(self, request: pb.NumKeysRequest, context: Context) -> pb.NumKeysReply:
        async with self._in(request.scope, context) as space:
            keys = space.kv.num_keys()
        return pb.NumKeysReply(keys=keys)

    async def ListKeys(self, request: pb.ListKeysRequest, context: Context) -> pb.ListKeysReply:
        after = request.after if request.HasField("after") else None
        async with self._in(request.scope, context) as space:
            reply = pb.ListKeysReply()
            for key in space.kv.list_keys(request.prefix, after, KEYS_PER_PAGE):
                value = space.kv.get(key)
                size = None if value is None else len(value)
                reply.keys.add(key=key, value_bytes=size, queue_items=space.kv.queue_len(key))
        return reply

    async def MultiGet(self, request: pb.MultiGetRequest, context: Context) -> pb.MultiGetReply:
        async with self._in(request.scope, context) as space:
            values = await _values(space, request.keys, request.timeout_ms)
        return pb.MultiGetReply(values=values)

    async def MultiSet(self, request: pb.MultiSetRequest, context: Context) -> pb.MultiSetReply:
        async with self._in(request.scope, context, changes=True) as space:
            space.kv.multi_set(request.keys, request.values)
            for key in request.keys:
                space.changed.wake(key)
        return pb.MultiSetReply()

    async def QueuePush(self, request: pb.QueuePushRequest, context: Context) -> pb.QueuePushReply:
        async with self._in(request.scope, context, changes=True) as space:
            space.kv.queue_push(request.key, request.value, request.op_id)
            space.changed.wake(request.key)
            space.pushed.wake_first(request.key)
        return pb.QueuePushReply()

    async def QueuePop(self, request: pb.QueuePopRequest, context: Context) -> pb.QueuePopReply:
        async with self._in(request.scope, context, changes=True) as space:
            value = space.kv.queue_pop(request.key, request.op_id)
            if value is None and not request.block:
                raise QueueEmpty(f"the queue {shown(request.key)} is empty")
            if value is None:
                value = await pop_item(space, request.key, request.op_id, request.timeout_ms)
        return pb.QueuePopReply(value=value)

    async def QueueLen(self, request: pb.QueueLenRequest, context: Context) -> pb.QueueLenReply:
        async with self._in(request.scope, context) as space:
            length = space.kv.queue_len(request.key)
        return pb.QueueLenReply(length=length)

    async def Watch(self, request: pb.WatchRequest, context: Context) -> None:
        async with self._in(request.scope, context) as space:
            key = request.key
            sent = 0
            while True:
                version = space.kv.version(key)
                if version == sent:
                    await space.changed.wait(key)
                    continue
                sent, value = version, space.kv.get(key) or b""
                await self._settled(space)
                # A slow reader delays this. Changes in the meantime are skipped, except the last one.
                await context.write(pb.WatchReply(present=version != 0, value=value))


async def _drop(stores: Stores, job_uid: JobUid, own: Space | None) -> None:
    """Remove a job's store, once no write to it is in progress."""
    if own is not None and own.durable is not None:
        await own.durable.idle()
    try:
        await stores.drop(job_uid)
    except NotLeader:
        pass  # the new leader finds that the job is gone
    except Exception:
        log.exception("cannot remove the store of job %s", job_uid)


async def _values(space: Space, keys: Sequence[str], timeout_ms: int) -> list[bytes]:
    """Return the values of all keys, as soon as all exist. Raises WaitTimedOut, and the reason if the namespace
    ends."""
    await _all_there(space, keys, space.kv.version, timeout_ms)
    return space.kv.multi_get(keys)


async def _all_there(space: Space, keys: Sequence[str], there: Callable[[str], object], timeout_ms: int) -> None:
    """Return when all keys exist at the same time. Raises WaitTimedOut, and the reason if the namespace ends."""
    if all(map(there, keys)):
        return
    try:
        async with aio.timeout(timeout_ms / 1000):
            while not all(map(there, keys)):
                # One key after the other, so that a caller waits for one key at a time.
                for key in keys:
                    while not there(key):
                        await space.changed.wait(key)
    except TimeoutError:
        missing = [key for key in keys if not there(key)]
        if missing:  # otherwise they arrived at the last moment
            raise WaitTimedOut(_not_there(missing, len(keys), timeout_ms)) from None


async def pop_item(space: Space, key: str, op_id: str, timeout_ms: int) -> bytes:
    """Return the next item of an empty queue. Raises WaitTimedOut, and the reason if the namespace ends."""
    try:
        async with aio.timeout(timeout_ms / 1000):
            while (value := space.kv.queue_pop(key, op_id)) is None:
                await _next_item(space, key, op_id)
    except TimeoutError:
        raise WaitTimedOut(f"the queue {shown(key)} stayed empty for {timeout_ms} ms") from None
    finally:
        if space.kv.queue_len(key):  # a caller that was notified may have left without its item, so notify the next one
            space.pushed.wake_first(key)
    return value


async def _next_item(space: Space, key: str, op_id: str) -> None:
    """Return when the queue may have an item for this call. Raises the reason if the namespace ends."""
    if op_id in space.popping:
        # This is a retry, and the daemon has not noticed yet that the first caller is gone. The item that the first
        # call takes is remembered, and is the result of both.
        await space.retried.wait(op_id)
        return
    if op_id:
        space.popping.add(op_id)
    try:
        await space.pushed.wait(key)
    finally:
        space.popping.discard(op_id)
        space.retried.wake(op_id)


def _not_there(missing: Sequence[str], asked: int, timeout_ms: int) -> str:
    names = ", ".join(map(shown, missing[:3])) + (", ..." if len(missing) > 3 else "")
    of = f" (of {asked} keys {len(missing)} are missing)" if asked > 1 else ""
    return f"not set within {timeout_ms} ms: {names}{of}"
