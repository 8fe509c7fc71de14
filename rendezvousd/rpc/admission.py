"""The first look at each call. Clients without permission, and clients that send nothing, leave nothing behind.

A call is refused before its request is read if its caller is unknown, or if too many calls are open. A request that
does not come, or that is no such message, ends the call with a status that says so.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterator, Sized
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import grpc

from rendezvousd.common import aio
from rendezvousd.core.errors import NoRoom
from rendezvousd.core.settings import Limits
from rendezvousd.logging_setup import LineLimit
from rendezvousd.rpc.permissions import CALL, Permissions
from rendezvousd.rpc.refused_nodes import RefusedNodes
from rendezvousd.rpc.shared_port import peer_host, real_peer
from rendezvousd.rpc.status import Context, status_text

log = logging.getLogger(__name__)
log.addFilter(LineLimit())


# A client has this long to send its request (s). It comes with the call, but a busy daemon reads late.
REQUEST_S = 30.0
# The largest share of the calls and jobs that one token may have, if there are several tokens. The others then always
# find room. One job may still be as large as the daemon permits.
TOKEN_SHARE = 0.75
# The share of calls without a token, where tokens are required. Only health checks are allowed then. gRPC itself keeps
# one open for each client that has the addresses of several daemons.
STRANGERS_SHARE = 1 / 8
# Refusals a second that are sent at once. Later ones wait, so that a client that repeats a refused call without a pause
# costs little. A client with a mistake in its settings gets its answer at once.
QUICK_REFUSALS = 50
REFUSAL_DELAY_S = 1.0
DELAYED_MAX = 1000  # refusals that wait; further ones are sent at once, because a waiting call needs memory
UNWELCOME = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)


class Shares:
    """The open calls and the jobs of each token, and the launchers that had no fitting one."""

    def __init__(self, limits: Limits, tokens: Sized = ()) -> None:
        self._limits = limits
        self._tokens = tokens
        self._open = 0
        self._calls: Counter[str] = Counter()  # by token; as few as the file has had
        self._owners: dict[str, str] = {}  # by run id: the token of the node that came first
        self.refused_nodes = RefusedNodes()

    def begin_call(self, token: str) -> None:
        """Count an open call. Raises NoRoom."""
        most, has = self._limits.calls, self._calls[token]
        if self._open >= most:
            raise NoRoom(f"{most} calls are open, which is this daemon's limit (--max-calls); retry later")
        if self._tokens and not token and has >= most * STRANGERS_SHARE:
            raise NoRoom(f"{has} calls without a token are open, {STRANGERS_SHARE:.1%} of --max-calls; retry later")
        if has >= self._share(most):
            raise NoRoom(f"token {token} has {has} open calls, {TOKEN_SHARE:.0%} of --max-calls; retry later")
        self._open += 1
        self._calls[token] += 1

    def end_call(self, token: str) -> None:
        self._open -= 1
        self._calls[token] -= 1

    def begin_job(self, run_id: str, token: str, jobs: Container[str]) -> None:
        """Return if a node with this token may join this job, which may be a new one. `jobs`: the existing ones. Raises
        NoRoom."""
        most = self._share(self._limits.jobs)
        if run_id not in jobs and len(self._owners) >= most:
            self._owners = {known: owner for known, owner in self._owners.items() if known in jobs}
            if len(self._tokens) > 1 and sum(owner == token for owner in self._owners.values()) >= most:
                text = f"token {token} has {most} jobs, {TOKEN_SHARE:.0%} of --max-jobs"
                raise NoRoom(f"{text}; this node retries until one has ended")
        self._owners.setdefault(run_id, token)

    def _share(self, most: int) -> int:
        return max(1, int(most * TOKEN_SHARE)) if len(self._tokens) > 1 else most


class Admission(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    """Looks at all calls before any other part of the daemon does."""

    def __init__(
        self, shares: Shares, permissions: Permissions | None, on_refusal: Callable[[str], None] = lambda _: None
    ) -> None:
        """`on_refusal` is called with the name of the status code of each refused call."""
        self._shares = shares
        self._permissions = permissions
        self._on_refusal = on_refusal
        self._refused = 0  # in this second
        self._second = 0
        self._delayed = 0
        self._guards: dict[str, tuple[Any, Any]] = {}  # by method: its last handler, and the guarded one

    async def intercept_service(
        self, continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]], details: grpc.HandlerCallDetails
    ) -> Any:
        handler = await continuation(details)
        if handler is None:
            return None
        kept = self._guards.get(details.method)
        if kept is None or kept[0] is not handler:
            kept = self._guards[details.method] = handler, self._guarded(handler, details.method)
        return kept[1]

    def _guarded(self, handler: Any, method: str) -> Any:
        """Return a handler that starts before the request has come. gRPC starts only those of streams then."""
        call = handler.unary_unary or handler.unary_stream or handler.stream_stream
        parse = None if handler.request_streaming else handler.request_deserializer

        async def one_reply(requests: Any, context: Context) -> Any:
            with await self._admit(method, context):
                return await call(requests if parse is None else await self._request(parse, context), context)

        async def many_replies(requests: Any, context: Context) -> AsyncIterator[Any]:
            with await self._admit(method, context):
                async for reply in call(requests if parse is None else await self._request(parse, context), context):
                    yield reply

        make = (
            grpc.stream_stream_rpc_method_handler
            if handler.response_streaming
            else grpc.stream_unary_rpc_method_handler
        )
        function = many_replies if inspect.isasyncgenfunction(call) else one_reply
        return make(function, None if parse else handler.request_deserializer, handler.response_serializer)

    async def _admit(self, method: str, context: Context) -> AbstractContextManager[None]:
        """Return the scope in which a call runs, or refuse it."""
        token, refusal = "", None
        if self._permissions is not None:
            token, refusal = await self._permissions.look(method, context)
        if refusal is not None:
            self._record_node(method, *refusal, context)
            await self._refuse(context, *refusal)
        try:
            self._shares.begin_call(token)
        except NoRoom as full:
            await self._refuse(context, grpc.StatusCode.UNAVAILABLE, str(full))
        return self._counted(token, method, context)

    @contextmanager
    def _counted(self, token: str, method: str, context: Context) -> Iterator[None]:
        try:
            yield
        except grpc.aio.AbortError:
            if context.code() in UNWELCOME:  # permissions may depend on the request
                self._record(context.code(), context.details(), context)
                self._record_node(method, context.code(), context.details(), context)
            raise
        finally:
            self._shares.end_call(token)

    async def _request(self, parse: Callable[[bytes], Any], context: Context) -> Any:
        """Return the request of a call."""
        data = grpc.aio.EOF
        try:
            async with aio.timeout(REQUEST_S):
                data = await context.read()
            return parse(data)
        except TimeoutError:
            await self._refuse(context, grpc.StatusCode.DEADLINE_EXCEEDED, f"no request within {REQUEST_S:g} s")
        except Exception as error:  # noqa: BLE001 -- protobuf has a type of its own for each of its implementations
            text = "the call ended without a request" if data is grpc.aio.EOF else f"not a valid request: {error}"
            await self._refuse(context, grpc.StatusCode.INVALID_ARGUMENT, text)

    async def _refuse(self, context: Context, code: grpc.StatusCode, text: str) -> None:
        """End a call with this status: at once, or later if there are many. Always raises."""
        self._record(code, text, context)
        second = int(time.monotonic())
        self._refused = self._refused + 1 if second == self._second else 1
        self._second = second
        if self._refused > QUICK_REFUSALS and self._delayed < DELAYED_MAX:
            self._delayed += 1
            try:
                await asyncio.sleep(REFUSAL_DELAY_S)
            finally:
                self._delayed -= 1
        await context.abort(code, status_text(text))

    def _record_node(self, method: str, code: grpc.StatusCode, text: str, context: Context) -> None:
        if method.endswith("/Join"):
            call = CALL.get()
            self._shares.refused_nodes.add(peer_host(context.peer()), code, text, None if call is None else call.run_id)

    def _record(self, code: grpc.StatusCode, text: str, context: Context) -> None:
        self._on_refusal(code.name)
        log.warning("a call is refused: %s", text, extra={"peer": real_peer(context.peer())})
