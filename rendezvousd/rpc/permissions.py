"""Checks the token or the certificate of each call, also while the call is open."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar
from typing import Any, TypeAlias

import grpc

from rendezvousd.common import presence
from rendezvousd.common.addresses import is_ours
from rendezvousd.common.calls import OPERATOR, RENDEZVOUS, STORE
from rendezvousd.common.token_lines import WORKER
from rendezvousd.core.errors import Forbidden
from rendezvousd.rpc.local_clients import is_direct_client
from rendezvousd.rpc.shared_port import peer_host, peer_port
from rendezvousd.rpc.status import Context
from rendezvousd.rpc.tokens import Grant, Tokens

Denial: TypeAlias = tuple[grpc.StatusCode, str]

OPEN = ("grpc.health.v1.Health",)  # probes, and gRPC's own health checks, have no token
READING = ("GetAccounts", "GetJob", "GetStartups", "ListJobs", "WatchJob", "WatchEvents")
NO_TOKEN = "this daemon requires a token: set RENDEZVOUSD_TOKEN_FILE or RENDEZVOUSD_TOKEN"
NOT_LOCAL = "a launcher hosts this daemon without a token: only its own host may see and control the job"
BAD_TOKEN = "the token is not valid on this daemon"


class _OpenCall:
    """A call in progress, and who made it."""

    def __init__(self, tokens: Tokens, roles: frozenset[str], context: Context) -> None:
        self._tokens = tokens
        self._roles = roles
        scheme, _, secret = _header(context, "authorization").partition(" ")
        self._secret = secret if scheme.lower() == "bearer" else ""
        self._certificate: tuple[tuple[str, ...], str] | None = None
        if not self._secret and tokens.names_certificates:
            self._certificate = _certificate(context)
        self._task = asyncio.current_task()
        self.run_id: str | None = None  # None: the call is not about jobs, or it is not known yet; empty: all jobs
        self.refusal: Denial | None = None  # why it was ended

    def check(self) -> Denial | None:
        """Return why the call is not allowed now. None: it is."""
        grant = self._grant()
        if grant is None:
            return grpc.StatusCode.UNAUTHENTICATED, self._unknown()
        if not self._roles & grant.roles:
            text = f"token {grant.token.name} does not have the role for this call: {' or '.join(sorted(self._roles))}"
            return grpc.StatusCode.PERMISSION_DENIED, text
        if self.run_id is not None and not grant.covers(self.run_id):
            what = f"job {self.run_id!r}" if self.run_id else "all jobs"
            return grpc.StatusCode.PERMISSION_DENIED, f"token {grant.token.name} is not for {what}"
        return None

    def covers(self, run_id: str) -> bool:
        grant = self._grant()
        return grant is not None and grant.covers(run_id)

    @property
    def token_name(self) -> str:
        grant = self._grant()
        return "" if grant is None else grant.token.name

    @property
    def may_be_new(self) -> bool:
        """Return whether a change of the token file could admit this caller."""
        return bool(self._secret or self._certificate)

    def _unknown(self) -> str:
        if self._secret:
            return BAD_TOKEN
        if self._certificate is None:
            return NO_TOKEN
        uris, common_name = self._certificate
        return f"no line of the daemon's token file names this certificate: {', '.join([*uris, f'cn={common_name}'])}"

    def _grant(self) -> Grant | None:
        if self._secret:
            return self._tokens.find(self._secret)
        return None if self._certificate is None else self._tokens.find_certificate(*self._certificate)

    def end(self, refusal: Denial) -> None:
        """End the call with this reason."""
        if self.refusal is None and self._task is not None:
            self.refusal = refusal
            self._task.cancel()


# The current call. None: no tokens are required.
CALL: ContextVar[_OpenCall | None] = ContextVar("CALL", default=None)


def check_job(run_id: str) -> None:
    """Return if the caller of the current Join stream may join this job, which only its first message names. Raises
    Forbidden."""
    call = CALL.get()
    if call is not None:
        call.run_id = run_id
        if refusal := call.check():
            raise Forbidden(refusal[1])


def may_see(run_id: str) -> bool:
    """Return whether a reply about all jobs may show this job to the caller."""
    call = CALL.get()
    return call is None or call.covers(run_id)


def token_name() -> str:
    """Return the name of the caller's token. Empty: no tokens are required."""
    call = CALL.get()
    return "" if call is None else call.token_name


def refusal_of_open_call() -> Denial | None:
    """Return why the current call was cancelled, if its token or certificate no longer allows it."""
    call = CALL.get()
    return None if call is None else call.refusal


def needed(method: str) -> frozenset[str]:
    """Return the roles that may call a method, given by its full name. Empty: everyone may."""
    _, service, name = method.split("/")
    if service in OPEN:
        return frozenset()
    if service == RENDEZVOUS and name == "Leave":
        return frozenset({"node", "operator"})
    if service == RENDEZVOUS:
        return frozenset({"node", "reader", "operator"}) if name == "GetDaemon" else frozenset({"node"})
    if service == STORE:
        return frozenset({"node", "operator", WORKER})
    return frozenset({"reader", "operator"}) if name in READING or "reflection" in service else frozenset({"operator"})


