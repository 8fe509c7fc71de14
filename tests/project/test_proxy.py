"""The proxy of the tests leaks no connection."""

import contextlib
import gc
import socket

from tests.support.ports import free_port
from tests.support.proxy import threaded_proxy


def test_it_closes_connections_that_arrive_as_it_ends(recwarn):
    for _ in range(30):
        port = free_port()
        with contextlib.ExitStack() as sockets:
            target = sockets.enter_context(socket.create_server(("127.0.0.1", 0)))
            with threaded_proxy(target.getsockname()[1], port):
                for _ in range(3):
                    sockets.enter_context(socket.create_connection(("127.0.0.1", port)))
    gc.collect()
    assert [str(it.message) for it in recwarn] == []
