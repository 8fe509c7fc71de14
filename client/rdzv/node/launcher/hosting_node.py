"""The part of a launcher that starts a daemon on its node."""

from __future__ import annotations

import asyncio
import contextlib
import os
from typing import TYPE_CHECKING

from rdzv.net.endpoints import Endpoint, is_loopback
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import facts, messages, model, orders
from rdzv.node.cli.options import Options
from rdzv.node.connection.driver import NodeDriver
from rdzv.node.hosting.daemon_log import DaemonLog
from rdzv.node.hosting.host_plan import host_plan
from rdzv.node.hosting.host_rule import CannotHost
from rdzv.node.hosting.hosting import DaemonHost
from rdzv.node.hosting.moving import Meeting, MovingHost, watch_leader
from rdzv.node.hosting.own_daemon import Command, NotServing
from rdzv.node.processes.spawner_process import SpawnError
from rdzv.node.processes.supervisor import Supervisor
from rendezvousd.common.model import WaitReason

if TYPE_CHECKING:
    from rdzv.node.connection.session import Session

LONELY_S = 5.0  # a node that waits this long for others may be at the wrong endpoint
LOG_S = 2.0  # to open the daemon's log; the file system may hang
OWN_DAEMON = "daemon"  # name of the helper process


class HostingNode(NodeDriver):
    """A node that may host the daemon of its job."""

    _session: Session
    _supervisor: Supervisor

    def __init__(self, options: Options, meeting: Meeting | None) -> None:
        """`meeting`: how it takes part if the daemon moves."""
        super().__init__()
        self._options = options
        self._early: list[facts.Fact] | None = []  # facts from before the agent existed
        self._endpoints: tuple[Endpoint, ...] = options.endpoints
        self._may_be_closed = options.max_nodes > 1 and bool(options.endpoints)  # until it is checked
        self._daemon_log = DaemonLog(options.log_dir, self._warn)
        self._meeting, self._watch = meeting, watch_leader(meeting, self._left_out)
        self._host = self._daemon_host()

    def _apply_soon(self, fact: facts.Fact) -> None:
        """Apply a fact, or keep it until there is an agent."""
        if self._early is not None:
            self._early.append(fact)
        else:
            self._apply(fact)

    def _warn(self, text: str) -> None:
        self._log(orders.LogLine(orders.Topic.WARN, text))

    def _inform(self, text: str) -> None:
        self._log(orders.LogLine(orders.Topic.NEWS, text))

    def _daemon_host(self) -> DaemonHost | MovingHost | None:
        """Return what may host the daemon here. None: this node never does."""
        plan, log = host_plan(self._options), self._daemon_log.put
        if self._meeting is not None and self._watch is not None and self._meeting.may_host:
            return MovingHost(self._meeting, self._watch, self._start_daemon, log=log, news=self._inform)
        if plan is None:
            return None
        return DaemonHost(plan, self._start_daemon, log=log, news=self._inform, serves=self._retry)

    async def _warn_of_loopback(self) -> None:
        """Warn if this node waits for others that cannot reach the daemon."""
        await asyncio.sleep(LONELY_S)
        desired_state = self._agent.desired_state
        status = desired_state.status if desired_state is not None else None
        gathers = isinstance(status, model.Waiting) and status.reason is WaitReason.GATHERING
        if gathers:
            self._warn_if_closed()

    def _apply(self, fact: facts.Fact) -> None:
        super()._apply(fact)
        if isinstance(fact, facts.DesiredStateReceived) and isinstance(fact.desired_state.status, model.Assignment):
            hosts = fact.desired_state.hosted_by == self._options.node_name
            if hosts and fact.desired_state.status.group_size == 1 and self._options.local_addr is None:
                self._warn_if_closed()  # with --nnodes=1:N it does not wait for the others
            self._may_be_closed = False

    def _warn_if_closed(self) -> None:
        if self._may_be_closed and all(is_loopback(endpoint.host) for endpoint in self._endpoints):
            plan = host_plan(self._options)
            if plan is None or not plan.rule.is_open:
                self._warn(messages.only_local(str(self._endpoints[0])))
        self._may_be_closed = False

    def _retry(self) -> None:
        if self._early is None:
            self._session.retry()

    async def _start_daemon(self, command: Command, stderr: int, pass_fds: tuple[int, int]) -> None:
        await self._supervisor.stop_helper(OWN_DAEMON)  # its end may not be known yet
        try:
            await self._supervisor.start_helper(OWN_DAEMON, command(3, 4), os.environ, pass_fds, stderr=stderr)
        except SpawnError as error:
            raise NotServing(str(error)) from error

    async def _host_daemon(self, host: DaemonHost | MovingHost) -> None:
        with contextlib.suppress(TimeoutError):
            await run_blocking(self._daemon_log.open, within_s=LOG_S)
        try:
            await host.run()
        except CannotHost as error:
            self._apply_soon(facts.CannotHost(text=str(error)))
