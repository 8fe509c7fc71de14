"""The connection to the daemon: one Join stream at a time, to one of the endpoints.

    report ──→ writer ──→ stream ──→ reader ──→ on_desired_state
                 │ sends at once if a change is urgent, and after the first reply at every heartbeat
                 └ the first message of the next stream has the whole state again

The writer and the reader wait only for the stream and the clock.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import grpc

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.net import channels, credentials
from rdzv.net.address import local_address
from rdzv.net.arbiters import ETCD_PORT
from rdzv.net.channels import CONNECT_S
from rdzv.net.endpoints import Endpoint
from rdzv.net.guessed import why_no_token
from rdzv.net.pinning import WrongDaemon
from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.node.agent import messages as agent_messages
from rdzv.node.agent.membership.lease import SentHeartbeats
from rdzv.node.agent.model import DesiredState, Failure, NodeReport, Startup
from rdzv.node.agent.urgency import victim_wait_s
from rdzv.node.connection import convert
from rdzv.node.connection.convert import LauncherIdentity
from rdzv.node.connection.leader_watch import LeaderWatch
from rdzv.node.connection.split_brain import LeaderIdentity, foreign_daemon
from rdzv.node.connection.tls_check import find_tls_problem
from rdzv.node.connection.tracebacks import SentTracebacks
from rendezvousd.common import aio
from rendezvousd.common.calls import CLAIM_REPORT, JOIN, connection_error, serialize
from rendezvousd.common.clock import boottime
from rendezvousd.common.model import Progress, Tally
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import progress_pb, tally_pb

HEARTBEAT_S = 1.0  # until the daemon sets another interval
RETRY_MIN_S = 0.2
RETRY_MAX_S = 1.0  # until the daemon sets another limit
RETRY_GROWTHS_MAX = 20  # the delay is over ten minutes by then, and the power must not overflow
# Time from the opening of a stream to the first reply. A daemon to which 10,000 nodes connect at once needs 4 to 5 s,
# and new attempts would only add load, so each attempt waits longer. If there is another endpoint, the first attempt is
# shorter, to leave a frozen daemon soon.
FIRST_REPLY_S = 10.0
FIRST_REPLY_OF_SEVERAL_S = 5.0
# Shorter again if workers end with their lease: a dead or frozen host must not use up the lease.
FIRST_REPLY_LEASE_S = 1.5
CONNECT_SHARE = 2 / 3  # of a short attempt; the rest is for the reply
FIRST_REPLY_MAX_S = 20.0
FIRST_REPLY_SPREAD = 0.25  # up to this part longer, so that nodes that connected together do not retry together
SILENT_SLACK_S = 0.2  # added to two heartbeat intervals, for scheduling on both sides
# A wait for the daemon is divided into parts. If a part ends this much too late, this process was stopped or had no
# CPU. The part then counts half, however long it was, so that there is time to read what arrived meanwhile.
WAIT_PARTS = 4
LATE_S = 0.2
# After this many attempts in a row without a reply, each further one looks for a problem with TLS. The first ones may
# have failed because files were being replaced.
TLS_TRIES = 2
LOOK_UP_S = 5.0  # default timeout of a resolver's first attempt
# gRPC's text if a stream ends at the moment when this end writes. Another attempt mostly finds the reason.
UNEXPLAINED = "Internal error from Core"
# gRPC's text if the kernel gives up a connection that it had made.
STALLED = "msg:Connection timed out"
LOSES_PACKETS = "connected, but the first report times out; the network may lose large packets, so compare the MTUs"
CLAIM_S = 3.0  # for the page of a report; a frozen daemon delays the exit by this much
CLOSE_S = 1.0  # a half-open connection must not delay the exit

# Retrying does not help a new node after these. The details are for users.
FINAL = frozenset(
    {grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.RESOURCE_EXHAUSTED}
)

NOT_ALLOWED = frozenset({grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED})

# How gRPC reports a server of another protocol, and a name without an address.
_NO_GRPC = ("HTTP/2", "http1", "SETTINGS frame")
_NO_ADDRESS = ("errors resolving", "address lookup failed", "DNS resolution failed", "Domain name not found")
_NO_HANDSHAKE = "timed out before receiving SETTINGS frame"  # the kernel also accepts connections for a frozen daemon

# Field 31, fixed64. It has the highest number, so it can be appended to the other fields. See the comment on
# NodeReport.seq.
_SEQ_KEY = b"\xf9\x01"
_SEQ = struct.Struct("<Q")


class _Left(Exception):
    """The stream was given up; the text has the reason."""


class _Unreached(_Left):
    """No connection to a daemon was made."""


class _Refused(Exception):
    """This node cannot join. The text is for users."""


class Session:
    """Sends the node's report to a daemon and receives its desired state. All calls belong to one event loop.

    `on_desired_state` is called with every reply, repeated ones too. `on_away` is called after each failed attempt and
    each broken stream, with the last error of each endpoint. `on_refused` is called at most once, and the session ends
    after it.
    """

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        identity: LauncherIdentity,
        report: NodeReport,
        *,
        began_at: float,
        on_desired_state: Callable[[DesiredState], None],
        on_away: Callable[[str], None],
        on_refused: Callable[[str], None],
        progress: Callable[[], Progress | None] = lambda: None,
        startup: Callable[[], Startup | None] = lambda: None,
        tally: Callable[[], Tally | None] = lambda: None,
        on_logs_wanted: Callable[[grpc.aio.Channel, pb.LogsWanted], None] = lambda channel, wanted: None,
        on_profiles: Callable[[grpc.aio.Channel, pb.DesiredState], None] = lambda channel, wanted: None,
        local_addr: str | None = None,
        retry_max_s: float | None = None,
        streams_before: int = 0,
        watch: LeaderWatch | None = None,
        on_other_job: Callable[[], None] | None = None,
    ) -> None:
        """`progress`, `startup`, `tally`: return what messages carry for people. `streams_before`: how many streams
        this node may have opened in an earlier process. `watch`: finds a daemon that moves, in place of `endpoints`.
        `on_other_job`: is called before a refusal if that daemon serves another command, and this one has its own run
        id."""
        self._watch, self._on_other_job = watch, on_other_job
        self._on_logs_wanted = on_logs_wanted
        self._on_profiles = on_profiles
        self._endpoints = tuple(endpoints)
        self._identity = identity
        self._own_run_id = ""  # set if another command has the run id of `identity`
        self._report = report
        self._began_at = began_at
        self._on_desired_state, self._on_away, self._on_refused = on_desired_state, on_away, on_refused
        self._read_progress, self._read_startup, self._read_tally = progress, startup, tally
        self._sent_startup: Startup | None = None  # on this stream
        self._leader = LeaderIdentity()
        self._probing: asyncio.Task[None] | None = None  # runs once, after the first daemon was found
        self._has_worker_lease = identity.spec.on_daemon_loss == pb.ON_DAEMON_LOSS_STOP
        self._given_address = local_addr
        self._address = local_addr or ""
        self._send_due = False  # send the report without waiting for the heartbeat
        self._wake = asyncio.Event()  # wakes the writer
        self._retry = asyncio.Event()  # ends the pause before the next attempt
        self._errors: dict[Endpoint, str] = {}  # the last one of each endpoint
        self._tries = 0  # in a row without a reply
        self._has_stalled = False  # a first report has not arrived, perhaps because of its size
        self._version = 0  # of the report
        self._heartbeat_s = HEARTBEAT_S
        self._retry_given_s = retry_max_s  # overrides the daemon's limit
        self._retry_max_s = retry_max_s or RETRY_MAX_S
        # These belong to the open stream.
        self._stream_no = streams_before
        self._open = False
        self._answered = False  # the daemon has replied on this stream
        self._reconnects = False  # the next message announces the end of the stream
        self._seq = 0
        self._sent_heartbeats = SentHeartbeats()
        self._body: tuple[int, bytes] | None = None  # a version and its bytes
        self._ages: dict[tuple[int, int, float], int] = {}  # ages of failures, as they were first sent
        self._tracebacks = SentTracebacks()
        self._has_traceback = False  # the last message has one that the next must leave out
        self._sent: tuple[int, int] = (-1, 0)  # the newest version sent, and the first seq with it
        self._acknowledged = -1  # the newest version that the daemon has acknowledged
        self._progress = asyncio.Condition()  # notifies of _acknowledged, and of the stream's end

    def send(self, report: NodeReport, *, at_once: bool = True) -> None:
        """Send this report to the daemon, at once or with the next heartbeat."""
        was_news = self._tracebacks.is_news(self._report.worker_group)
        self._report = report
        self._version += 1
        group = report.worker_group
        if at_once:
            self._send_now()
        elif self._open and group is not None and not was_news and self._tracebacks.is_news(group):
            asyncio.get_running_loop().call_later(victim_wait_s(group.assignment.group_size), self._send_failure)

    def _send_failure(self) -> None:
        """Report a secondary failure, unless a message has had it or the round has broken since."""
        if self._tracebacks.is_news(self._report.worker_group):
            self._send_now()

    async def flush(self, within_s: float) -> bool:
        """Return whether the daemon acknowledges the latest report within `within_s`. Return False without a daemon."""
        wanted = self._version
        self._send_now()
        with contextlib.suppress(TimeoutError):
            async with aio.timeout(within_s), self._progress:
                waits = self._watch is not None and bool(self._leader.daemon_id)  # the daemon may be moving
                await self._progress.wait_for(lambda: self._acknowledged >= wanted or not (self._open or waits))
        return self._acknowledged >= wanted

    async def claim_report(self, uptime_s: float, path: str = "") -> bytes:
        """Return the job's page if this node has to write its report. Empty: it need not, or no daemon has replied.
        With a `path`, notify the daemon that the report is there."""
        if self._leader.endpoint is None:
            return b""
        request = pb.ClaimReportRequest(
            run_id=self._identity.run_id,
            node_uid=self._identity.node_uid,
            uptime_ms=int(uptime_s * 1000),
            path=path,
        )
        with suppress(grpc.aio.AioRpcError, credentials.CredentialsError, OSError, TimeoutError):
            async with aio.timeout(CLAIM_S), await self._channel_to(self._leader.endpoint) as channel:
                call = channel.unary_unary(CLAIM_REPORT, serialize, pb.ClaimReportReply.FromString)
                reply: pb.ClaimReportReply = await call(request, metadata=credentials.metadata())
                return reply.page
        return b""

    def retry(self) -> None:
        """Try to reach a daemon now, if none answers."""
        self._retry.set()

    async def run(self) -> None:
        """Keep a stream to a daemon until cancelled, or refused by a daemon."""
        try:
            await (self._run_streams() if self._watch is None else self._follow(self._watch))
        finally:
            if self._probing is not None:
                self._probing.cancel()

    async def _run_streams(self) -> None:
        turn = 0
        while await self._attempt(self._endpoints[turn % len(self._endpoints)]):
            turn += 1
            await self._pause()

    async def _follow(self, watch: LeaderWatch) -> None:
        """Keep a stream to the daemon that leads. An attempt at an old address is given up."""
        self._identity.spec.may_host = watch.may_host
        async with watch.running():
            while True:
                try:
                    self._endpoints = (await watch.endpoint(),)
                except OSError as error:
                    self._on_away(str(error))
                    continue
                self._tries = 0
                if await watch.until_moved(self._run_streams()):
                    return

    async def _attempt(self, endpoint: Endpoint) -> bool:
        """Run one stream. Return False if this node was refused."""
        self._answered = False
        try:
            await self._run_stream(endpoint)
        except _Refused as refused:
            if self._watch is None or self._watch.is_confirmed:
                self._on_refused(str(refused))
                return False
            self._away(str(refused))
        except credentials.CredentialsError as error:
            if self._tries >= TLS_TRIES and not self._leader.daemon_id:
                self._on_refused(str(error))
                return False
            self._away(str(error))  # files may be replaced while a job runs
        except (OSError, _Left) as error:
            text, errors = messages.problem(error), self._errors
            if text == UNEXPLAINED:
                text = "it ended the stream" if self._answered else errors.get(endpoint, "it ended the stream")
            errors = self._errors = {endpoint: text} if self._answered else {**errors, endpoint: text}
            text = "; ".join(f"{e}: {errors[e]}" for e in self._endpoints if e in errors)
            self._away(text, connected=not isinstance(error, _Unreached))
        self._tries = 0 if self._answered else self._tries + 1
        return True

    def _away(self, text: str, *, connected: bool = True) -> None:
        self._on_away(text if self._watch is None else self._watch.lost(text, connected=connected))

    async def _pause(self) -> None:
        rounds = self._tries // len(self._endpoints)  # only a full round over all endpoints increases the delay
        delay_s = RETRY_MIN_S * 1.5 ** min(rounds, RETRY_GROWTHS_MAX)
        self._retry.clear()
        with contextlib.suppress(TimeoutError):
            async with aio.timeout(random.uniform(0.1, 1.0) * min(self._retry_max_s, delay_s)):
                await self._retry.wait()

    # -------------------------------------------------------------------------------------------- one stream

    async def _run_stream(self, endpoint: Endpoint) -> None:
        """Run one stream until it ends. It always ends with _Left, _Refused or OSError."""
        await self._find_address(endpoint)
        if self._identity.has_guessed_endpoint:
            why = await run_blocking(lambda: why_no_token(endpoint, "--rdzv-endpoint"), within_s=None)
            if why:
                raise (_Left if self._leader.daemon_id else _Refused)(why)
        try:
            channel = await self._channel_to(endpoint)
        except WrongDaemon as error:
            raise (_Left if self._leader.daemon_id or self._tries < TLS_TRIES else _Refused)(str(error)) from None
        except (ConnectionError, TimeoutError) as error:
            raise _Unreached(messages.problem(error)) from None
        call = channel.stream_stream(JOIN)(metadata=credentials.metadata())
        self._stream_no += 1
        self._tracebacks = SentTracebacks()
        self._open, self._seq, self._body, self._ages, self._sent = True, 0, None, {}, (-1, 0)
        self._sent_heartbeats = SentHeartbeats()
        # Not a task group: if a task fails during a cancellation, the group loses the cancellation.
        writing = asyncio.create_task(self._write(call))
        try:
            await self._read(call, channel, endpoint)
        finally:
            self._open = False
            call.cancel()
            writing.cancel()
            await self._notify_progress()
            with suppress(TimeoutError):
                async with aio.timeout(CLOSE_S):
                    await channel.close()
            await asyncio.wait([writing])
            if not writing.cancelled():
                writing.result()  # raises if there is a bug

    @property
    def address(self) -> str:
        """Return the address at which other nodes reach this host; empty: not known yet."""
        return self._address

    async def _channel_to(self, endpoint: Endpoint) -> grpc.aio.Channel:
        try:
            options = await run_blocking(lambda: channels.options(endpoint), within_s=LOOK_UP_S)
        except TimeoutError:
            raise OSError(f"looking up {endpoint.host} takes more than {LOOK_UP_S:g} s") from None
        return await credentials.aio_channel(endpoint, options)

    async def _find_address(self, endpoint: Endpoint) -> None:
        if self._given_address is not None:
            return
        try:
            self._address = await run_blocking(lambda: local_address(endpoint), within_s=LOOK_UP_S)
        except TimeoutError:
            if not self._address:
                raise OSError(f"looking up {endpoint.host} takes more than {LOOK_UP_S:g} s") from None
        except OSError:
            if not self._address:
                raise

    async def _write(self, call: Any) -> None:
        try:
            while True:
                self._send_due = False
                await call.write(self._message())
                await self._until_due()
        except (grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.InvalidStateError):
            log_swallowed()
            return  # the stream has ended; the reader has the reason

    async def _until_due(self) -> None:
        """Wait until a report is due: after a change or, once the daemon has replied, at the next heartbeat. Without a
        reply no heartbeat is sent, because the daemon is busy."""
        while not self._send_due:
            self._wake.clear()
            try:
                async with aio.timeout(self._heartbeat_s if self._answered else None):
                    await self._wake.wait()
            except TimeoutError:
                return

    def _send_now(self) -> None:
        self._send_due = True
        self._wake.set()

    async def _read(self, call: Any, channel: Any, endpoint: Endpoint) -> None:
        """Read the daemon's replies.

        Rule "Answered heartbeats": The daemon answers every report. A node that receives no answer for two heartbeats
        connects to the next endpoint.
        Why: A half-open connection looks alive from one side.
        Checked in tests/daemon/wire/test_session.py.
        """
        try:
            raw = await self._first(call, channel)
            while raw is not grpc.aio.EOF:
                await self._receive(raw, channel, endpoint)
                with _reading(call) as reading:
                    raw = await self._next(reading)
        except grpc.aio.AioRpcError as error:
            served = bool(self._leader.daemon_id)
            if self._tries >= TLS_TRIES and not self._answered and (problem := await find_tls_problem(endpoint)):
                raise (_Left if served else _Refused)(problem) from None
            if not self._answered and STALLED in (error.details() or ""):
                self._has_stalled = True
                raise _Left(LOSES_PACKETS) from None
            raise _end(error, endpoint, served=served) from None
        raise _Left("it ended the stream")

    async def _first(self, call: Any, channel: Any) -> Any:
        with _reading(call) as reading:
            timeout_s = self._first_reply_s()
            connect_s = min(CONNECT_S, timeout_s * CONNECT_SHARE)
            if not await _ends(reading, connect_s) and channel.get_state() is not grpc.ChannelConnectivity.READY:
                raise _Unreached(f"no connection within {connect_s:.1f} s")
            return await _within(timeout_s - connect_s, reading)

    async def _next(self, reading: asyncio.Future[Any]) -> Any:
        """Return the next reply. Raises _Left if it is overdue.

        If only the replies are lost, the daemon would take the end of the stream for the death of this launcher. So
        the last message announces it.
        """
        if await _ends(reading, 2 * self._heartbeat_s):
            return reading.result()
        self._reconnects = True
        self._send_now()
        if await _ends(reading, SILENT_SLACK_S):
            return reading.result()
        raise _Left(f"silent for {2 * self._heartbeat_s + SILENT_SLACK_S:.1f} s")

    def _first_reply_s(self) -> float:
        several = len(self._endpoints) > 1
        turns = min(self._tries // len(self._endpoints), RETRY_GROWTHS_MAX)
        of_several_s = FIRST_REPLY_LEASE_S if self._has_worker_lease else FIRST_REPLY_OF_SEVERAL_S
        timeout_s: float = (of_several_s if several else FIRST_REPLY_S) * 2.0**turns
        return min(timeout_s, FIRST_REPLY_MAX_S) * random.uniform(1.0, 1.0 + FIRST_REPLY_SPREAD)

    def _pass_on_requests(self, message: pb.DesiredState, channel: Any) -> None:
        """Pass on what operators ask of this node."""
        for logs in message.logs_wanted:
            self._on_logs_wanted(channel, logs)
        if message.profiles_wanted or message.profiles_dropped:
            self._on_profiles(channel, message)

    async def _receive(self, raw: bytes, channel: Any, endpoint: Endpoint) -> None:
        message = pb.DesiredState.FromString(raw)
        if not message.explain_kind and not message.HasField("removed"):  # only a daemon before OLDEST omits it
            raise (_Left if self._leader.daemon_id else _Refused)(messages.old_daemon(str(endpoint)))
        self._follow_run_id(message)
        sent_at = self._sent_heartbeats.answered(message.ack_seq)
        if problem := self._leader.check(endpoint, message.daemon_id, message.up_ms / 1000, boottime(), sent_at):
            raise _Left(problem)
        first, self._answered = not self._answered, True
        self._note_host(message)
        if message.heartbeat_ms:
            faster = message.heartbeat_ms / 1000 < self._heartbeat_s
            self._heartbeat_s = message.heartbeat_ms / 1000
            if faster and not first:
                self._send_now()  # the writer still waits for the longer interval
        if first:
            self._wake.set()  # starts the heartbeats
            if self._probing is None and self._watch is None:
                self._probing = asyncio.create_task(self._look_for_other_daemons(message.daemon_id))
        if message.retry_max_ms and self._retry_given_s is None:
            self._retry_max_s = message.retry_max_ms / 1000
        self._pass_on_requests(message, channel)
        version, seq = self._sent
        if message.ack_seq >= seq and version > self._acknowledged:
            self._acknowledged = version
            await self._notify_progress()
        desired_state = convert.desired_state(message, time.monotonic(), sent_at if self._has_worker_lease else None)
        if desired_state is not None:
            self._serve(desired_state)

    def _note_host(self, message: pb.DesiredState) -> None:
        """Remember which job a hosted daemon serves, and for which command."""
        if message.run_id and not self._identity.run_id:
            self._identity = replace(self._identity, run_id=message.run_id)
        if message.host_command and message.job_uid and not self._identity.is_named:
            self._identity.spec.host_command = message.host_command

    def _serve(self, desired_state: DesiredState) -> None:
        self._tracebacks.received(desired_state, self._report.worker_group)
        if self._watch is not None:
            self._watch.served(desired_state)
        self._on_desired_state(desired_state)

    def _follow_run_id(self, message: pb.DesiredState) -> None:
        """Change to this command's own run id if the daemon asks for it, and raise _Left. Add it to later replies."""
        if message.removed.other_command and self._identity.spec.command.own_run_id:
            if self._watch is not None and self._on_other_job is not None:
                self._on_other_job()
                raise _Refused(agent_messages.refused(message.removed.reason))
            self._identity = convert.with_own_run_id(self._identity)
            self._own_run_id = self._identity.run_id
            raise _Left(message.removed.reason)
        if self._own_run_id:
            message.run_id = self._own_run_id

    async def _look_for_other_daemons(self, daemon_id: str) -> None:
        if problem := await foreign_daemon(self._endpoints, daemon_id):
            self._on_refused(agent_messages.refused(problem))

    async def _notify_progress(self) -> None:
        async with self._progress:
            self._progress.notify_all()

    # -------------------------------------------------------------------------------------------- one message

    def _message(self) -> bytes:
        self._seq += 1
        self._sent_heartbeats.sent(self._seq, boottime())
        if self._sent[0] != self._version:
            self._sent = (self._version, self._seq)
        if self._seq == 1:
            self._sent_startup = None
            self._reconnects = False
            return self._serialize(first=True) + _SEQ_KEY + _SEQ.pack(self._seq)
        if self._reconnects:
            self._reconnects = False
            self._body = None
            notice = pb.NodeReport(reconnects=True).SerializeToString()
            return self._serialize(first=False) + notice + _SEQ_KEY + _SEQ.pack(self._seq)
        if self._body is None or self._body[0] != self._version or self._has_traceback:
            self._body = (self._version, self._serialize(first=False))
            return self._body[1] + _SEQ_KEY + _SEQ.pack(self._seq)
        return self._body[1] + self._progress_bytes() + _SEQ_KEY + _SEQ.pack(self._seq)

    def _progress_bytes(self) -> bytes:
        """Return the end of a heartbeat. See NodeReport in rendezvous.proto."""
        progress, startup, end = self._read_progress(), self._read_startup(), pb.NodeReport()
        if progress is not None:
            end.progress.CopyFrom(progress_pb(progress))
            if (tally := self._read_tally()) is not None:
                end.progress.tally.CopyFrom(tally_pb(tally))
        if startup is not None and startup != self._sent_startup:
            self._sent_startup = startup
            end.startup.CopyFrom(convert.startup_pb(startup))
        return end.SerializeToString()

    def _serialize(self, *, first: bool) -> bytes:
        now = time.monotonic()
        ages = self._ages
        self._ages = {}  # keep only those that are still sent

        def age_ms(failure: Failure) -> int:
            key = (failure.rank, failure.local_rank, failure.ended_at)
            return self._ages.setdefault(key, ages.get(key, max(0, round((now - failure.ended_at) * 1000))))

        state = convert.node_state(self._identity, self._report, address=self._address, age_ms=age_ms)
        state.stream_no = self._stream_no
        self._has_traceback = self._tracebacks.leave_out(state.worker_group)
        if (tally := self._read_tally()) is not None:
            state.tally.CopyFrom(tally_pb(tally))
        if first:
            state.spec.CopyFrom(self._identity.spec)
            convert.add_survey(state, self._report)
            state.uptime_ms = max(0, round((now - self._began_at) * 1000))
        if self._has_stalled:
            state.ClearField("description")  # only people need it
        return state.SerializeToString(deterministic=True)


