"""Calls of the daemon's Store service, from any thread and from forked children. They are retried at each endpoint in
turn until a daemon answers or the time is over."""

from __future__ import annotations

import functools
import math
import os
import random
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import grpc

from rdzv.net import channels, credentials
from rdzv.net.arbiters import Rendezvous, format_place
from rdzv.net.endpoints import Endpoint
from rdzv.net.resolver import LOOK_S, Resolver
from rendezvousd.common.backoff import doubling
from rendezvousd.common.calls import POSITION_KEY, REFUSAL_KEY, STORE, serialize, trailing, whole_text

Reply = TypeVar("Reply")

# A daemon counts as away if it does not answer a non-waiting call within this time.
ATTEMPT_S = 10.0
# With less time a call would fail on a busy machine, although the daemon has the answer.
ATTEMPT_MIN_S = 1.0
# From the end of a wait in the daemon to the arrival of its reply.
NEWS_S = 5.0
# The longest wait in one call; then the call is repeated. The field has 32 bits of milliseconds.
WAIT_MAX_S = 3600.0
RETRY_MIN_S = 0.1
RETRY_MAX_S = 1.0
# The time within which a worker has a new token after its old one was removed.
NEW_TOKEN_S = 15.0
ERROR_TEXT_MAX = 1000  # characters of an error text; gRPC's texts contain whole addresses and paths

# The daemon checks its own limits and reports them.
_UNLIMITED: channels.Options = (("grpc.max_send_message_length", -1), ("grpc.max_receive_message_length", -1))

# The daemon is away or does not lead. Proxies report INTERNAL for a broken connection.
_AWAY = frozenset({grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED, grpc.StatusCode.INTERNAL})


class NoAnswer(Exception):
    """The time is over. `refusal` is the daemon's type of refusal, empty if no daemon answered. `text` is for users."""

    def __init__(self, refusal: str, text: str) -> None:
        super().__init__(text)
        self.refusal, self.text = refusal, text


class Declined(Exception):
    """The daemon refused the call. Trying again does not help."""

    def __init__(self, code: grpc.StatusCode, refusal: str, text: str) -> None:
        super().__init__(text)
        self.code, self.refusal, self.text = code, refusal, text


class Caller:
    """Calls the leading daemon of several."""

    def __init__(self, place: Rendezvous, run_id: str = "") -> None:
        """`run_id`: the job whose leader an arbiter names."""
        self._place = place
        self._resolver = None if isinstance(place, tuple) else Resolver(place, run_id)
        self._endpoints = list(place) if isinstance(place, tuple) else []  # with an arbiter: all leaders so far
        self._at = 0  # index of the endpoint that answered last; a race between threads only costs an attempt
        self._is_stale = self._resolver is not None  # the arbiter must be read before the next attempt
        self._positions: dict[str, str] = {}  # by job uid
        self._connections = _Connections(self._endpoints)

    def __str__(self) -> str:
        return format_place(self._place, ", ")

    def call(self, method: str, request: Any, reply: type[Reply], timeout_s: float) -> Reply:
        """Return the daemon's reply. Raises Declined and NoAnswer.

        If the request has a `timeout_ms`, it is set to the remaining part of `timeout_s`, and the daemon waits for that
        time.
        """
        waits = "timeout_ms" in request.DESCRIPTOR.fields_by_name
        deadline = time.monotonic() + timeout_s
        tries, new_token_by = 0, 0.0
        pauses = doubling(RETRY_MIN_S, RETRY_MAX_S)
        no_room: dict[int, str] = {}  # by endpoint; the leader's reason matters more than the reply of a standby
        while True:
            left_s = max(0.0, deadline - time.monotonic())
            if waits:
                wait_s = min(left_s, WAIT_MAX_S)
                request.timeout_ms = math.ceil(wait_s * 1000)
                attempt_s = wait_s + NEWS_S
            else:
                attempt_s = min(max(left_s, ATTEMPT_MIN_S), ATTEMPT_S)
            at = self._at
            try:
                at = self._leader(attempt_s)
                answer = self._try(at, method, request, reply, attempt_s)
            except grpc.RpcError as error:
                denied = error.code() is grpc.StatusCode.UNAUTHENTICATED and credentials.may_be_replaced()
                new_token_by = (new_token_by or time.monotonic() + NEW_TOKEN_S) if denied else 0.0
                refusal, text = ("", _text(error)) if time.monotonic() < new_token_by else _read(error)
                no_room[at] = text if trailing(error, REFUSAL_KEY) == "NoRoom" else ""
                is_unreached = error.code() is grpc.StatusCode.UNAVAILABLE and not trailing(error, REFUSAL_KEY)
                if is_unreached and credentials.is_given() and credentials.finds_encryption(self._endpoints[at]):
                    self._connections.renew(at)
                    continue
            except OSError as error:  # a file is just being replaced, or the leader or its certificate is not found
                refusal, text = "", str(error)
            else:
                return answer
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                raise NoAnswer(refusal, max(no_room.values(), default="") or text)
            if not refusal:
                self._connections.renew(at)
                tries += 1
                if self._move_on(at, tries):
                    time.sleep(min(next(pauses) * random.uniform(0.5, 1), left_s))

    def _leader(self, within_s: float) -> int:
        """Return the index of the endpoint to try. Raises OSError."""
        if self._resolver is not None and self._is_stale:
            try:
                leader = self._resolver.leader(min(within_s, LOOK_S))
            except OSError:
                if not self._endpoints:
                    raise
                leader = self._endpoints[self._at]  # it may serve although this host cannot read the arbiter
            if leader not in self._endpoints:
                self._endpoints.append(leader)
            before, self._at, self._is_stale = self._at, self._endpoints.index(leader), False
            if before != self._at:
                self._connections.close(before)
        return self._at

    def _try(self, at: int, method: str, request: Any, reply: type[Reply], timeout_s: float) -> Reply:
        """Raises grpc.RpcError and OSError."""
        stub = self._connections.stub(at, method, reply)
        job_uid = request.scope.job_uid
        request.scope.position = self._positions.get(job_uid, "")
        answer: Reply
        try:
            answer, call = stub(request, timeout=timeout_s, metadata=(self._resolver or credentials).metadata())
        except ValueError:
            if stub is self._connections.stub(at, method, reply):
                raise
            text = "another thread has closed the connection, because the certificates or the leader have changed"
            raise credentials.CredentialsError(text) from None
        if position := trailing(call, POSITION_KEY):
            self._positions[job_uid] = max(position, self._positions.get(job_uid, ""))
        return answer

    def _move_on(self, at: int, tries: int) -> bool:
        """Switch to the next endpoint. Return whether each one has been tried since the last pause."""
        if self._resolver is not None:
            self._is_stale = True
            return True
        self._at = (at + 1) % len(self._endpoints)
        return tries % len(self._endpoints) == 0


