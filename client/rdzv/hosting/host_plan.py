"""What the options say about the host of the daemon."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from rdzv.cli.options import Options
from rdzv.cli.rdzv_conf import DEFAULT_JOIN_S, TORCH_STORE
from rdzv.cli.rendezvous import NO_RUN_ID, without_notes
from rdzv.hosting.host_rule import CannotHost, HostRule
from rdzv.hosting.hosting import HostPlan
from rdzv.hosting.meeting import is_etcd, meet
from rdzv.hosting.moving import Meeting
from rdzv.net.arbiters import Folder
from rdzv.net.run_blocking import run_blocking, run_slow
from rendezvousd import aio
from rendezvousd.folder_tree import hangs

_USUAL_S = 30.0  # the default of last_call_max


async def find_meeting(options: Options, warn: Callable[[str], None]) -> tuple[Options, Meeting | None]:
    """Return the options with their arbiter, and how this node takes part there. None: they name no arbiter. Raises
    CannotHost."""
    if (etcd := options.maybe_etcd) is not None and await run_blocking(partial(is_etcd, etcd), within_s=None):
        notes = (
            it for it in without_notes(options.notes, TORCH_STORE[1:]) if not it.endswith("daemon is used instead")
        )
        options = replace(options, arbiter=etcd, endpoints=(), notes=tuple(notes))
    if (arbiter := options.arbiter) is None:
        return options, None
    options = replace(
        options, run_id=options.run_id or NO_RUN_ID, run_id_given=options.run_id_given or not options.run_id
    )
    call = partial(
        meet,
        arbiter,
        options.rdzv_conf,
        run_id=options.run_id,
        node_name=options.node_name,
        max_nodes=options.max_nodes,
        local_addr=options.local_addr,
        may_host=options.host_daemon != "never",
    )
    slow = hangs(arbiter.path) if isinstance(arbiter, Folder) else f"looking up {arbiter} takes long"
    try:
        async with aio.timeout(options.rdzv_conf.join_s or DEFAULT_JOIN_S):
            return options, await run_slow(call, slow=lambda: warn(slow))
    except TimeoutError:
        raise CannotHost(slow) from None


def host_plan(options: Options) -> HostPlan | None:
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
        one_node=options.max_nodes == 1,
    )
    return HostPlan(
        rule=rule,
        run_id=options.run_id,
        node_name=options.node_name,
        command=options.command,
        expects_survivors=options.rdzv_conf.last_call_max_s is None or options.rdzv_conf.last_call_max_s >= _USUAL_S,
        shares_port=options.is_master_addr or options.node_rank is not None,  # torchrun's static rendezvous
    )


def host_hint(options: Options) -> str:
    """Return how to get a daemon at the endpoint, for the line of a node that finds none; empty: it has its own."""
    if not options.endpoints:
        return ""
    host = options.endpoints[0].host
    if options.host_daemon == "never" or len(options.endpoints) > 1:
        return f"start rendezvousd on {host}"
    if options.is_master_addr:
        return "node 0 hosts it when rdzvrun runs there"
    return f"{host} hosts it when rdzvrun or rendezvousd runs there"
