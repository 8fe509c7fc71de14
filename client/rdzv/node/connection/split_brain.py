"""Protection against split brain: daemons without a common backend must not serve nodes of one job.

There are two signs. A daemon was already up while another one still answered, so it is not a restart of that one. Or
two endpoints lead under different names.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence

import grpc

from rdzv.compat.swallowed import log_swallowed
from rdzv.net import credentials
from rdzv.net.address import addresses
from rdzv.net.channels import OPTIONS
from rdzv.net.endpoints import Endpoint
from rdzv.net.run_blocking import run_blocking
from rendezvousd.common.calls import GET_DAEMON, serialize
from rendezvousd.v1 import rendezvous_pb2 as pb

# Two daemons have two clocks, and a daemon may reuse a reply for half a second. A smaller difference proves nothing.
SLACK_S = 2.0
REPLY_S = 5.0

REMEDY = "several daemons behind one --rdzv-endpoint must share an etcd (rendezvousd --backend etcd)"


class LeaderIdentity:
    """The daemon that serves this node, as known from its replies."""

    def __init__(self) -> None:
        self.daemon_id = ""
        self._answered_at = -math.inf
        self.endpoint: Endpoint | None = None

    def check(self, endpoint: Endpoint, daemon_id: str, up_s: float, now: float, sent_at: float | None) -> str:
        """Return why this node must not use the daemon; empty: it may. `up_s`: how long the daemon has been leading.

        `sent_at` is the time of the report that the daemon has answered, if known. The arrival of the reply proves
        nothing, because a node that was frozen may read it long after that daemon has died.

        Rule "One leader": A node never switches to a daemon with another backend if that daemon was already up while
        the node's own daemon still answered.
        Why: Two daemons without a common backend would form two rounds of one job.
        Checked in tests/daemon/wire/test_split_brain.py.
        """
        if self.daemon_id and daemon_id != self.daemon_id and up_s > now - self._answered_at + SLACK_S:
            return (
                f"it does not know the daemon at {self.endpoint}, which served this node while this one was up; "
                + REMEDY
            )
        self.daemon_id = daemon_id
        self.endpoint = endpoint
        if sent_at is not None:
            self._answered_at = sent_at
        return ""


async def foreign_daemon(endpoints: Sequence[Endpoint], daemon_id: str) -> str:
    """Return an error text if a daemon at one of these endpoints leads under another name; empty: none was found."""
    try:
        listed = await run_blocking(
            lambda: [each for endpoint in endpoints for each in addresses(endpoint)], within_s=REPLY_S
        )
    except TimeoutError:
        log_swallowed()
        return ""
    if len(listed) == 1:
        return ""
    views = await asyncio.gather(*map(get_daemon, listed))
    for endpoint, view in zip(listed, views, strict=True):
        if view is not None and view.leads and view.daemon_id not in ("", daemon_id):
            return f"the daemon at {endpoint} does not know the one that serves this node; {REMEDY}"
    return ""


async def get_daemon(endpoint: Endpoint) -> pb.DaemonView | None:
    """Return the daemon's description of itself. None: it has not replied."""
    try:
        async with await credentials.aio_channel(endpoint, OPTIONS) as channel:
            call = channel.unary_unary(GET_DAEMON, serialize, pb.DaemonView.FromString)
            view: pb.DaemonView = await call(pb.GetDaemonRequest(), timeout=REPLY_S, metadata=credentials.metadata())
            return view
    except (grpc.aio.AioRpcError, OSError):
        log_swallowed()
        return None
