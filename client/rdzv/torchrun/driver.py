"""A node whose workers belong to torch's agent; `rdzv.node.agent` makes the decisions.

torch's agent learns of a round from `next_assignment`, and that it must stop its workers from `stop_requested`. When it
asks for the next assignment, its workers have stopped. All calls belong to one event loop, but any thread may read
`stop_requested`.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
import uuid
from collections.abc import Callable
from functools import partial

from rdzv.net import credentials
from rdzv.net.address import store_address
from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.node.agent import facts, model, orders
from rdzv.node.cli.node_options import NodeOptions
from rdzv.node.connection.agent_config import agent_config
from rdzv.node.connection.convert import identity
from rdzv.node.connection.driver import NodeDriver, WorkerOrder
from rdzv.node.connection.worker_token import WorkerTokenFile
from rdzv.node.hosting.host_plan import host_plan
from rdzv.node.hosting.moving import Meeting
from rdzv.node.processes.ports import StoreOpenError
from rdzv.node.processes.scratch import Scratch
from rdzv.torchrun.bootstrap import Stores
from rdzv.torchrun.session_process import ProxiedNode, SessionProcess
from rendezvousd.common.backports import assert_never
from rendezvousd.common.model import WorkerGroupPhase

log = logging.getLogger("rdzv.torchrun")

OPEN_S = 30.0  # to open a store; it takes milliseconds, or more on a busy host


class JobOver(Exception):
    """This node has left the job. `over` is the job's end, or the node's removal. It is None if the node leaves by
    itself: no daemon answered, a daemon refused it, or the launcher ends."""

    def __init__(self, text: str, over: model.Ended | model.Removed | None) -> None:
        super().__init__(text)
        self.over = over


class TorchNode(NodeDriver):
    """The torchrun counterpart of rdzvrun's Launcher. `run` returns after `close`."""

    def __init__(self, options: NodeOptions, meeting: Meeting | None) -> None:
        super().__init__()
        self.stop_requested = False  # for the workers of the last assignment
        self.run_id = ""  # that the daemon has chosen: of its only job, or this command's own; empty: as in the options
        self.waits_for = ""  # why there is no assignment yet, to print
        self._stores = Stores(options.rdzv_conf.master_port_range)
        self._running = ""  # the round whose workers torch's agent runs, or is about to start
        self._finished = False  # all workers have succeeded; torch's agent will start no more
        self._environ = dict(os.environ)  # before the variables of workers are set, which have another token
        self._scratch: Scratch | None = None
        self._token_file: WorkerTokenFile | None = None
        self._following: asyncio.Task[None] | None = None  # keeps that file up to date
        self._changed = asyncio.Event()
        self._closed = asyncio.Event()
        node_uid = uuid.uuid4().hex
        member = ProxiedNode(options, identity(options, node_uid), time.monotonic(), host_plan(options), meeting)
        connect = partial(SessionProcess, member, on_later_round=self._left_out, on_host=self._host_reported)
        config = agent_config(options, node_uid, options.endpoints)
        self._begin(config, connect, partial(store_address, options.local_addr, options.endpoints))

    async def run(self) -> None:
        """Keep the session until the node has left the job, then wait for `close`."""
        try:
            async with self._tasks:
                self._start()
                await self._ended()
                await self._closed.wait()
                if self._following is not None:
                    self._following.cancel()
        finally:
            self._stop_timer()
            self._stores.close()
            if self._scratch is not None:
                self._scratch.remove()

    # -------------------------------------------------------------------------------------------- calls of the handler

    async def next_assignment(self) -> tuple[model.Assignment, model.Cause | None]:
        """Return the next assignment, and why the last round broke. The caller has stopped all workers. Raises
        JobOver."""
        self._report_no_workers()
        await self._until(lambda: self._end is not None or self._assignment() is not None)
        seat = self._assignment()
        if self._end is not None or seat is None:
            raise self._over()
        self._running, self.stop_requested = seat.round_uid, False
        desired_state = self._agent.desired_state
        return seat, desired_state.cause if desired_state is not None else None

    @property
    def job_uid(self) -> str:
        """Return the identity of the job; empty: not known yet."""
        return self._agent.watermark.job_uid

    async def token_file(self, run_id: str) -> str:
        """Return the file with the workers' token, which follows this node's own token. Empty: the token cannot be
        replaced, or there is no directory for the file."""
        if self._token_file is None and credentials.may_be_replaced(self._environ):
            try:
                self._scratch = await run_blocking(Scratch, within_s=OPEN_S)
                self._token_file = WorkerTokenFile(self._scratch.path, run_id, self._environ)
                await run_blocking(self._token_file.write, within_s=OPEN_S)
            except (OSError, TimeoutError) as error:
                self._token_file = None
                log.warning("rendezvousd: workers cannot get another token while they run: %s", error)
                return ""
            self._following = self._tasks.create_task(self._token_file.follow())
        return "" if self._token_file is None else self._token_file.path

    async def started(self) -> None:
        """Report that the workers of the round are running."""
        self._apply(facts.WorkersStarted(round_uid=self._running))

    async def succeeded(self) -> None:
        """Report that all workers have succeeded, and that this node will start no more."""
        self._finished = True
        worker_group = self._agent.worker_group
        if worker_group is not None and worker_group.round_uid == self._running:
            for local_rank in range(worker_group.assignment.slots):
                now = self._loop.time()
                ended = facts.WorkerEnded(
                    round_uid=worker_group.round_uid, local_rank=local_rank, exit_code=0, signal=0, at=now
                )
                self._apply(ended)
        self._running = ""
        self._report_no_workers()

    async def wait_for_others(self) -> None:
        """Return when the job no longer needs this node, whose workers have succeeded."""
        await self._until(lambda: self._end is not None or not self._agent.succeeded)

    async def leave(self, reason: str) -> None:
        """Leave the job. Return when the daemon knows, or cannot be reached. The caller has stopped all workers."""
        if not isinstance(self._agent.final_status, model.Ended):
            self._apply(facts.LeaveRequested(signal=0, reason=reason))
        self._running = ""
        self._report_no_workers()
        await self._until(lambda: self._end is not None)

    async def close(self) -> None:
        """End `run`, and cancel all waiting calls."""
        self._closed.set()
        if not self._exit.done():
            self._exit.set_result(orders.Exit(code=1, text="closed"))
            self._changed.set()

    def _assignment(self) -> model.Assignment | None:
        """Return the assignment whose workers must start now, if there is one."""
        worker_group = self._agent.worker_group
        if (
            worker_group is None
            or not worker_group.spawned
            or worker_group.terminated
            or worker_group.stop_at is not None
        ):
            return None
        return worker_group.assignment

    def _report_no_workers(self) -> None:
        worker_group = self._agent.worker_group
        if worker_group is None or worker_group.terminated:
            return
        if worker_group.stop_at is not None:
            self._apply(facts.WorkersGone(round_uid=worker_group.round_uid))
        elif worker_group.phase in (WorkerGroupPhase.STARTING, WorkerGroupPhase.RUNNING):
            self._apply(facts.WorkersStopped(round_uid=worker_group.round_uid))

    def _over(self) -> JobOver:
        text = self._end.text if self._end is not None else "closed"
        return JobOver(text, self._agent.final_status)

    # -------------------------------------------------------------------------------------------- facts

    def _host_reported(self, what: str, text: str) -> None:
        if what == "cannot_host":
            self._apply(facts.CannotHost(text=text))
        else:
            log.log(logging.WARNING if what == "warning" else logging.INFO, "rendezvousd: %s", text)

    def _after_step(self) -> None:
        if self._agent.desired_state is not None:
            self.run_id = self._agent.desired_state.run_id or self.run_id
        self._leave_when_finished()
        self._changed.set()

    def _leave_when_finished(self) -> None:
        """Leave the job if the other nodes need new workers. This node has none, and they must not wait for it."""
        agent = self._agent
        if self._finished and not agent.succeeded and agent.no_processes and not agent.leaving_for_good:
            self._apply(facts.LeaveRequested(signal=0, reason="its workers have all succeeded"))

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._changed.clear()
            await self._changed.wait()

    # -------------------------------------------------------------------------------------------- orders

    def _execute_on_workers(self, order: WorkerOrder) -> None:
        """Handle Stop and PrepareStop. `next_assignment` returns by itself, and torch's agent has its own grace."""
        if isinstance(order, orders.PrepareStop):
            self._apply(facts.StopPromised(round_uid=order.round_uid, refusal=messages.OF_TORCHRUN))
        if not isinstance(order, orders.Stop):
            return
        if self._running == order.round_uid:
            self.stop_requested = True
        else:  # torch's agent does not know the round, or has stopped its workers already
            self._apply(facts.WorkersGone(round_uid=order.round_uid))

    def _log(self, line: orders.LogLine) -> None:
        match line.topic:
            case orders.Topic.WAIT:
                self.waits_for = line.text
                log.debug("rendezvousd: %s", line.text)
            case orders.Topic.NEWS:
                log.info("rendezvousd: %s", line.text)
            case orders.Topic.CAUSE | orders.Topic.WARN:
                log.warning("rendezvousd: %s", line.text)
            case _:
                assert_never(line.topic)

    async def _serve_store(self, offer_id: str, address: str) -> int:
        try:
            return await run_blocking(lambda: self._stores.open(offer_id, address), within_s=OPEN_S)
        except TimeoutError:
            raise StoreOpenError(f"no store within {OPEN_S:g} s") from None
        except RuntimeError as error:  # torch raises RuntimeError
            raise StoreOpenError(str(error)) from error

    async def _close_store(self, offer_id: str) -> None:
        self._stores.drop(offer_id)
