"""What the options say about the host of the daemon."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from rdzv.compat.swallowed import suppress
from rdzv.net import credentials
from rdzv.net.address import outward_address
from rdzv.net.arbiters import Etcd, Folder
from rdzv.net.endpoints import DEFAULT_PORT, is_loopback
from rdzv.net.interfaces import host_address
from rdzv.net.run_blocking import SLOW_AGAIN_S, run_blocking, run_slow
from rdzv.node.agent import messages
from rdzv.node.cli.node_options import Described, NodeOptions
from rdzv.node.cli.rdzv_conf import DEFAULT_JOIN_S, QUIET_BOUND_S
from rdzv.node.cli.rendezvous import MASTER, NO_RUN_ID
from rdzv.node.hosting.host_rule import HostRule, find_host, is_host
from rdzv.node.hosting.hosting import REFUSED_S, SERVER_CERT, HostPlan, lacks_certificate
from rdzv.node.hosting.loopback import at_first_host, opens, stays_without_peers
from rdzv.node.hosting.meeting import meet
from rdzv.node.hosting.moving import Meeting
from rdzv.node.hosting.own_daemon import NotServing
from rendezvousd.common import aio
from rendezvousd.common.folder_tree import hangs

ETCD_START_S = 3.0  # launch scripts start etcd and the launchers together
LOOK_UP_S = 5.0
ASK_S = 0.2  # between two attempts; later the pause grows to five times this
STANDING = "a plain rendezvousd listens on loopback only: start it as `rendezvousd --secure`"
GATEWAY = (
    "if no node owns this address, as behind a gateway: name the first node's own, or give it --host-daemon=always"
)


async def find_meeting(options: Described, warn: Callable[[str], None]) -> tuple[Described, Meeting | None]:
    """Return the options with their arbiter, and how this node takes part there. None: they name no arbiter. Raises
    CannotHost and NotServing."""
    if (etcd := options.maybe_etcd) is not None and await _names_etcd(options, etcd, warn):
        options = replace(options, arbiter=etcd, endpoints=())
    if (arbiter := options.arbiter) is None:
        options = at_first_host(options, os.environ)
        if await stays_without_peers(options, os.environ) or needs_host_address(options):
            with suppress(TimeoutError):
                options = replace(options, local_addr=await run_blocking(host_address, within_s=LOOK_UP_S) or None)
        await _drop_foreign_token(options)
        return options, None
    options = replace(
        options, run_id=options.run_id or NO_RUN_ID, run_id_given=options.run_id_given or not options.run_id
    )
    slow = hangs(arbiter.path) if isinstance(arbiter, Folder) else f"looking up {arbiter} takes long"
    try:
        async with aio.timeout(options.rdzv_conf.join_s or DEFAULT_JOIN_S):
            meeting = await run_slow(partial(meet, options), slow=lambda: warn(slow))
    except TimeoutError:
        raise NotServing(slow) from None
    return replace(options, warnings=(*options.warnings, *meeting.warnings)), meeting


async def _drop_foreign_token(options: NodeOptions) -> None:
    """Let a job of one node that hosts its daemon use its own token, if the user's is only for another daemon."""
    if options.has_peers or (plan := host_plan(options)) is None or not credentials.is_given():
        return
    with suppress(TimeoutError):
        async with aio.timeout(LOOK_UP_S):
            if await run_blocking(credentials.lacks_key, within_s=None) and await find_host(plan.rule, REFUSED_S):
                credentials.use_own()


async def _names_etcd(options: NodeOptions, etcd: Etcd, warn: Callable[[str], None]) -> bool:
    """Return whether the endpoint names an etcd, once a server answers there or this node has to host a daemon. Raises
    NotServing after the join timeout."""
    from rdzv.node.hosting.etcd_or_daemon import is_etcd  # few launchers need its imports

    time, plan = asyncio.get_running_loop().time, host_plan(options)
    late_at = warn_at = time() + ETCD_START_S
    give_up_at = time() + (options.rdzv_conf.join_s or DEFAULT_JOIN_S)
    silence = f"neither an etcd nor a daemon answers at {', '.join(map(str, etcd.members))}"
    while (found := await run_blocking(partial(is_etcd, etcd, options.endpoints), within_s=None)) is None:
        is_late = time() >= min(late_at, give_up_at)
        if is_late and plan and not etcd.access and await run_blocking(partial(is_host, plan.rule), within_s=None):
            return False
        if time() >= give_up_at:
            raise NotServing(silence)
        if time() >= warn_at:
            warn(messages.no_daemon(silence, give_up_at - time(), ""))
            warn_at = time() + SLOW_AGAIN_S
        await asyncio.sleep(5 * ASK_S if is_late else ASK_S)
    return found


def host_plan(options: NodeOptions) -> HostPlan | None:
    """Return when this node hosts the daemon. None: never."""
    if not options.endpoints or options.host_daemon == "never":
        return None
    if options.is_default_endpoint and options.node_rank and options.host_daemon == "auto":
        return None  # the command of node 0 identifies the job
    rule = HostRule(
        when=options.host_daemon,
        endpoints=options.endpoints,
        node_rank=options.node_rank,
        is_master_addr=options.is_master_addr,
        one_node=not options.has_peers,
        is_open=options.has_peers and opens(options.endpoints, options.local_addr, os.environ),
        # the other nodes may have only --master-addr, whose default port is another one
        second_port=DEFAULT_PORT if options.is_default_endpoint and options.endpoints[0] == MASTER else 0,
    )
    return HostPlan(
        rule=rule,
        run_id=options.run_id,
        node_name=options.node_name,
        is_named=options.run_id_given and options.run_id != NO_RUN_ID,
        command=options.command,
        expects_survivors=options.rdzv_conf.last_call_max_s is None
        or options.rdzv_conf.last_call_max_s >= QUIET_BOUND_S,
        shares_port=options.is_master_addr or options.node_rank is not None,  # torchrun's static rendezvous
    )


def needs_host_address(options: NodeOptions) -> bool:
    """Return whether this node hosts a daemon at localhost for other hosts, and was given no address. The route to such
    a daemon does not show the address."""
    if options.local_addr is not None or (plan := host_plan(options)) is None:
        return False
    is_any_address = options.has_peers and options.endpoints[0].host == "0.0.0.0"
    return plan.rule.is_open or (is_any_address and outward_address() is None)


def host_hint(options: NodeOptions) -> str:
    """Return how to get a daemon at the endpoint, for the line of a node that finds none; empty: it has its own."""
    if options.arbiter is not None and lacks_certificate():
        return f"with TLS, only a node that has {SERVER_CERT} hosts it"
    if not options.endpoints:
        return ""
    host = options.endpoints[0].host
    if len(options.endpoints) > 1:
        return f"start rendezvousd on {host}\n  {STANDING}"
    if options.host_daemon == "never" and is_loopback(host):
        return f"start rendezvousd on {host}"
    hint = f"{host} hosts it when rdzvrun or rendezvousd runs there"
    hint = "node 0 hosts it when rdzvrun runs there" if options.is_master_addr else hint
    if is_loopback(host):
        return hint
    if options.is_master_addr and options.max_nodes == 1:
        return "this job has one node, and --master-addr names another host; give each node --nnodes=N"
    closed = f"if rdzvrun there has localhost or no endpoint: give it --local-addr={host}"
    return "\n  ".join((hint, STANDING, GATEWAY, closed))
