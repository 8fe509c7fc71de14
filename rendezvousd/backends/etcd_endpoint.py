"""One member of etcd: its channel, its certificates and its token."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import grpc

from rendezvousd.backends.etcd_errors import EtcdError, EtcdTrouble, classify, stale_token
from rendezvousd.common import aio
from rendezvousd.common.calls import serialize
from rendezvousd.etcd_pb import etcd_pb2 as pb

log = logging.getLogger(__name__)

Answer = TypeVar("Answer")
Metadata = tuple[tuple[str, str], ...]

# A healthy etcd answers in milliseconds. A member that is cut off from the others answers only after 7 s, and another
# member could have answered long before.
CALL_S = 1.5
# Timeout of a status call. A member answers it from memory.
STATUS_S = 1.0

CHANNEL_OPTIONS = (
    ("grpc.keepalive_time_ms", 10_000),  # etcd closes connections that ping more often than every 5 s (too_many_pings)
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.ping_timeout_ms", 3_000),  # timeout of a ping in newer grpcio, by default a minute
    ("grpc.keepalive_permit_without_calls", 0),
    ("grpc.http2.max_pings_without_data", 0),  # otherwise a quiet watch is pinged only twice
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.enable_retries", 0),  # callers decide about retries
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", -1),  # etcd has its own limits, and the default of 4 MB is below them
    ("grpc.max_send_message_length", -1),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Secrets:
    """Secrets that may change while the daemon runs. Certificates and key are PEM."""

    ca: bytes | None = None  # None with TLS: the certificates of the system
    cert: bytes | None = None
    key: bytes | None = None
    password: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """How to connect to etcd. Endpoints are host:port.

    `secrets` is called in a thread, and more than once. It raises OSError or ValueError if the secrets cannot be read.
    """

    endpoints: tuple[str, ...]
    tls: bool = False
    user: str = ""
    secrets: Callable[[], Secrets] = Secrets


@dataclass(frozen=True, slots=True)
class Method(Generic[Answer]):
    path: str
    answer: type[Answer]


_HAS_LEADER = ("hasleader", "true")
_SOME_MEMBER = 1  # in place of the id of a leader that is not named
_AUTHENTICATE = Method("/etcdserverpb.Auth/Authenticate", pb.AuthenticateResponse)
_STATUS = Method("/etcdserverpb.Maintenance/Status", pb.StatusResponse)


class Endpoint:
    """One member. It has its own channel, because one channel for all members breaks the check of host names.

    A channel keeps the certificates that it was created with. So after a failure the files are read again, and the
    channel is replaced if they have changed. A rotation of certificates costs one failed call for each endpoint.
    """

    def __init__(self, access: Access, target: str, secrets: Secrets) -> None:
        self.target = target
        self.token = ""
        self._access = access
        self._secrets = secrets
        self._authenticating = asyncio.Lock()
        self._channel = self._connect()
        self._suspect = False  # the last call failed, perhaps because the certificates have changed
        self._unreadable = ""  # why the last attempt to read the files failed
        self._closed = False
        self._closing: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        """Close all connections. Calls in progress fail."""
        self._closed = True
        await self._channel.close()
        await asyncio.gather(*self._closing)

    async def unary(self, method: Method[Answer], request: Any, timeout_s: float) -> Answer:
        """Raises grpc.aio.AioRpcError."""
        for again in (False, True):
            metadata = await self.metadata()
            try:
                return await self._unary(method, request, timeout_s, metadata)
            except grpc.aio.AioRpcError as error:
                if again or not self.renounce(metadata, error.code(), error.details() or ""):
                    raise
        raise AssertionError("unreachable")

    def stream(self, method: Method[Any], metadata: Metadata, timeout_s: float | None) -> Any:
        """Start a call with messages in both directions. Raises grpc.aio.AioRpcError."""
        with _only_rpc_errors():
            stream = self._channel.stream_stream(method.path, serialize, method.answer.FromString)
            return stream(timeout=timeout_s, metadata=metadata)

    async def status(self) -> pb.StatusResponse | EtcdError:
        """Return the status that the member reports.

        Newer versions require a token for it, and a cluster without a quorum issues none. But a member checks
        `hasleader` before the token, so its refusal still shows whether it has a leader.
        """
        await self._refresh()
        found = await self._status(None)
        if not _is_denied(found):
            return found
        found = await self._status((_HAS_LEADER, ("token", self.token)) if self.token else (_HAS_LEADER,))
        if isinstance(found, EtcdError) and found.trouble is EtcdTrouble.CHANGING_LEADER:
            return pb.StatusResponse(leader=0)
        return pb.StatusResponse(leader=_SOME_MEMBER) if _is_denied(found) else found

    async def _status(self, metadata: Metadata | None) -> pb.StatusResponse | EtcdError:
        try:
            return await self._unary(_STATUS, pb.StatusRequest(), STATUS_S, metadata)
        except grpc.aio.AioRpcError as error:
            return classify(error.code(), error.details() or "")

    def suspect(self) -> None:
        """Read the certificates again before the next call, because this one failed."""
        self._suspect = self._access.tls

    async def metadata(self) -> Metadata:
        """Return the metadata of every call: a token, and `hasleader`, which makes a member without a leader fail at
        once.

        Raises grpc.aio.AioRpcError.
        """
        await self._refresh()
        required = (_HAS_LEADER,)
        if not self._access.user:
            return required
        async with self._authenticating:
            if not self.token:
                self.token = await self._authenticate()
        return (*required, ("token", self.token)) if self.token else required

    def renounce(self, metadata: Metadata, code: grpc.StatusCode, details: str) -> bool:
        """Drop the token if it made a call fail. Return whether to retry with a new one."""
        if not self._access.user or not stale_token(code, details):
            return False
        if dict(metadata).get("token", "") == self.token:  # otherwise another call has renewed it already
            self.token = ""
        return True

    # ------------------------------------------------------------------------------------------------------------

    async def _unary(self, method: Method[Answer], request: Any, timeout_s: float, metadata: Metadata | None) -> Answer:
        with _only_rpc_errors():
            call = self._channel.unary_unary(method.path, serialize, method.answer.FromString)  # type: ignore[attr-defined]
            answer: Answer = await call(request, timeout=timeout_s, metadata=metadata)
        return answer

    async def _authenticate(self) -> str:
        await self._read_secrets()
        request = pb.AuthenticateRequest(name=self._access.user, password=self._secrets.password)
        try:
            answer: pb.AuthenticateResponse = await self._unary(_AUTHENTICATE, request, CALL_S, None)
        except grpc.aio.AioRpcError as error:
            if "authentication is not enabled" in (error.details() or ""):
                return ""  # then no call needs a token
            raise
        return answer.token

    async def _refresh(self) -> None:
        if self._suspect and not self._closed:
            self._suspect = False
            await self._read_secrets()

    async def _read_secrets(self) -> None:
        """Read the files again. A file that is missing now may exist at the next attempt."""
        try:
            found = await asyncio.to_thread(self._access.secrets)
        except (OSError, ValueError) as error:
            if str(error) != self._unreadable:
                log.warning(
                    "cannot read the files for etcd again; the daemon continues with the previous ones: %s", error
                )
            self._unreadable = str(error)
            return
        self._unreadable = ""
        had, self._secrets = self._secrets, found
        if self._closed or not self._access.tls or (had.ca, had.cert, had.key) == (found.ca, found.cert, found.key):
            return
        log.info("the certificates for etcd have changed; reconnects", extra={"endpoint": self.target})
        closing = asyncio.create_task(self._channel.close())
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)
        self._channel = self._connect()

    def _connect(self) -> grpc.aio.Channel:
        if not self._access.tls:
            return grpc.aio.insecure_channel(self.target, options=CHANNEL_OPTIONS)
        secrets = self._secrets
        credentials = grpc.ssl_channel_credentials(secrets.ca, secrets.key, secrets.cert)
        return grpc.aio.secure_channel(self.target, credentials, options=CHANNEL_OPTIONS)


def _is_denied(status: pb.StatusResponse | EtcdError) -> bool:
    return isinstance(status, EtcdError) and status.trouble in (EtcdTrouble.PASSWORD, EtcdTrouble.DENIED)


# ------------------------------------------------------------------------------------------------------------ streams


async def write(call: Any, message: Any) -> None:
    """Send a message. Raises AioRpcError, also if grpc.aio reports an ended call in another way."""
    with _only_rpc_errors():
        try:
            await call.write(message)
        except asyncio.InvalidStateError:
            raise rpc_error(await call.code(), await call.details()) from None


async def read(call: Any) -> Any:
    """Return the next message. Raises AioRpcError, also if the call was cancelled or ended normally."""
    with _only_rpc_errors(grpc.StatusCode.DEADLINE_EXCEEDED, "not answered"):  # by the timer of the caller
        message = await call.read()
    if message is grpc.aio.EOF:
        raise rpc_error(grpc.StatusCode.UNAVAILABLE, "the stream was ended")
    return message


@contextlib.contextmanager
def _only_rpc_errors(
    code: grpc.StatusCode = grpc.StatusCode.CANCELLED, details: str = "the connection was closed"
) -> Iterator[None]:
    """Convert exceptions that grpc.aio raises when a call or channel is closed, in a task that was not cancelled."""
    try:
        yield
    except asyncio.CancelledError:
        if aio.is_cancelling():
            raise
        raise rpc_error(code, details) from None
    except grpc.aio.UsageError as error:
        raise rpc_error(grpc.StatusCode.CANCELLED, str(error)) from None


def rpc_error(code: grpc.StatusCode, details: str) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details=details)
