"""When node 0 at localhost expects other hosts (Closed first)."""

import asyncio

import pytest

from rdzv.node.cli.options import parse
from rdzv.node.hosting import loopback
from tests.support.ports import free_port


def stays_without_peers(port, *more, **environ):
    line = ["--nnodes=2", "--master-addr=localhost", f"--master-port={port}", *more, __file__]
    return asyncio.run(loopback.stays_without_peers(parse(line, environ), environ))


@pytest.fixture(autouse=True)
def _no_wait(monkeypatch):
    monkeypatch.setattr(loopback, "PEERS_S", 0.0)


def test_closed_first_node_0_opens_its_port_only_without_enough_launchers_on_its_host():
    assert stays_without_peers(free_port(), "--node-rank=0")
    port = free_port()
    assert not stays_without_peers(port, "--node-rank=1")
    assert not stays_without_peers(port, "--node-rank=0")


@pytest.mark.parametrize("option", ["--node-rank=1", "--nnodes=1:2", "--local-addr=127.0.0.1", "--host-daemon=never"])
def test_other_options_keep_the_port_closed(option):
    assert not stays_without_peers(free_port(), "--node-rank=0", option)
