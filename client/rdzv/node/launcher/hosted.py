"""The daemon that this launcher may host: for `--standalone`, at a fixed endpoint, or as one that moves."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

from rdzv.net.arbiters import format_place
from rdzv.net.endpoints import Endpoint
from rdzv.node.agent import facts
from rdzv.node.hosting.daemon_log import DaemonLog
from rdzv.node.hosting.host import HostingPolicy, make_host
from rdzv.node.hosting.host_plan import host_plan
from rdzv.node.hosting.host_rule import HostingError
from rdzv.node.hosting.moving import Meeting, watch_leader
from rdzv.node.hosting.own_daemon import DaemonCommand, NotServing, OwnDaemon, alone
from rdzv.node.hosting.record import daemon_environ, script_text, why_line
from rdzv.node.launcher.context import NodeContext
from rdzv.node.processes import supervisor as processes
from rdzv.node.processes.spawner_process import SpawnError
from rendezvousd.common.job_records import CLOSE_S

OWN_DAEMON = "daemon"  # name of the helper process
LOOPBACK = "127.0.0.1"
ALONE_END_S = CLOSE_S + 0.2  # for the daemon of --standalone to write the job's record


class HostedDaemon:
    """Runs rdzv.node.hosting for a launcher, and knows the endpoints of the job's daemon."""

    _supervisor: processes.Supervisor

    def __init__(self, node: NodeContext, meeting: Meeting | None, left_out: Callable[[int], None]) -> None:
        """`meeting`: how this node takes part if the daemon moves. `left_out` is called with a round that was sealed
        without this node."""
        self._node = node
        self.endpoints = node.options.endpoints
        self.meeting = meeting
        self._log = DaemonLog(node.options.log_dir, node.warn)
        self.watch = watch_leader(meeting, left_out)
        plan = host_plan(node.options)
        self._host = make_host(
            plan, meeting, self.watch, self._start_process, log=self._log.put, news=node.inform, serves=self._retry
        )
        self._standalone: tuple[OwnDaemon, asyncio.Task[Endpoint]] | None = None
        self._keeping: asyncio.Task[None] | None = None
        self._has_hosted = False
        self.script = script_text(node.options)

    @property
    def address(self) -> str:
        """Return where workers and rdzvctl find the daemon, as a value of `--rdzv-endpoint`."""
        return format_place(self._node.options.arbiter or self.endpoints)

    @property
    def hosts(self) -> bool:
        """Return whether the job depends on a daemon that runs on this node."""
        return self._host is not None and self._host.hosts

    @property
    def may_start(self) -> bool:
        """Return whether a daemon may be about to start on this node."""
        return self._host is not None and self._host.may_start

    async def start(self, supervisor: processes.Supervisor) -> None:
        """Begin to start the daemon if this node has to, without waiting until it serves."""
        self._supervisor, options = supervisor, self._node.options
        if options.standalone:
            listen, lease = (Endpoint(LOOPBACK, 0),), alone(leases=options.on_daemon_loss == "stop")
            daemon = OwnDaemon(self._start_process, listen, lease, self._log.put)
            self._standalone = daemon, self._node.tasks.create_task(daemon.start())
            await asyncio.sleep(0)
        elif self._host is not None:
            self._node.tasks.create_task(self._run(self._host))
            await asyncio.sleep(0)

    async def find_endpoints(self) -> None:
        """Return when `endpoints` is final. The daemon of `--standalone` has its port only when it serves."""
        if self._standalone is not None:
            daemon, starting = self._standalone
            self.endpoints = (await starting,)
            self._keeping = self._node.tasks.create_task(daemon.keep())

    def served_by(self, node_name: str) -> None:
        """Note which node hosts the daemon that has replied last; empty: it is a standing daemon."""
        if self._host is not None:
            self._host.served_by(node_name)

    def hurry(self) -> None:
        """Let `end` wait for no other node."""
        if self._host is not None:
            self._host.hurry()

    async def end(self) -> None:
        """End the daemon, after the other nodes have received their last messages."""
        if self._host is not None:
            await self._host.end()
        if self._standalone is not None and self._keeping is not None:
            self._keeping.cancel()
            await self._standalone[0].end(asyncio.Event(), ALONE_END_S)

    async def why_line(self) -> str:
        """After `end`, return the line that names the command for the job's record. Empty: there is none here."""
        state = self._node.agent().desired_state
        if not self._has_hosted or state is None:
            return ""
        return await why_line(state.run_id or self._node.options.run_id, state.job_uid, os.environ)

    def close(self) -> None:
        self._log.close()

    def _retry(self) -> None:
        if self._node.has_started():
            self._node.session().retry()

    async def _start_process(self, command: DaemonCommand, stderr: int, pass_fds: tuple[int, int]) -> None:
        await self._supervisor.stop_helper(OWN_DAEMON)  # its end may not be known yet
        self._has_hosted = True
        environ = daemon_environ(self._node.options)
        try:
            await self._supervisor.start_helper(OWN_DAEMON, command(3, 4), environ, pass_fds, stderr=stderr)
        except SpawnError as error:
            raise NotServing(str(error)) from error

    async def _run(self, host: HostingPolicy) -> None:
        self._log.open()
        try:
            await host.run()
        except HostingError as error:
            self._node.apply_soon(facts.CannotHost(text=str(error)))
