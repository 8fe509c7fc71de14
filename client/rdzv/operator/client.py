"""Find the daemon that leads, and call it."""

from __future__ import annotations

import contextlib
import os
import queue
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, TypeVar

import grpc
from google.protobuf.message import Message

from rdzv.net import credentials
from rdzv.net.address import addresses
from rdzv.net.arbiters import Rendezvous
from rdzv.net.channels import OPTIONS
from rdzv.net.endpoints import Endpoint, is_loopback, parse_endpoint
from rdzv.net.guessed import why_no_token
from rdzv.net.pinning import WrongDaemon
from rdzv.net.resolver import Resolver
from rdzv.net.tls_problem import tls_problem
from rdzv.operator.failures import CtlError, Denied, ExitCode, TooOld
from rendezvousd.common import presence
from rendezvousd.common.calls import GET_DAEMON, OPERATOR, REFUSAL_KEY, plain, serialize, trailing
from rendezvousd.common.hints import Hint
from rendezvousd.v1 import rendezvous_pb2 as pb

Reply = TypeVar("Reply", bound=Message)

LOOK_S = 3.0  # for the answer of a daemon that is up
FAILOVER_S = 5.0  # another daemon leads within this time
MOVE_S = 12.0  # the same for a daemon that moves between nodes
RETRY_S = 0.3
CALL_S = 30.0
UNLIMITED = (("grpc.max_receive_message_length", -1),)  # a job may have 10,000 nodes
DENIED = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)
# Refusals that another attempt does not change, although their code is UNAVAILABLE.
FINAL = ("NotServed", "NoRoom")
CODES = {
    grpc.StatusCode.NOT_FOUND: ExitCode.NOT_FOUND,
    grpc.StatusCode.INVALID_ARGUMENT: ExitCode.USAGE,
    grpc.StatusCode.DEADLINE_EXCEEDED: ExitCode.UNREACHABLE,
}


@dataclass(frozen=True, slots=True)
class Answer:
    """What one endpoint answered. Without a view, `error` says why."""

    endpoint: Endpoint
    view: pb.DaemonView | None
    error: str = ""


