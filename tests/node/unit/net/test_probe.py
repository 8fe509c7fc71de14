"""The check whether a round's bootstrap store can be reached."""

from __future__ import annotations

import asyncio
import socket

from rdzv.net.endpoints import Endpoint
from rdzv.net.probe import reach


def test_a_host_with_the_masters_address_does_not_take_its_own_store_for_the_masters() -> None:
    with socket.create_server(("127.0.0.1", 0)) as own_store:
        port = own_store.getsockname()[1]
        where = Endpoint("127.0.0.1", port)
        assert asyncio.run(reach(where, own_port=port)) == "this host has the address 127.0.0.1 too"
        assert asyncio.run(reach(where, own_port=port + 1)) == "", "the store of another launcher on this host"
