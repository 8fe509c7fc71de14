"""The interface of a daemon that a node may host, and the choice between its two policies."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from rdzv.node.connection.leader_watch import LeaderWatch
from rdzv.node.hosting.hosting import DaemonHost, HostPlan
from rdzv.node.hosting.moving import Meeting, MovingHost
from rdzv.node.hosting.own_daemon import StartDaemon


class HostingPolicy(Protocol):
    """Starts and ends the daemon of this node. The launcher and the torchrun backend run it beside their session."""

    @property
    def may_start(self) -> bool:
        """Return whether a daemon may be about to start here, so that the node need not print that it waits for one."""

    @property
    def hosts(self) -> bool:
        """Return whether the job depends on a daemon that runs on this node."""

    async def run(self) -> None:
        """Host the daemon whenever this node has to, until cancelled. Raises HostingError."""

    def served_by(self, node_name: str) -> None:
        """Note which node hosts the daemon that has just replied; empty: it is a standing daemon."""

    async def end(self) -> None:
        """End the daemon, after the other nodes have received their last messages, or at once after `hurry`."""

    def hurry(self) -> None:
        """Do not wait for other nodes."""


def make_host(
    plan: HostPlan | None,
    meeting: Meeting | None,
    watch: LeaderWatch | None,
    start: StartDaemon,
    *,
    log: Callable[[str], None],
    news: Callable[[str], None],
    serves: Callable[[], None],
) -> HostingPolicy | None:
    """Return the host for a daemon at a fixed endpoint (`plan`), or for one that moves (`meeting` and its `watch`).
    None: this node never hosts. `log` is called with each line of the daemon's log, `news` with lines for users, and
    `serves` when a daemon at the fixed endpoint serves."""
    if meeting is not None and watch is not None and meeting.may_host:
        return MovingHost(meeting, watch, start, log=log, news=news)
    return None if plan is None else DaemonHost(plan, start, log=log, news=news, serves=serves)