class Client:
    """Calls the leading daemon. All methods raise CtlError."""

    def __init__(
        self,
        place: Rendezvous,
        run_id: str = "",
        *,
        may_be_node: bool = False,
        environ: Mapping[str, str] | None = None,
        is_guess: bool = False,
    ) -> None:
        """`run_id`: the job whose leader an arbiter names; empty: the only one that has a leader. `may_be_node`:
        `run_id` may be the name of a node of that only job. `environ`: has the token and the certificates.
        `is_guess`: the user has not named the place."""
        self._is_guess = is_guess
        self._environ = environ
        self._place, self._run_id, self._may_be_node = place, run_id, may_be_node
        self._channels: dict[Endpoint, grpc.Channel] = {}
        self._leader: Answer | None = None

    def _withheld(self, environ: Mapping[str, str] | None) -> str:
        """Return why no token is sent now. Empty: it is."""
        return why_no_token(self._endpoints[0], "--endpoint", environ) if self._is_guess else ""

    @property
    def _metadata(self) -> tuple[tuple[str, str], ...]:
        return presence.proof() if self._withheld(self._environ) else self._with_token

    @cached_property
    def _with_token(self) -> tuple[tuple[str, str], ...]:
        try:
            token = credentials.metadata(self._environ) if self._resolver is None else self._resolver.metadata()
            return (*token, *presence.proof())
        except OSError as error:
            raise CtlError(ExitCode.USAGE, str(error)) from None

    @cached_property
    def _resolver(self) -> Resolver | None:
        if isinstance(self._place, Sequence):
            return None
        try:
            ids = Resolver(self._place, "").run_ids() if self._may_be_node or not self._run_id else []
            ids = [self._run_id] if self._run_id and len(ids) != 1 else ids
        except OSError as error:
            raise CtlError(ExitCode.UNREACHABLE, str(error)) from None
        if len(ids) != 1:
            what = f"name one of {', '.join(ids)}" if ids else f"none has a daemon at {self._place}"
            raise CtlError(ExitCode.USAGE if ids else ExitCode.NOT_FOUND, f"no job is given: {what}")
        return Resolver(self._place, ids[0])

    @property
    def _endpoints(self) -> tuple[Endpoint, ...]:
        """The endpoints to ask. With an arbiter, this waits for a failover."""
        if isinstance(self._place, Sequence):
            return self._place
        assert self._resolver is not None
        give_up_at = time.monotonic() + FAILOVER_S
        while True:
            try:
                return (self._resolver.leader(),)
            except OSError as error:
                if time.monotonic() >= give_up_at:
                    ended = f"; it has ended ({hint.outcome})" if (hint := self.hint()) and hint.outcome else ""
                    text = f"{error}{ended}. A job has a daemon only while its launchers run."
                    raise CtlError(ExitCode.UNREACHABLE, text) from None
            time.sleep(RETRY_S)

    def hint(self) -> Hint | None:
        """Return what the arbiter has of the job, which outlives its daemon. None: there is no arbiter."""
        try:
            return None if self._resolver is None else self._resolver.last_hint()
        except OSError as error:
            raise CtlError(ExitCode.UNREACHABLE, str(error)) from None

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()

    def leader(self) -> Answer:
        """Return the daemon that leads. Waits for a failover."""
        moves = self._resolver is not None  # the address of a dead leader stays until the next one leads
        give_up_at = time.monotonic() + (MOVE_S if moves else FAILOVER_S)
        while self._leader is None:
            answers = self.look()
            self._leader = next((it for it in answers if it.view is not None and it.view.leads), None)
            away = not moves and all(it.view is None for it in answers)
            if self._leader is None and (away or time.monotonic() >= give_up_at):
                raise CtlError(ExitCode.UNREACHABLE, no_leader(answers))
            if self._leader is None:
                time.sleep(RETRY_S)
        return self._leader

    def daemon(self) -> pb.DaemonView:
        """Return the state of the daemon that leads."""
        view = self.leader().view
        assert view is not None
        return view

    @property
    def missing_state(self) -> str:
        """Why the daemon that has answered may lack earlier cordons and ended jobs. Empty: it has them."""
        return "" if self._leader is None or self._leader.view is None else self._leader.view.missing_state

    def look(self, *, everywhere: bool = False) -> list[Answer]:
        """Return the answers of all endpoints, and of the leader that one of them names. Returns at the first leader,
        if not `everywhere`."""
        listed = list(dict.fromkeys(each for endpoint in self._endpoints for each in addresses(endpoint)))
        answers = self._ask(listed, everywhere=everywhere)
        named = {it.view.leader for it in answers if it.view is not None and it.view.leader}
        leads = any(it.view is not None and it.view.leads for it in answers)
        others = [parse_endpoint(name) for name in named]
        return answers if leads else [*answers, *self._ask([it for it in others if it not in listed], everywhere=True)]

    def accepting(self, secret: str) -> list[Endpoint]:
        """Return the daemons that reply, and accept this secret."""
        environ = {**(os.environ if self._environ is None else self._environ), credentials.TOKEN: secret}
        if self._withheld(environ):
            return []
        found = []
        for endpoint in (each for listed in self._endpoints for each in addresses(listed)):
            credentials.finds_encryption(endpoint, environ)
            with (
                contextlib.suppress(grpc.RpcError, OSError),
                credentials.channel(endpoint, OPTIONS, environ) as channel,
            ):
                channel.unary_unary(GET_DAEMON)(b"", timeout=LOOK_S, metadata=credentials.metadata(environ))
                found.append(endpoint)
        return found

    def call(
        self, method: str, request: Any, reply: type[Reply], service: str = OPERATOR, *, timeout_s: float = 0.0
    ) -> Reply:
        """Return the reply of the daemon that leads. `timeout_s`: 0 is CALL_S."""
        give_up_at = time.monotonic() + FAILOVER_S
        while True:
            endpoint = self.leader().endpoint
            stub = self._channel(endpoint).unary_unary(f"/{service}/{method}", serialize, reply.FromString)
            try:
                answer: Reply = stub(request, timeout=timeout_s or CALL_S, metadata=self._metadata)
            except grpc.RpcError as error:
                self._check(error, endpoint, again=time.monotonic() < give_up_at)
                time.sleep(RETRY_S)
            else:
                return answer

    def stream(self, method: str, request: Any, reply: type[Reply]) -> Iterator[Reply]:
        """Yield the replies until the daemon ends the stream. Raises Disconnected if the connection breaks."""
        endpoint = self.leader().endpoint
        stub = self._channel(endpoint).unary_stream(f"/{OPERATOR}/{method}", serialize, reply.FromString)
        call = stub(request, metadata=self._metadata)
        try:
            yield from call
        except grpc.RpcError as error:
            self._check(error, endpoint, again=True)
            raise Disconnected(f"the daemon at {endpoint} is away: {plain(error)}") from None
        finally:
            call.cancel()

    def _check(self, error: Any, endpoint: Endpoint, *, again: bool) -> None:
        """Return if another attempt may help. Raises CtlError."""
        code = error.code()
        if code is grpc.StatusCode.UNAVAILABLE and trailing(error, REFUSAL_KEY) not in FINAL:
            self._leader = None
            if again:
                return
            raise CtlError(ExitCode.UNREACHABLE, f"the daemon at {endpoint} does not serve: {plain(error)}")
        if code in DENIED:
            raise Denied(plain(error))
        if code is grpc.StatusCode.UNIMPLEMENTED:
            raise TooOld(plain(error))
        raise CtlError(CODES.get(code, ExitCode.FAILED), plain(error))

    def _ask(self, endpoints: Sequence[Endpoint], *, everywhere: bool) -> list[Answer]:
        """Call GetDaemon at all these endpoints at the same time."""
        try:
            if endpoints:
                credentials.tls(endpoints, self._environ)  # one of them is enough to get the certificate of all
        except (credentials.CredentialsError, WrongDaemon) as refusal:
            raise CtlError(ExitCode.USAGE, str(refusal)) from None
        except OSError as silence:
            return [Answer(endpoint, None, silence.strerror or str(silence)) for endpoint in endpoints]
        done: queue.SimpleQueue[tuple[Endpoint, Any]] = queue.SimpleQueue()
        for endpoint in endpoints:
            stub = self._channel(endpoint).unary_unary(GET_DAEMON, serialize, pb.DaemonView.FromString)
            future = stub.future(pb.GetDaemonRequest(), timeout=LOOK_S, metadata=self._metadata)
            future.add_done_callback(lambda it, at=endpoint: done.put((at, it)))
        answers: dict[Endpoint, Answer] = {}
        while len(answers) < len(endpoints):
            endpoint, future = done.get()
            error = future.exception()
            if error is not None and error.code() in DENIED:
                raise Denied(self._withheld(self._environ) or f"{endpoint}: {plain(error)}")
            if error is not None and credentials.finds_encryption(endpoint, self._environ):
                self._channels.pop(endpoint).close()
                return self._ask(endpoints, everywhere=everywhere)
            if error is not None and (problem := tls_problem(endpoint, self._environ)):
                raise CtlError(ExitCode.USAGE, problem)
            view = future.result() if error is None else None
            answers[endpoint] = Answer(endpoint, view, "" if error is None else plain(error))
            if view is not None and view.leads and not everywhere:
                break
        return [answers[endpoint] for endpoint in endpoints if endpoint in answers]

    def _channel(self, endpoint: Endpoint) -> grpc.Channel:
        if endpoint not in self._channels:
            try:
                options = (*OPTIONS, *UNLIMITED)
                self._channels[endpoint] = credentials.channel(endpoint, options, self._environ)
            except OSError as error:
                raise CtlError(ExitCode.USAGE, str(error)) from None
        return self._channels[endpoint]


