"""The Join stream of each node. It moves bytes and does as little work as possible.

A message that differs from the last one of its stream only in `progress` and `seq` is a heartbeat. The rest of it is
not parsed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterator
from typing import Any, NoReturn

import grpc
from msgspec.structs import replace

from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN, RUN_AGAIN, USAGE
from rendezvousd.core.errors import BadRequest, Forbidden, NoRoom, NotLeader, NotServed
from rendezvousd.core.hosting.served_job import LEFTOVER, OTHER_USER, STANDING, Hosting
from rendezvousd.core.identity.instances import Instance, instance
from rendezvousd.core.identity.users import is_member, taken
from rendezvousd.core.membership.command import OTHER_COMMAND
from rendezvousd.core.membership.node import NodeReport, NodeUid
from rendezvousd.core.settings import Limits
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.job_log import describe
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.engine.node_leases import NodeLease
from rendezvousd.logging_setup import LineLimit
from rendezvousd.rpc.admission import Shares
from rendezvousd.rpc.batches import Batches
from rendezvousd.rpc.convert import read_report
from rendezvousd.rpc.convert_progress import read_end, read_tally
from rendezvousd.rpc.own_jobs import CALLER
from rendezvousd.rpc.permissions import check_job, refusal_of_open_call, token_name
from rendezvousd.rpc.render import SEQ_BYTES, SEQ_TAG, Renderer
from rendezvousd.rpc.shared_port import peer_host, real_peer
from rendezvousd.rpc.spec import Specs, read_spec
from rendezvousd.rpc.startups import note_startup, restart_s
from rendezvousd.rpc.status import Context, refusals, status_text
from rendezvousd.v1 import rendezvous_pb2 as pb

log = logging.getLogger(__name__)
log.addFilter(LineLimit(10))


# How long a closing daemon waits for each node to read its last message. It waits for all at the same time.
CLOSE_S = 1.0
# A stream without a message for this long is ended, unless it belongs to a node with a lease. A launcher sends a report
# as soon as the stream is open, but a daemon that thousands of nodes reach at once reads late.
IDLE_S = 30.0
SWEEP_S = 5.0  # interval of the search for such streams
CROWD = 500  # with more open streams, new ones begin in batches


class JoinStream:
    """The daemon's end of one Join stream. A slow reader receives the latest desired state, never a queue of them."""

    def __init__(self, engine: Engine, renderer: Renderer, context: Context, shares: Shares) -> None:
        self._engine = engine
        self._shares = shares
        self._renderer = renderer
        self._context = context
        self._host = peer_host(context.peer())
        self._token = token_name()
        self._caller = CALLER.get()
        self._writer: asyncio.Task[None] | None = None
        self._wanted = False
        self._extras: tuple[bytes, ...] = ()  # further fields for the next DesiredState
        self._refused: tuple[str, int] | None = None  # the reason, and the exit code for the launcher
        self._over = False
        # the last message that was parsed, without its seq; None: the next one is parsed too
        self._last: bytes | None = None
        self._seq = bytes(SEQ_BYTES)
        self._row: NodeLease | None = None
        self._specs: Specs | None = None
        self._earlier_host = ""  # Spec.host_command
        self._gives_id = True
        self.run_id = ""
        self.uid = NodeUid("")
        self.stream_no = 0
        self.was_served = False  # the node reports that a daemon has served it before
        self.failed = ""  # why this daemon ends the stream
        self._passing = False  # a new node should retry too
        self._spoke_at = asyncio.get_running_loop().time()
        self._reader: asyncio.Task[Any] | None = None

    async def serve(self) -> None:
        """Read until the stream ends. Raises BadRequest, NotServed."""
        self._reader = asyncio.current_task()
        time = asyncio.get_running_loop().time
        while (data := await self._context.read()) is not grpc.aio.EOF:
            self._spoke_at = time()
            if self._row is None or self._last is None or not self._heartbeat(data, self._row, self._last):
                self._news(data)

    @property
    def unserved_code(self) -> grpc.StatusCode:
        """The status that ends the stream if its job is not served. A node that may have workers retries; a new node
        exits."""
        retry = self.was_served or self._passing
        return grpc.StatusCode.UNAVAILABLE if retry else grpc.StatusCode.FAILED_PRECONDITION

    def end_if_idle(self, now: float) -> None:
        """End the stream if it is silent and does not belong to a node with a lease, which could expire."""
        silent_s = now - self._spoke_at
        was_served = self._row is not None and self._row.attached and self._row.stream is self
        if silent_s >= IDLE_S and not was_served:
            self.fail(f"nothing was sent on this stream for {silent_s:.0f} s", passing=True)

    def end(self) -> None:
        """Release everything, because the stream is over."""
        self._over = True
        if self._row is not None:
            self._engine.stream_ended(self._row, self)
        self._renderer.forget(self.run_id, self.uid)
        self._engine.successors.discard(self.uid, self)
        if self._writer is not None:
            self._writer.cancel()

    def deny(self) -> None:
        """Note that the node's token is no longer valid. It is lost after its lease, unless it gets a new one."""
        if self._row is not None and self._row.stream is self:
            self._row.record_denied()
        self.forget()

    async def abort(self, code: grpc.StatusCode, text: str) -> None:
        """End the stream with a status. Always raises."""
        await self.finish_writing()
        await self._context.abort(code, status_text(text))

    async def finish_writing(self) -> None:
        """Write nothing more. Return after a write in progress, because gRPC accepts no status during one."""
        self._over = True
        if self._writer is not None and not self._writer.done():
            await asyncio.wait((self._writer,), timeout=CLOSE_S / 2)

    def _heartbeat(self, data: bytes, row: NodeLease, last: bytes) -> bool:
        """Apply a heartbeat. False: the message is none."""
        if not data.startswith(last) or not data.endswith(SEQ_TAG, 0, -SEQ_BYTES):
            return False
        try:
            progress, startup = read_end(data[len(last) : -SEQ_BYTES - len(SEQ_TAG)])
        except ValueError:
            return False
        self._seq = data[-SEQ_BYTES:]
        if not self._engine.heartbeat(row, self):
            return False
        row.record_progress(progress, row.reported_at)
        if startup:
            row.startup = startup
            row.restart_s = restart_s(startup)
            note_startup(self._engine, self.run_id, startup)
        if progress is not None:
            step = progress.own_step if progress.step is None else progress.step
            self._engine.history.progress(self.run_id, step, progress.tally, progress.counted_steps)
        self.notify()
        return True

    def _news(self, data: bytes) -> None:
        try:
            state = pb.NodeReport.FromString(data)
        except Exception as exc:
            raise BadRequest(f"not a NodeReport: {exc}") from exc
        self.was_served = state.resumed or bool(state.watermark.job_uid)
        self._check_identity(state)
        engine = self._engine
        if state.HasField("spec"):
            self._specs = read_spec(state.spec, engine.timing, engine.limits, engine.takeover_s)
        if self._specs is None:
            raise BadRequest("the first message of a stream must have a spec")
        report = self._with_user(read_report(state, self._specs, engine.limits, self._host, self._token))
        if state.HasField("spec"):
            self._earlier_host = state.spec.host_command
            self._meet(report, may_host=state.spec.may_host)
        if self._renderer.hosting.stays_with(report):
            report = replace(report, hosts_daemon=True)
        if log.isEnabledFor(logging.DEBUG):
            log.debug("node %s reports: %s", report.name, describe(report), extra={"run_id": self.run_id})
        self._seq = state.seq.to_bytes(SEQ_BYTES, "little")
        # The last bytes of heartbeats differ, so `seq` must be there. `progress` comes with the next heartbeat.
        ends_with_seq = data.endswith(SEQ_TAG + self._seq) and not (
            state.HasField("startup") or state.HasField("progress")
        )
        self._last = data[: -SEQ_BYTES - len(SEQ_TAG)] if ends_with_seq else None
        host = self._specs.machine if self._specs.machine in engine.cordons.hosts else self._specs.host
        if not self.was_served and (why := engine.cordons.refuse(self.run_id, host, engine.now())):
            log.info("node %s is refused: %s", report.name, why, extra={"run_id": self.run_id})
            self.refuse(why, RUN_AGAIN)
            return
        if not self._check_command(report):
            return
        seen = (state.observed.term, state.observed.revision)
        self._row = self._engine.report(self.run_id, report, self, seen)
        if self._row is not None:
            self._note_signs(state, self._row)

    def _with_user(self, report: NodeReport) -> NodeReport:
        """Return the report with the user of this stream, if that user may join. Raises NotServed."""
        if self._caller.uid is None:
            return report
        caller, job_entry = self._caller, self._engine.job_entries.get(self.run_id)
        job = None if job_entry is None else job_entry.job
        if self._renderer.hosting.run_id:  # the job is that of the daemon's user, on whichever host the daemon runs
            if not caller.is_admin and (job is None or not is_member(job, report)):
                self._refuse_for_now(OTHER_USER, self.run_id)
            return report
        report = replace(report, user=caller.uid, is_admin=caller.is_admin)
        if not caller.is_admin and instance(job, report, self._engine.now()) is Instance.FOREIGN:
            self._refuse_for_now(taken(self.run_id), self.run_id)
        return report

    def _refuse_for_now(self, why: str, run_id: str) -> NoReturn:
        """Raise NotServed. The node retries if the job in its way has ended, because its run id or the port of its
        hosted daemon is about to be free."""
        job_entry = self._engine.job_entries.get(run_id)
        self._passing = job_entry is not None and job_entry.job.ending is not None
        raise NotServed(why)

    def _note_signs(self, state: pb.NodeReport, row: NodeLease) -> None:
        """Record the parts of a report that do not change its job."""
        if state.reconnects:
            row.away_at = row.reported_at
        if state.HasField("tally"):
            tally = read_tally(state.tally)
            row.record_tally(tally, row.reported_at)
            self._engine.history.progress(self.run_id, None, tally)

    def _meet(self, report: NodeReport, *, may_host: bool) -> None:
        """Apply the first message of a stream. Raises NotServed."""
        engine, hosting = self._engine, self._renderer.hosting
        if not self.was_served and engine.may_be_dead(self.run_id, report):
            self._passing = True
            raise NotServed(f"job {self.run_id!r} may be interrupted, and its nodes have a few seconds to report")
        if hosting.moves and report.name == hosting.node:
            engine.host_uid = self.uid
        elif hosting.moves and may_host:
            engine.successors.add(self.uid, self)

    def _check_command(self, report: NodeReport) -> bool:
        """Return whether a node with this command may report to the job of its run id. Raises NotServed."""
        if self._renderer.hosting.is_leftover(self._earlier_host, report):
            self.refuse(LEFTOVER, DO_NOT_RUN_AGAIN)
            return False
        if self.was_served:
            return True
        command, jobs = report.command, self._engine.job_entries
        if why := self._renderer.hosting.refusal(command, gives_id=self._gives_id):
            self._refuse_for_now(why, self.run_id)
        own = jobs.get(command.own_run_id) if command is not None else None
        if own is not None and own.job.ending is None and own.job.nodes:  # the first job may have ended since
            self.refuse(OTHER_COMMAND, USAGE)
            return False
        return True

    def _check_identity(self, state: pb.NodeReport) -> None:
        hosting, self._gives_id = self._renderer.hosting, bool(state.run_id)
        try:
            state.run_id = hosting.job_of(state.run_id)
        except NotServed as refusal:
            self._refuse_for_now(str(refusal), "" if state.run_id else hosting.run_id)
        if not self.run_id:
            check_job(state.run_id)
            self._shares.refused_nodes.overcome(self._host, state.run_id)
            try:
                self._shares.begin_job(state.run_id, self._token, self._engine.job_entries)
            except NoRoom as full:
                self._passing = True
                raise NotServed(str(full)) from None
            self.run_id, self.uid, self.stream_no = state.run_id, NodeUid(state.node_uid), state.stream_no
        elif (state.run_id, state.node_uid, state.stream_no) != (self.run_id, self.uid, self.stream_no):
            raise BadRequest("run_id, node_uid and stream_no must be those of the stream's first message")

    # ---------------------------------------------------------------- methods for the engine (node_leases.Stream)

    def notify(self) -> None:
        """Send the node its desired state as soon as the stream can take it."""
        if self._over:
            return
        self._wanted = True
        if self._writer is None or self._writer.done():
            self._writer = asyncio.get_running_loop().create_task(self._write())

    @contextlib.contextmanager
    def sending(self, fields: bytes) -> Iterator[None]:
        """Add these serialised fields to the next DesiredState, if that is sent within this block."""
        self._extras += (fields,)
        self.notify()
        try:
            yield
        finally:
            self._extras = tuple(extra for extra in self._extras if extra is not fields)

    def forget(self) -> None:
        self._row = self._last = None

    def refuse(self, text: str, exit_code: int) -> None:
        self.forget()
        self._refused = text, exit_code
        self.notify()

    def fail(self, text: str, *, passing: bool = False) -> None:
        """End the stream with this reason. `join` sends it."""
        self.forget()
        if not self.failed and not self._over:
            self.failed, self._passing = text, passing
            if self._reader is not None:
                self._reader.cancel()

    async def _write(self) -> None:
        while self._wanted:
            self._wanted = False
            try:
                if self._refused:
                    data = self._renderer.refusal(*self._refused, self._seq)
                else:
                    data = self._renderer.desired_state(self.run_id, self.uid, self._seq)
            except NotLeader:
                return  # all streams are about to be ended with the reason
            except Exception as error:  # noqa: BLE001 -- it is logged there
                self._engine.fail(self.run_id, "was sent to its nodes", error)
                return
            if data:
                data = b"".join((*self._extras, data))
                self._extras = ()
                try:  # the reader handles the end of the stream, not the writer
                    await self._context.write(data)
                except (grpc.RpcError, grpc.aio.UsageError, grpc.aio.InternalError, asyncio.InvalidStateError):
                    return


