"""Decide whether this node hosts the daemon, because none runs at the endpoint.

torchrun's users name a training node as the endpoint, and torchrun serves the rendezvous there. The same command works
here: the launcher on that node starts a daemon. It only does so after connections were refused for a while, so that a
daemon that is just being started wins.
"""

from __future__ import annotations

import asyncio
import ipaddress
import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.net import credentials
from rdzv.net.endpoints import Endpoint, is_loopback
from rdzv.net.listener import Listener, listener
from rdzv.net.pinning import fetch
from rdzv.net.run_blocking import run_blocking
from rdzv.node.connection.tls_check import find_tls_problem
from rdzv.node.schedulers import kubernetes, slurm
from rendezvousd.common.addresses import is_ours, look_up
from rendezvousd.common.certificates import looks_ours

LOOK_S = 0.1
LOOK_MAX_S = 30.0  # a name server may be slow, and several addresses may not respond
ALL_ADDRESSES = "::"


class HostingError(Exception):
    """This node should host the daemon and cannot. The text is for users."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostRule:
    """When this node hosts the daemon."""

    when: Literal["auto", "always"]
    endpoints: tuple[Endpoint, ...]
    node_rank: int | None
    is_master_addr: bool  # the endpoint was given as --master-addr, which names the host of node rank 0
    one_node: bool
    is_open: bool = False  # the endpoint is a loopback address, and other hosts are expected (loopback.py)
    second_port: int = 0  # on which it then listens too, if the port is free; 0: none


@dataclass(frozen=True, slots=True)
class _Name:
    """The literal addresses of an endpoint's host name."""

    ours: tuple[str, ...]  # this host has them
    others: tuple[str, ...]


async def find_host(rule: HostRule, refused_s: float) -> tuple[Endpoint, ...] | None:
    """Return the addresses to listen on, once this node has to host the daemon, because connections were refused for
    `refused_s`. Empty: a daemon answers. None: this node is not the host. Raises HostingError.

    Rule "Host": A launcher starts a daemon only if connections to the endpoint were refused for a second, and joins
    through the endpoint like any other node. Silence never makes a host. If another daemon serves the node, its own one
    ends.
    Why: Two daemons would form two rounds of one job.
    Checked in tests/node/unit/hosting/test_host_rule.py.

    A replaced pod has a new address, and the other nodes may still train with the old one. So a first round that lacks
    nodes waits for STALE_NAME_S (hosting.py), and a node that arrives later warns that two rounds ran at the same time.
    There is no wait under Slurm, or if the endpoint is an IP address, localhost or, outside Kubernetes, the host's own
    name. Without an endpoint, an open daemon listens on port 29400 too if that is free.
    """
    loop = asyncio.get_running_loop()
    since: dict[Listener, float] = {}
    while True:
        try:
            name, found = await run_blocking(lambda: _look(rule), within_s=LOOK_MAX_S)
        except (OSError, TimeoutError):
            log_swallowed()
            name, found = None, Listener.SILENT  # the name may not exist yet
        if name is not None and not _may_host(rule, name):
            return None
        if found is Listener.GRPC:
            return ()
        since = {found: since.get(found, loop.time())}
        if name is not None and found is not Listener.SILENT and loop.time() >= since[found] + refused_s:
            if found is not Listener.NONE:
                problem = await find_tls_problem(rule.endpoints[0]) if found is Listener.OTHER else ""
                raise HostingError(problem or _taken(rule.endpoints[0], found))
            if name.ours and name.others and rule.node_rank is None and rule.when == "auto":
                raise HostingError(_unclear(rule.endpoints[0], name))
            return (*_where(rule, name), *await _second(rule))
        await asyncio.sleep(LOOK_S)


def is_host(rule: HostRule) -> bool:
    """Return whether this node hosts the daemon if none answers. Blocks."""
    with suppress(OSError):
        return _may_host(rule, _resolve(rule.endpoints[0]))
    return False  # the name may not exist yet


