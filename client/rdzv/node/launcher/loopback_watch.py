"""Warn if other nodes cannot reach the daemon, because its endpoint is a loopback address."""

from __future__ import annotations

import asyncio

from rdzv.net.endpoints import is_loopback
from rdzv.node import messages
from rdzv.node.agent import model
from rdzv.node.hosting.host_plan import host_plan
from rdzv.node.hosting.loopback import hosts_alone
from rdzv.node.launcher.context import NodeContext
from rdzv.node.launcher.hosted import HostedDaemon
from rendezvousd.common.model import WaitReason

LONELY_S = 5.0  # a node that waits this long for others may be at the wrong endpoint
LATE_S = 20.0  # the launchers of one allocation have started by then


class LoopbackWatch:
    """Prints each of its two warnings once at most: when the node stays alone, or forms a round alone."""

    def __init__(self, node: NodeContext, hosted: HostedDaemon) -> None:
        self._node, self._hosted = node, hosted
        self._may_be_closed = node.options.has_peers and bool(node.options.endpoints)  # until it is checked

    async def run(self) -> None:
        """Warn if this node waits for others that cannot reach the daemon."""
        for pause_s, is_late in ((LONELY_S, False), (LATE_S - LONELY_S, True)):
            await asyncio.sleep(pause_s)
            desired_state = self._node.agent().desired_state
            status = desired_state.status if desired_state is not None else None
            gathers = isinstance(status, model.Waiting) and status.reason is WaitReason.GATHERING
            if gathers and is_late:
                self._warn_if_closed()
            is_alone = gathers or (isinstance(status, model.Assignment) and not status.has_peers)
            if (
                is_alone
                and self._hosted.hosts
                and (text := hosts_alone(self._node.options, self._node.environ, is_late=is_late))
            ):
                self._node.warn(text)
                return

    def received(self, desired: model.DesiredState) -> None:
        """Warn if this node hosts the daemon, and gets a seat without peers. With --nnodes=1:N it does not wait."""
        if isinstance(desired.status, model.Assignment):
            hosts = desired.hosted_by == self._node.options.node_name
            if hosts and not desired.status.has_peers and self._node.options.local_addr is None:
                self._warn_if_closed()
            self._may_be_closed = False

    def _warn_if_closed(self) -> None:
        if self._may_be_closed and all(is_loopback(endpoint.host) for endpoint in self._hosted.endpoints):
            plan = host_plan(self._node.options)
            if plan is None or not plan.rule.is_open:
                self._node.warn(messages.only_local(str(self._hosted.endpoints[0])))
        self._may_be_closed = False