class Permissions(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    """Refuses calls without a valid token or certificate, and calls for other jobs than those of the token. A call
    that is open when its token is removed ends at the next look at the file."""

    def __init__(self, tokens: Tokens) -> None:
        self._tokens = tokens
        self._open: set[_OpenCall] = set()

    async def look(self, method: str, context: Context) -> tuple[str, Denial | None]:
        """Return the name of the caller's token, and why it may not call this method. The request is not known yet."""
        roles = needed(method)
        if not roles:
            return "", None
        call = _OpenCall(self._tokens, roles, context)
        if call.may_be_new and call.check():
            await self._tokens.update()
        return call.token_name, call.check()

    async def intercept_service(
        self, continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]], details: grpc.HandlerCallDetails
    ) -> Any:
        handler = await continuation(details)
        if handler is None:  # there is no such method
            return None
        return self._checked(handler, details.method) if needed(details.method) else handler

    async def end_refused_calls(self) -> None:
        """End open calls that the tokens no longer allow, until cancelled."""
        version = self._tokens.version

        def check_calls() -> None:
            nonlocal version
            if version != self._tokens.version:
                version = self._tokens.version
                for call in list(self._open):
                    if refusal := call.check():
                        call.end(refusal)

        await self._tokens.follow(check_calls)

    def _checked(self, handler: Any, method: str) -> Any:
        """Return the handler with a check of who calls."""
        call = handler.unary_unary or handler.unary_stream or handler.stream_stream

        async def one_reply(request: Any, context: Context) -> Any:
            async with self._allowed(method, context, None if handler.request_streaming else request):
                return await call(request, context)

        async def many_replies(request: Any, context: Context) -> AsyncIterator[Any]:
            async with self._allowed(method, context, None if handler.request_streaming else request):
                async for reply in call(request, context):
                    yield reply

        return replaced(handler, many_replies if inspect.isasyncgenfunction(call) else one_reply)

    @contextlib.asynccontextmanager
    async def _allowed(self, method: str, context: Context, request: Any = None) -> AsyncIterator[None]:
        """Refuse the call, or let it run as long as it is allowed."""
        call = _OpenCall(self._tokens, needed(method), context)
        if request is not None:
            call.run_id = _run_id(request)
        if refusal := call.check():
            await context.abort(*refusal)
        CALL.set(call)
        self._open.add(call)
        try:
            yield
        except asyncio.CancelledError:
            if call.refusal is not None:
                await context.abort(*call.refusal)
            raise
        finally:
            self._open.discard(call)


class LocalOperators(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    """Refuses operators of other machines, also behind a relay on this one. For a daemon that a launcher hosts without
    a token."""

    def __init__(self) -> None:
        self._inspecting = asyncio.Lock()  # strangers must not occupy all threads

    async def intercept_service(
        self, continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]], details: grpc.HandlerCallDetails
    ) -> Any:
        handler = await continuation(details)
        if handler is None or not details.method.startswith(f"/{OPERATOR}/"):
            return handler

        async def check(context: Context) -> None:
            if not await self._is_local(context):
                await context.abort(grpc.StatusCode.PERMISSION_DENIED, NOT_LOCAL)

        async def unary(request: Any, context: Context) -> Any:
            await check(context)
            return await handler.unary_unary(request, context)

        async def stream(request: Any, context: Context) -> AsyncIterator[Any]:
            await check(context)
            async for reply in handler.unary_stream(request, context):
                yield reply

        return replaced(handler, stream if handler.response_streaming else unary)

    async def _is_local(self, context: Context) -> bool:
        if not is_ours(peer_host(context.peer())):
            return False
        if presence.is_proof(_header(context, presence.KEY)):
            return True
        async with self._inspecting:
            return await asyncio.to_thread(is_direct_client, peer_port(context.peer()))


def _header(context: Context, name: str) -> str:
    return str(next((value for key, value in context.invocation_metadata() or () if key == name), ""))


def _certificate(context: Context) -> tuple[tuple[str, ...], str]:
    """Return the URIs and the common name of the client's certificate."""
    found = context.auth_context()
    uris, common_names = (
        tuple(name.decode(errors="replace") for name in found.get(key, ())) for key in ("peer_uri", "x509_common_name")
    )
    return uris, next(iter(common_names), "")


def _run_id(request: Any) -> str | None:
    """Return the job that a request is about; empty: all jobs. None: it is not about jobs."""
    fields = request.DESCRIPTOR.fields_by_name
    if "scope" in fields:
        return str(request.scope.run_id)
    if request.DESCRIPTOR.name in ("WatchEventsRequest", "GetAccountsRequest"):
        return str(request.run_id) or None  # the reply is filtered, as that of ListJobs
    if "run_id" in fields or request.DESCRIPTOR.name == "CordonRequest":
        return str(getattr(request, "run_id", ""))
    return None


def replaced(handler: Any, function: Any) -> Any:
    """Return a handler with the types of this one and another function."""
    kinds = {
        (False, False): grpc.unary_unary_rpc_method_handler,
        (False, True): grpc.unary_stream_rpc_method_handler,
        (True, True): grpc.stream_stream_rpc_method_handler,
    }
    make = kinds[bool(handler.request_streaming), bool(handler.response_streaming)]
    return make(function, handler.request_deserializer, handler.response_serializer)
