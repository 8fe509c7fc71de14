"""Which node hosts the daemon, and where it listens. Names and ports are imitated."""

from __future__ import annotations

import asyncio
import io
import socket
from types import SimpleNamespace

import pytest

from rdzv.net import pinning, tls_problem
from rdzv.net.endpoints import Endpoint, parse_endpoints
from rdzv.net.listener import Listener
from rdzv.node.cli.options import parse
from rdzv.node.hosting import host_plan, host_rule
from rdzv.node.hosting.host_rule import HostingError, HostRule, find_host
from rendezvousd.common import aio

OURS = ("10.0.0.1", "fd00::1", "127.0.0.1", "127.0.1.1")
NAMES = {
    "node-a": ("10.0.0.1",),
    "node-b": ("10.0.0.2",),
    "dual": ("10.0.0.1", "fd00::1"),
    "debian": ("127.0.1.1",),
    "pods": ("10.0.0.2", "10.0.0.1", "10.0.0.3"),
}


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> dict[str, Listener]:
    """What listens, by address. Nothing does at first."""
    found: dict[str, Listener] = {}

    def look_up(host: str, port: int, **_: object) -> list[tuple[object, ...]]:
        return [(0, 0, 0, "", (address, port)) for address in NAMES.get(host, (host,))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(host_rule, "is_ours", OURS.__contains__)
    monkeypatch.setattr(host_rule, "listener", lambda endpoint: found.get(endpoint.host, Listener.NONE))
    for module in (host_rule, pinning):
        monkeypatch.setattr(module, "fetch", lambda _: "")
    monkeypatch.setattr(tls_problem, "tls_problem", lambda _: "")
    return found


def where(endpoints: str, rank: int | None = None, **options: object) -> tuple[str, ...] | None:
    """Return the addresses at which this node listens; None: it does not host."""
    values = {"when": "auto", "is_master_addr": False, "one_node": False, **options}
    rule = HostRule(endpoints=parse_endpoints(endpoints), node_rank=rank, **values)  # type: ignore[arg-type]
    found = asyncio.run(find_host(rule, 0.0))
    return None if found is None else tuple(endpoint.host for endpoint in found)


def test_the_node_that_the_endpoint_names_hosts_the_daemon(network: dict[str, Listener]) -> None:
    assert where("node-a") == ("10.0.0.1",)
    assert where("dual") == ("10.0.0.1", "fd00::1")
    assert where("node-b") is None
    assert where("node-a,node-b") is None, "several endpoints are standing daemons"


def test_a_master_address_is_that_of_node_0(network: dict[str, Listener]) -> None:
    assert where("node-b", 0, is_master_addr=True) == ("::",), "it is behind a NAT or a Service"
    assert where("node-b", 1, is_master_addr=True) is None
    assert where("node-b", 0) is None


def test_always_means_the_first_endpoint(network: dict[str, Listener]) -> None:
    assert where("node-b,node-a", when="always") == ("::",)
    assert where("node-a,node-b", when="always") == ("10.0.0.1",)
    network["10.0.0.2"] = Listener.GRPC
    assert where("node-a,node-b", when="always") == (), "a daemon answers at the second one"


def test_only_node_0_hosts_at_a_name_of_several_hosts(network: dict[str, Listener]) -> None:
    assert where("pods", 0) == ("10.0.0.1",)
    assert where("pods", 1) is None
    with pytest.raises(HostingError, match="no daemon answers at pods:29400, and this name has 3 addresses"):
        where("pods")
    network["10.0.0.3"] = Listener.GRPC
    assert where("pods") == ()


def test_a_name_that_is_a_loopback_address_here_is_served_on_all_addresses(network: dict[str, Listener]) -> None:
    """Debian's /etc/hosts has 127.0.1.1 for the host's own name. Other nodes have another address for it."""
    assert where("debian") == ("::",)
    assert where("debian", one_node=True) == ("127.0.1.1",)
    assert where("127.0.0.1") == ("127.0.0.1",)


def test_a_port_in_use_is_not_hosted(network: dict[str, Listener]) -> None:
    network["10.0.0.1"] = Listener.GRPC
    assert where("node-a") == ()
    network["10.0.0.1"] = Listener.OTHER
    with pytest.raises(HostingError, match="node-a:29400: another program uses this port"):
        where("node-a")


def test_silence_never_makes_a_host(network: dict[str, Listener]) -> None:
    network["10.0.0.1"] = Listener.SILENT
    rule = HostRule(when="always", endpoints=(Endpoint("node-a", 1),), node_rank=0, is_master_addr=True, one_node=False)

    async def story() -> None:
        with pytest.raises(TimeoutError):
            async with aio.timeout(0.5):
                await find_host(rule, 0.0)
        network["10.0.0.1"] = Listener.NONE
        assert await find_host(rule, 0.0) == (Endpoint("10.0.0.1", 1),)

    asyncio.run(story())


def test_only_a_name_that_may_have_moved_delays_a_first_round():
    own, pod = socket.gethostname(), {"KUBERNETES_SERVICE_HOST": "api"}
    assert host_rule.may_have_moved("train-0.train", {})
    assert host_rule.may_have_moved(own, pod) or own == "localhost"
    for host, env in (
        (own, {}),
        ("localhost", pod),
        ("10.0.0.1", pod),
        ("fd00::1", pod),
        ("n1", {"SLURM_JOB_ID": "1"}),
    ):
        assert not host_rule.may_have_moved(host, env), host


@pytest.mark.parametrize(
    ("line", "environ", "listens"),
    [
        ("--rdzv-endpoint=127.0.0.1", {}, ["127.0.0.1:29400"]),
        ("--rdzv-backend=c10d", {"SLURM_JOB_NUM_NODES": "1"}, ["127.0.0.1:29400"]),
        ("--rdzv-backend=c10d --local-addr=10.0.0.1", {}, ["[::]:29400"]),
        ("--rdzv-backend=c10d", {"SLURM_STEP_NUM_NODES": "2", "SLURM_NODEID": "0"}, ["[::]:29400"]),
        ("--rdzv-endpoint=127.0.0.1:7", {"LSB_MCPU_HOSTS": "a 8 b 8"}, ["[::]:7"]),
        ("--master-addr=127.0.0.1", {"RENDEZVOUSD_TOKEN": "secret"}, ["[::]:29400"]),
        ("--local-addr=127.0.0.1", {"RENDEZVOUSD_TOKEN": "secret"}, ["127.0.0.1:29500"]),
        ("--local-addr=10.0.0.1", {}, ["[::]:29500", "[::]:29400"]),
    ],
)
def test_a_daemon_at_localhost_is_open_only_with_a_sign_of_other_hosts(network, monkeypatch, line, environ, listens):
    monkeypatch.setattr(host_plan, "os", SimpleNamespace(environ=environ))
    monkeypatch.setattr(socket, "create_server", lambda _: io.BytesIO())
    plan = host_plan.host_plan(parse(["--nnodes=2", *line.split(), __file__], environ))
    assert list(map(str, asyncio.run(find_host(plan.rule, 0.0)))) == listens