class _Connections:
    """One connection to each endpoint, opened at its first use. A forked child opens new ones.

    A fork copies the channels but not their threads. The child keeps the copies and never uses them, because even
    closing them can hang. One limit remains: gRPC is unusable in the child if another thread was inside a call during
    the fork.
    """

    def __init__(self, endpoints: Sequence[Endpoint]) -> None:
        self._endpoints = endpoints
        self._pid = os.getpid()
        self._lock = threading.RLock()  # a signal handler may use a store too
        self._channels: dict[int, grpc.Channel] = {}
        self._stubs: dict[tuple[int, str], Callable[..., Any]] = {}
        self._files: dict[int, object] = {}  # the certificates with which each channel was made
        self._replaced: list[object] = []  # channels of the parent process

    def stub(self, at: int, method: str, reply: Any) -> Callable[..., Any]:
        """Return the function for one method at one endpoint."""
        if self._pid != os.getpid():
            self._replaced.append((self._channels, self._stubs))
            self._lock = threading.RLock()  # its holder may not exist in this process
            self._channels, self._stubs, self._pid = {}, {}, os.getpid()
        with self._lock:
            if (at, method) not in self._stubs:
                stub = self._channel(at).unary_unary(f"/{STORE}/{method}", serialize, reply.FromString)
                self._stubs[at, method] = stub.with_call
            return self._stubs[at, method]

    def _channel(self, at: int) -> grpc.Channel:
        if at not in self._channels:
            self._files[at] = credentials.certificates()
            endpoint = self._endpoints[at]
            self._channels[at] = credentials.channel(endpoint, (*channels.options(endpoint), *_UNLIMITED))
        return self._channels[at]

    def renew(self, at: int) -> None:
        """Open a new connection for the next call if the certificates were replaced. gRPC keeps those with which a
        channel was made, and they may have expired. Calls of other threads are cancelled and retried, because the old
        channel would try to connect for ever."""
        if self._files.get(at) != credentials.certificates():
            self.close(at)

    def close(self, at: int) -> None:
        """Close the connection to one endpoint. Calls of other threads are cancelled and retried."""
        if self._pid != os.getpid():
            return
        with self._lock:
            old = self._channels.pop(at, None)
            self._stubs = {key: stub for key, stub in self._stubs.items() if key[0] != at}
        if old is not None:
            old.close()


def caller(place: Rendezvous, run_id: str) -> Caller:
    """Return this process's only Caller for the daemon of this job. All its stores share the connections."""
    return _caller(place, "" if isinstance(place, tuple) else run_id)


_caller = functools.cache(Caller)


def _read(error: Any) -> tuple[str, str]:
    """Return the type of refusal (empty: the daemon is away) and the text of an error that allows a retry. Raises
    Declined for all other errors."""
    code: grpc.StatusCode = error.code()
    text = _text(error)
    refusal = trailing(error, REFUSAL_KEY)
    if code in _AWAY or (code is grpc.StatusCode.UNKNOWN and text == "Stream removed"):
        return "", text
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return refusal, text
    raise Declined(code, refusal, text)


def _text(error: Any) -> str:
    return whole_text(error)[:ERROR_TEXT_MAX]
