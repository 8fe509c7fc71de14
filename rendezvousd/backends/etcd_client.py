"""A small client for etcd's v3 API over grpc.aio.

It tries each call once, at one endpoint. The result is an answer, a refusal, or unknown (etcd_errors.py). If the
endpoint failed, the next call goes to the next one. Callers decide whether to retry, because only they know the effect
of a second attempt; `persist` does the waiting. A watch resumes by itself and loses no event.

No package for Python combines asyncio, TLS, failover between members, and watches without loss.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from typing import Any, TypeVar

import grpc

from rendezvousd.backends.etcd_endpoint import CALL_S, Access, Answer, Endpoint, Metadata, Method, Secrets, read, write
from rendezvousd.backends.etcd_errors import (
    EtcdClosed,
    EtcdCompacted,
    EtcdError,
    EtcdRefused,
    EtcdTrouble,
    EtcdUnknown,
    classify,
    compacted,
)
from rendezvousd.backends.etcd_health import EtcdHealth
from rendezvousd.common.backoff import doubling
from rendezvousd.etcd_pb import etcd_pb2 as pb

__all__ = ["Access", "EtcdClient", "Secrets", "pauses_s", "prefix_end"]

log = logging.getLogger(__name__)

T = TypeVar("T")

# Pauses between attempts. The first is short because the next endpoint may work. The last is the delay until a repaired
# etcd is noticed.
PAUSE_MIN_S, PAUSE_MAX_S = 0.02, 1.0

_RANGE = Method("/etcdserverpb.KV/Range", pb.RangeResponse)
_TXN = Method("/etcdserverpb.KV/Txn", pb.TxnResponse)
_GRANT = Method("/etcdserverpb.Lease/LeaseGrant", pb.LeaseGrantResponse)
_REVOKE = Method("/etcdserverpb.Lease/LeaseRevoke", pb.LeaseRevokeResponse)
_TIME_TO_LIVE = Method("/etcdserverpb.Lease/LeaseTimeToLive", pb.LeaseTimeToLiveResponse)
_KEEP_ALIVE = Method("/etcdserverpb.Lease/LeaseKeepAlive", pb.LeaseKeepAliveResponse)
_WATCH = Method("/etcdserverpb.Watch/Watch", pb.WatchResponse)


class EtcdClient:
    """Create and close it on one event loop. All methods may be called from any task of this loop."""

    def __init__(self, access: Access, on_call: Callable[[str, str, float], None] = lambda *_: None) -> None:
        """`on_call` is called with the method, the name of the status code and the seconds of each unary call."""
        assert access.endpoints
        secrets = access.secrets()
        self._endpoints = [Endpoint(access, target, secrets) for target in access.endpoints]
        self._at = 0
        self._closed = False
        self._on_call = on_call
        self.revision = 0  # the newest that a read or a transaction has returned
        self.health = EtcdHealth(self._statuses)

    async def close(self) -> None:
        """Close all connections. Calls and watches in progress, and later ones, end with EtcdClosed."""
        self._closed = True
        await self.health.close()
        for endpoint in self._endpoints:
            await endpoint.close()

    # ------------------------------------------------------------------------------------------------------ keys

    async def range(
        self, key: bytes, end: bytes = b"", *, limit: int = 0, revision: int = 0, timeout_s: float = CALL_S
    ) -> pb.RangeResponse:
        """Return the key, or the keys up to `end`. The read is linearizable. Raises EtcdError, EtcdCompacted."""
        return await self._call(
            _RANGE, pb.RangeRequest(key=key, range_end=end, limit=limit, revision=revision), timeout_s
        )

    async def txn(self, request: pb.TxnRequest) -> pb.TxnResponse:
        """Run a transaction. Raises EtcdUnknown, EtcdRefused."""
        return await self._call(_TXN, request)

    # ---------------------------------------------------------------------------------------------------- leases

    async def grant(self, ttl_s: int) -> tuple[int, int]:
        """Return a new lease and its time to live in seconds, which may be longer than requested. Raises EtcdError."""
        answer = await self._call(_GRANT, pb.LeaseGrantRequest(ttl=ttl_s))
        return answer.id, answer.ttl

    async def revoke(self, lease: int) -> None:
        """End a lease, and remove its keys. Raises EtcdError."""
        with contextlib.suppress(EtcdRefused):  # it has expired
            await self._call(_REVOKE, pb.LeaseRevokeRequest(id=lease))

    async def lease_age_s(self, lease: int) -> float:
        """Return the seconds since a lease was granted or renewed, rounded up. A new leader of etcd renews all leases.
        Raises EtcdError."""
        answer = await self._call(_TIME_TO_LIVE, pb.LeaseTimeToLiveRequest(id=lease))
        return answer.granted_ttl - answer.ttl if answer.ttl >= 0 else math.inf

    async def keep_alive(self, lease: int, timeout_s: float = CALL_S) -> int:
        """Renew the lease and return its time to live in seconds. 0: it has expired. Raises EtcdError."""
        endpoint = self._endpoints[self._at]
        try:
            for again in (False, True):
                metadata = await endpoint.metadata()
                call = endpoint.stream(_KEEP_ALIVE, metadata, timeout_s)
                try:
                    await write(call, pb.LeaseKeepAliveRequest(id=lease))
                    answer: pb.LeaseKeepAliveResponse = await read(call)
                except grpc.aio.AioRpcError as error:
                    if again or not endpoint.renounce(metadata, error.code(), error.details() or ""):
                        raise
                else:
                    return max(0, answer.ttl)
                finally:
                    call.cancel()
        except grpc.aio.AioRpcError as error:
            raise self._failed(endpoint, _KEEP_ALIVE, error) from error
        raise AssertionError("unreachable")

    # --------------------------------------------------------------------------------------------------- watches

    async def watch(self, key: bytes, end: bytes = b"", *, after: int) -> AsyncGenerator[list[pb.Event], None]:
        """Yield all changes after revision `after` in order, each once, even if connections break.

        Raises EtcdCompacted if missed changes are no longer available, EtcdRefused if the keys may not be read, and
        EtcdClosed.
        """
        pauses = pauses_s()
        denied = False
        while True:
            endpoint = self._endpoints[self._at]
            metadata: Metadata = ()
            try:
                metadata = await endpoint.metadata()
                async with contextlib.aclosing(self._watch_once(endpoint, metadata, key, end, after + 1)) as responses:
                    async for events in responses:
                        # Only events count, because the revision in the header may be ahead of them.
                        after = max([after, *(event.kv.mod_revision for event in events)])
                        pauses, denied = pauses_s(), False
                        if events:
                            yield events
            except grpc.aio.AioRpcError as error:
                endpoint.renounce(metadata, error.code(), error.details() or "")
                failure = self._failed(endpoint, _WATCH, error)
                if isinstance(failure, EtcdClosed):
                    raise failure from None
            except EtcdRefused as refusal:  # etcd refuses on the stream, where an expired token looks the same
                if denied or not endpoint.token:
                    raise self.health.failed(endpoint.target, _WATCH.path, refusal) from None
                denied, endpoint.token = True, ""
            await asyncio.sleep(next(pauses))

    async def _watch_once(
        self, endpoint: Endpoint, metadata: Any, key: bytes, end: bytes, start: int
    ) -> AsyncGenerator[list[pb.Event], None]:
        """Yield the events of each response. The response to the creation has none. Raises AioRpcError, EtcdCompacted,
        EtcdRefused."""
        call = endpoint.stream(_WATCH, metadata, None)
        request = pb.WatchCreateRequest(key=key, range_end=end, start_revision=start, fragment=True)
        # A timeout on reads would end the stream. So only the creation has a timeout.
        unanswered = asyncio.get_running_loop().call_later(CALL_S, call.cancel)
        try:
            await write(call, pb.WatchRequest(create=request))
            events: list[pb.Event] = []
            while True:
                response: pb.WatchResponse = await read(call)
                unanswered.cancel()
                if response.compact_revision:
                    raise EtcdCompacted(response.compact_revision)
                if response.canceled:
                    raise EtcdRefused(EtcdTrouble.DENIED, response.cancel_reason or "the watch was cancelled")
                events.extend(response.events)
                if not response.fragment:
                    yield events
                    events = []
        finally:
            unanswered.cancel()
            call.cancel()

    # ----------------------------------------------------------------------------------------------- retries

    async def persist(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `attempt`. Retry while etcd is in trouble.

        It must be safe to repeat `attempt` after EtcdUnknown. Raises EtcdRefused if no retry can help, and any other
        exception of `attempt`.
        """
        for pause_s in pauses_s():
            try:
                return await attempt()
            except EtcdError as error:
                if not error.passing:
                    raise
            await asyncio.sleep(pause_s)
        raise AssertionError("unreachable")

    # -------------------------------------------------------------------------------------------------- calls

    async def _call(self, method: Method[Answer], request: Any, timeout_s: float = CALL_S) -> Answer:
        endpoint = self._endpoints[self._at]
        loop = asyncio.get_running_loop()
        sent_at, code, known = loop.time(), grpc.StatusCode.CANCELLED, self.revision
        try:
            answer = await endpoint.unary(method, request, timeout_s)
            code = grpc.StatusCode.OK
        except grpc.aio.AioRpcError as error:
            code = error.code()
            if compacted(error.details() or ""):
                raise EtcdCompacted(getattr(request, "revision", 0) + 1) from error
            raise self._failed(endpoint, method, error) from error
        finally:
            self._on_call(method.path, code.name, loop.time() - sent_at)
        self.health.worked(method.path, loop.time() - sent_at)
        if isinstance(answer, pb.RangeResponse | pb.TxnResponse):
            self._note_revision(answer.header.revision, known)
        return answer

    def _note_revision(self, revision: int, known: int) -> None:
        """`known`: the revision when the call was sent. A linearizable call never returns an older one."""
        if revision < known <= self.revision:
            text = "etcd went back from revision %d to %d, as after a restore: stores and cordons are out of date"
            log.error(text, known, revision)
            self.revision = revision
        self.revision = max(self.revision, revision)

    def _failed(self, endpoint: Endpoint, method: Method[Any], error: grpc.aio.AioRpcError) -> EtcdError:
        """Return the error for a failed call. If the member may be the problem, the next call goes to another one."""
        if self._closed:
            return EtcdClosed()
        failure = classify(error.code(), error.details() or "")
        member = isinstance(failure, EtcdUnknown) or failure.trouble in (
            EtcdTrouble.CHANGING_LEADER,
            EtcdTrouble.LEARNER,
        )
        if member:
            endpoint.suspect()
        if member and self._endpoints[self._at] is endpoint:
            self._at = (self._at + 1) % len(self._endpoints)
        return self.health.failed(endpoint.target, method.path, failure)

    async def _statuses(self) -> dict[str, pb.StatusResponse | EtcdError]:
        """Return the status of each member, by endpoint."""
        answers = await asyncio.gather(*(endpoint.status() for endpoint in self._endpoints))
        return {endpoint.target: answer for endpoint, answer in zip(self._endpoints, answers, strict=True)}


def pauses_s() -> Iterator[float]:
    """Return the pause before each new attempt, without end: doubled, bounded and random."""
    return (pause_s * random.uniform(0.5, 1.0) for pause_s in doubling(PAUSE_MIN_S, PAUSE_MAX_S))


def prefix_end(prefix: bytes) -> bytes:
    """Return the end of the range of all keys with this prefix."""
    for length in range(len(prefix), 0, -1):
        if prefix[length - 1] < 0xFF:
            return prefix[: length - 1] + bytes([prefix[length - 1] + 1])
    return b"\0"
