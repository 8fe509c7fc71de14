"""Whether a daemon at `localhost` is meant for other hosts too.

Launch scripts for torchrun often give the first node `localhost` or no endpoint, and the others its address. torchrun
listens on all addresses. A hosted daemon does so only if there is a sign of other hosts, or a token that protects it.
The last sign is that node 0 of torchrun's static options stays without its peers.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Mapping, Sequence
from dataclasses import replace

from rdzv.compat.swallowed import suppress
from rdzv.net import credentials
from rdzv.net.endpoints import Endpoint, is_loopback
from rdzv.net.listener import Listener, listener
from rdzv.net.run_blocking import run_blocking
from rdzv.node.cli.node_options import Described, NodeOptions
from rdzv.node.schedulers import slurm
from rdzv.node.schedulers.allocation import has_several_hosts, is_later_host

_HOST_NAME = "127.0.1.1"  # Debian and Ubuntu resolve a host's own name to this
PEERS_S = 5.0  # for the other launchers of this host to start
LOOK_S = 0.1


def opens(endpoints: Sequence[Endpoint], local_addr: str | None, environ: Mapping[str, str]) -> bool:
    """Return whether a daemon that this node hosts at a loopback endpoint listens on all addresses."""
    if len(endpoints) != 1 or not is_loopback(endpoints[0].host):
        return False
    if local_addr is not None:
        return not is_loopback(local_addr)
    return credentials.is_given(environ) or has_several_hosts(environ)


async def stays_without_peers(options: NodeOptions, environ: Mapping[str, str]) -> bool:
    """Return whether this is node 0 at a loopback --master-addr, whose own host has not filled the job in time. All
    launchers call this, to be counted.

    Rule "Closed first": Without another sign of other hosts, a daemon at localhost listens on all addresses only if
    node 0 has waited in vain for enough launchers on its own host.
    Why: Tests and notebooks run several nodes on one machine, and must open no port.
    Checked in tests/node/unit/hosting/test_loopback.py.
    """
    endpoints, nodes = options.endpoints, options.min_nodes
    if nodes == 1 or not options.is_master_addr or not is_loopback(endpoints[0].host):
        return False
    seats = [f"\0rdzvrun-port-{endpoints[0].port}-{number}" for number in range(nodes)]
    any(map(_take, seats))
    is_decided = options.local_addr is not None or opens(endpoints, None, environ)
    if options.node_rank != 0 or options.host_daemon == "never" or is_decided:
        return False
    time = asyncio.get_running_loop().time
    until = time() + PEERS_S
    while not all(map(_is_taken, seats)):
        if await run_blocking(lambda: listener(endpoints[0]), within_s=None) is Listener.GRPC:
            return False  # this node will not host the daemon
        if time() >= until:
            return True
        await asyncio.sleep(LOOK_S)
    return False


def _take(name: str) -> bool:
    """Reserve a name in Linux's abstract namespace until this process ends. Return whether it was free."""
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as claim:
        claim.bind(name)
        claim.detach()
        return True
    return False


def _is_taken(name: str) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return probe.connect_ex(name) == 0


def at_first_host(options: Described, environ: Mapping[str, str]) -> Described:
    """Return the options with the step's first host as the endpoint, if a batch script has looked up that host's name
    there. `localhost` stays, because it may mean a job on each host, or a tunnel."""
    if [it.host for it in options.endpoints] != [_HOST_NAME] or not options.has_peers or options.host_daemon != "auto":
        return options
    if not (host := slurm.first_host(environ)) or slurm.node_id(environ, "0") == "0":
        return options
    endpoint = Endpoint(host, options.endpoints[0].port)
    note = f"the endpoint {_HOST_NAME} is a loopback address: using {endpoint}, the first host of this Slurm step"
    return replace(options, endpoints=(endpoint,), warnings=(*options.warnings, note))


def hosts_alone(options: NodeOptions, environ: Mapping[str, str], *, is_late: bool) -> str:
    """Return a warning for a node that is alone at its own daemon, if others may be at theirs. The first host may
    rightly have a loopback endpoint, so it warns only if the others are late."""
    if not is_loopback(host := options.endpoints[0].host):
        cure = f"{host} is this host, whose node rank is {options.node_rank}; give all nodes the address of node 0"
        return cure if is_late and options.node_rank and options.min_nodes > 1 else ""
    if not has_several_hosts(environ):
        return ""
    if not (is_late or options.node_rank or is_later_host(environ)):
        return ""
    name = slurm.first_host(environ) or "FIRST_HOST"
    return (
        f"{host} is a loopback address; each host that has this endpoint waits at its own daemon; "
        f"give all nodes --rdzv-endpoint={name}:{options.endpoints[0].port}"
    )
