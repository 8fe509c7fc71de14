"""The user of a connection, with real sockets."""

import asyncio
import os
import socket
import struct

import pytest

from rendezvousd.app import process
from rendezvousd.common import netlink, tcp_sockets
from rendezvousd.config.load import Address, load
from rendezvousd.core.identity.users import NOBODY, Caller
from rendezvousd.rpc.callers import Callers, shows_users
from tests.support import users


def forbid_netlink(monkeypatch):
    def refuse(*_):
        raise PermissionError

    for name in ("get", "dump"):
        monkeypatch.setattr(netlink, name, refuse)


@pytest.fixture(params=["127.0.0.1", "0.0.0.0", "::", "/proc"])
def connected(request, monkeypatch):
    """Yield a client's socket, and a function that returns its user as a server sees it."""
    if request.param == "/proc":
        forbid_netlink(monkeypatch)
    host = request.param.replace("/proc", "::")
    is_dual = host == "::" and socket.has_dualstack_ipv6()
    family, where = (socket.AF_INET6, host) if is_dual else (socket.AF_INET, host.replace("::", "0.0.0.0"))
    with (
        socket.create_server((where, 0), family=family, dualstack_ipv6=is_dual) as server,
        socket.socket(family) as own,
    ):
        port = server.getsockname()[1]
        own.connect(("::ffff:127.0.0.1" if is_dual else "127.0.0.1", port))
        source = own.getsockname()[1]

        def user(**options):
            callers = Callers(**options)
            callers.listens_at([Address(where, port)])
            return asyncio.run(callers.at("127.0.0.1", source))

        with server.accept()[0]:
            yield own, user


@pytest.mark.parametrize("resets", [False, True])
def test_a_closed_connection_belongs_to_no_user(connected, resets):
    own, user = connected
    assert user() == Caller(os.geteuid(), is_admin=True)
    own.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
    own.close()
    assert user() == Caller(NOBODY)


@pytest.mark.system(users.MISSING)
def test_another_user_is_known_and_a_sidecar_counts_as_another_host(connected):
    own, user = connected
    os.fchown(own.fileno(), 1337, -1)
    assert (user(), user(has_sidecars=True)) == (Caller(1337), Caller())


def test_a_daemon_warns_and_serves_if_the_kernel_shows_no_users(monkeypatch, caplog):
    assert shows_users()
    forbid_netlink(monkeypatch)
    monkeypatch.setattr(tcp_sockets, "read_or_empty", lambda _: "")
    callers = process._callers(load([], {}))
    assert "each user of this machine can read and control all jobs" in caplog.text
    assert asyncio.run(callers.at("127.0.0.1", 1)).is_admin