class Disconnected(CtlError):
    """A stream broke. It can be opened again."""

    def __init__(self, text: str) -> None:
        super().__init__(ExitCode.UNREACHABLE, text)


def no_leader(answers: Sequence[Answer]) -> str:
    """Return why no daemon serves, and a remedy."""
    standing_by = [it for it in answers if it.view is not None]
    if not standing_by:
        where = "; ".join(f"no daemon answers at {it.endpoint}: {it.error}" for it in answers)
        if all(is_loopback(it.endpoint.host) for it in answers):
            return f"{where}. Start rendezvousd there, or name its host with --endpoint."
        return f"{where}. Start `rendezvousd --secure` there: a plain rendezvousd listens on loopback only."
    away = {str(it.endpoint): it.error for it in answers if it.view is None}
    for it in standing_by:
        if it.view is not None and it.view.leader in away:
            return f"the daemon at {it.view.leader} leads, and cannot be reached from here: {away[it.view.leader]}"
    states = "; ".join(f"{it.endpoint}: {it.view.explain}" for it in standing_by if it.view is not None)
    silent = "".join(f"; {it.endpoint} does not answer: {it.error}" for it in answers if it.view is None)
    return f"no daemon leads, so none serves jobs. {states}{silent}. Workers train on meanwhile."