@contextlib.contextmanager
def _reading(call: Any) -> Iterator[asyncio.Future[Any]]:
    """Read a message. The read is given up at the end of the block."""
    reading = asyncio.ensure_future(call.read())
    try:
        yield reading
    finally:
        reading.cancel()
        # The read may fail at this moment. asyncio logs exceptions that are never retrieved.
        reading.add_done_callback(lambda read: read.cancelled() or read.exception())


async def _within(seconds: float, reading: asyncio.Future[Any]) -> Any:
    if not await _ends(reading, seconds):
        raise _Left(f"silent for {seconds:.1f} s")
    return reading.result()


async def _ends(reading: asyncio.Future[Any], within_s: float) -> bool:
    """Return whether the read ends within this time, of which pauses of this process hardly count."""
    loop = asyncio.get_running_loop()
    counted = 0.0
    while counted < WAIT_PARTS:
        due_at = loop.time() + within_s / WAIT_PARTS
        done, _ = await asyncio.wait([reading], timeout=within_s / WAIT_PARTS)
        if done:
            return True
        counted += 0.5 if loop.time() > due_at + LATE_S else 1.0
    return False


def _end(error: Any, endpoint: Endpoint, *, served: bool) -> _Left | _Refused:
    text = error.details() or error.code().name
    if _NO_HANDSHAKE in text:
        return _Unreached("the server there does not answer; it is frozen, or is not rendezvousd")
    if error.code() is grpc.StatusCode.UNIMPLEMENTED or any(sign in text for sign in _NO_GRPC):
        is_etcd = error.code() is grpc.StatusCode.UNIMPLEMENTED and endpoint.port == ETCD_PORT
        advice = f"; for an etcd, give --rdzv-endpoint=etcd://{endpoint}" if is_etcd else ""
        return _Unreached(f"another server answers there, not rendezvousd{advice}")
    if any(sign in text for sign in _NO_ADDRESS):
        return _Unreached(f"cannot look up {endpoint.host}")
    if (unreached := connection_error(text)) is not None:
        return _Unreached(unreached)
    # The daemon's tokens and limits may be changed while a job runs. That must not end workers that train.
    is_final = error.code() in FINAL or error.code() in NOT_ALLOWED
    return _Refused(agent_messages.refused(text)) if is_final and not served else _Left(text)
