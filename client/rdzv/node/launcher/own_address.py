"""The address of this node, if the options name one."""

from __future__ import annotations

from collections.abc import Callable

from rdzv.compat.swallowed import suppress
from rdzv.net.address import given_address_problem
from rdzv.net.endpoints import Endpoint
from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.node.cli.options import Options
from rdzv.node.processes.ports import FreePorts, listen_at
from rdzv.node.processes.stores import StoreServer

NAMES_S = 5.0  # to look up the host's own address


async def take_master_port(
    options: Options, stores: StoreServer | FreePorts, warn: Callable[[str], None]
) -> str | None:
    """Keep the port at which the workers of a single node must meet. Return its address. None: any port will do."""
    master = options.master
    if master is None:
        return None
    try:
        listener = await run_blocking(lambda: listen_at(master.host, master.port), within_s=NAMES_S)
    except OSError as error:
        warn(messages.no_master_port(master.port, messages.problem(error) or "no name server replies"))
        return None
    address: str = listener.getsockname()[0]
    stores.fix_port(listener)
    return address


async def given_address(options: Options, endpoints: tuple[Endpoint, ...], warn: Callable[[str], None]) -> str | None:
    """Return the given address of this host, if other nodes may be able to reach it."""
    given = options.local_addr
    if given is None:
        return None
    peers_at = endpoints if options.has_peers else ()
    with suppress(TimeoutError):
        if problem := await run_blocking(lambda: given_address_problem(given, peers_at), within_s=NAMES_S):
            warn(messages.given_address(problem))
            return None
    return given