def may_have_moved(host: str, environ: Mapping[str, str]) -> bool:
    """Return whether other nodes may still have another address for this name of the daemon's host. A pod gets a new
    address when it is replaced, and an alias may be moved. A machine's own name stays."""
    with suppress(ValueError):
        ipaddress.ip_address(host.partition("%")[0])
        return False
    if is_loopback(host) or slurm.is_in_job(environ):
        return False
    own = os.uname().nodename
    return bool(kubernetes.api_server(environ)) or host not in (own, own.partition(".")[0])


def _may_host(rule: HostRule, name: _Name) -> bool:
    if rule.when == "always":
        return True
    if len(rule.endpoints) > 1:
        return False
    if name.ours and not name.others:
        return True
    if name.ours:  # of several hosts, such as the pods of a headless Service
        return rule.node_rank in (0, None)
    return rule.is_master_addr and rule.node_rank == 0


def _look(rule: HostRule) -> tuple[_Name, Listener]:
    """Return whose addresses the first endpoint has, and what listens there. Blocks. Raises OSError."""
    first = rule.endpoints[0]
    name = _resolve(first)
    if not _may_host(rule, name):
        return name, Listener.SILENT
    found = {_listener(Endpoint(address, first.port)) for address in name.ours or name.others}
    elsewhere = [Endpoint(address, first.port) for address in name.others if name.ours]
    for endpoint in rule.endpoints[1:]:
        with suppress(OSError):
            more = _resolve(endpoint)
            elsewhere += [Endpoint(address, endpoint.port) for address in (*more.ours, *more.others)]
    if Listener.GRPC in found or any(_listener(endpoint) is Listener.GRPC for endpoint in elsewhere):
        return name, Listener.GRPC
    return name, next(
        (kind for kind in (Listener.SILENT, Listener.STORE, Listener.OTHER) if kind in found), Listener.NONE
    )


def _listener(endpoint: Endpoint) -> Listener:
    found = listener(endpoint)
    if found is not Listener.OTHER:  # a daemon with TLS does not reply to a connection without
        return found
    with suppress(OSError):
        if credentials.has_certificates() or looks_ours(fetch(endpoint)):
            return Listener.GRPC
    return found


def _resolve(endpoint: Endpoint) -> _Name:
    addresses = look_up(endpoint.host)
    ours = tuple(address for address in addresses if is_ours(address))
    others = (address for address in addresses if address not in ours and not is_loopback(address))
    return _Name(ours, tuple(others))


def _where(rule: HostRule, name: _Name) -> tuple[Endpoint, ...]:
    """Return the addresses to listen on: those that the endpoint's name has on this host. Other nodes may have other
    addresses for a name that is a loopback address here, as in Debian's /etc/hosts."""
    first = rule.endpoints[0]
    hidden = all(map(is_loopback, name.ours)) and (rule.is_open or not is_loopback(first.host)) and not rule.one_node
    return tuple(Endpoint(host, first.port) for host in ((ALL_ADDRESSES,) if hidden or not name.ours else name.ours))


async def _second(rule: HostRule) -> tuple[Endpoint, ...]:
    if rule.is_open and rule.second_port:
        with suppress(OSError):  # TimeoutError is one
            await run_blocking(lambda: socket.create_server(("", rule.second_port)).close(), within_s=LOOK_MAX_S)
            return (Endpoint(ALL_ADDRESSES, rule.second_port),)
    return ()


def _taken(endpoint: Endpoint, found: Listener) -> str:
    return f"cannot host the rendezvous at {endpoint}: {found.value} uses this port; choose another port"


def _unclear(endpoint: Endpoint, name: _Name) -> str:
    count = len(name.ours) + len(name.others)
    return (
        f"no daemon answers at {endpoint}, and this name has {count} addresses: give --node-rank, and node 0 hosts the "
        "rendezvous"
    )