class RendezvousStreams:
    """All open Join streams."""

    def __init__(self, leader_gate: LeaderGate, hosting: Hosting = STANDING, shares: Shares | None = None) -> None:
        self._leader_gate = leader_gate
        self._shares = Shares(Limits()) if shares is None else shares
        self._hosting = hosting
        self._batches = Batches()
        self._renderer: Renderer | None = None
        self._open: dict[asyncio.Task[Any], JoinStream] = {}
        self._sweeping: asyncio.Task[None] | None = None  # while there are any
        self._ending = ""  # why this daemon ends all streams

    def __len__(self) -> int:
        return len(self._open)

    async def join(self, _: object, context: Context) -> None:
        """Serve one Join stream (raw bytes)."""
        engine = await self._engine_for(context)
        if self._renderer is None or self._renderer.engine is not engine:
            self._renderer = Renderer(engine, self._hosting)
        task = asyncio.current_task()
        assert task is not None
        stream = self._open[task] = JoinStream(engine, self._renderer, context, self._shares)
        if self._sweeping is None:
            self._sweeping = asyncio.create_task(self._sweep_for_ever())
        try:
            await stream.serve()
            await stream.finish_writing()
        except BadRequest as refusal:
            log.info(
                "a node is refused: %s", refusal, extra={"run_id": stream.run_id, "peer": real_peer(context.peer())}
            )
            await stream.abort(grpc.StatusCode.INVALID_ARGUMENT, str(refusal))
        except Forbidden as refusal:
            await stream.abort(grpc.StatusCode.PERMISSION_DENIED, str(refusal))
        except NotServed as refusal:
            await stream.abort(stream.unserved_code, str(refusal))
        except asyncio.CancelledError:
            if (why := self._why_ended(stream)) is not None:
                await stream.abort(*why)
            raise
        finally:
            stream.end()
            del self._open[task]
            if not self._open and self._sweeping is not None:
                self._sweeping.cancel()
                self._sweeping = None

    async def _engine_for(self, context: Context) -> Engine:
        """Return the engine when a new stream may begin, or end the stream if this daemon does not lead."""
        if len(self._open) > CROWD:
            await self._batches.wait()
        try:
            return self._leader_gate.engine
        except NotLeader:
            async with refusals(context):  # this scope would cost too much for each stream
                raise

    def _why_ended(self, stream: JoinStream) -> tuple[grpc.StatusCode, str] | None:
        """Return why this daemon has ended a stream. None: the node has."""
        if self._ending:
            return grpc.StatusCode.UNAVAILABLE, self._ending
        if stream.failed:
            return stream.unserved_code, stream.failed
        denied = refusal_of_open_call()
        if denied is not None:
            stream.deny()
        return denied

    async def end_all(self, why: str) -> None:
        """End all streams with this reason. No node is lost because of it."""
        self._ending = why
        tasks = list(self._open)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=CLOSE_S)
        self._ending = ""
        self._renderer = None  # it refers to the engine and all its jobs

    async def _sweep_for_ever(self) -> None:
        """End unused streams. A stream without any message belongs to no node, and would stay open for ever."""
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(SWEEP_S)
            for stream in list(self._open.values()):
                stream.end_if_idle(loop.time())
