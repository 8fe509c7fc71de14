"""The check of the workers' path: which addresses it takes, the exchange itself, and what its results mean."""

from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from rdzv.net import worker_paths
from rdzv.net.exchange import Responder, ask, exchange
from rdzv.node.agent.diagnosis import paths
from rdzv.node.launcher.survey import check
from rendezvousd.common.paths import DAEMON, GLOO, NCCL, Path, Paths, PathTrouble, Result
from tests.support.simloop import simulate

HOST = [("lo", "127.0.0.1"), ("docker0", "172.17.0.1"), ("eth10", "10.1.0.1"), ("eth1", "10.0.0.1"), ("ib0", "fd00::1")]


@pytest.mark.parametrize(
    ("settings", "interface"),
    [
        ({}, "ib0"),
        ({"NCCL_SOCKET_FAMILY": "AF_INET"}, "eth10"),
        ({"NCCL_SOCKET_IFNAME": "ens,eth1"}, "eth10"),
        ({"NCCL_SOCKET_IFNAME": "=eth1"}, "eth1"),
        ({"NCCL_SOCKET_IFNAME": "^lo"}, "docker0"),
        ({"NCCL_SOCKET_IFNAME": "^=lo,docker0,eth10"}, "eth1"),
        ({"NCCL_SOCKET_IFNAME": "bond0"}, None),
    ],
)
def test_the_interface_of_nccl_follows_its_filters(settings, interface):
    assert getattr(worker_paths.nccl_path(settings, HOST), "interface", None) == interface


def test_an_interface_that_the_host_lacks_is_named_also_from_the_file_of_nccl(monkeypatch, tmp_path):
    monkeypatch.setattr(worker_paths, "addresses_by_interface", lambda: HOST[:2])
    (file := tmp_path / "nccl.conf").write_text("# ours\nNCCL_SOCKET_IFNAME=ib\n")
    environ = {"GLOO_SOCKET_IFNAME": "lo,eth0", "NCCL_CONF_FILE": str(file)}
    assert worker_paths.find_paths(environ, "127.0.0.1", has_gpus=True).missing == (
        "no interface with an address for GLOO_SOCKET_IFNAME=lo,eth0 and NCCL_SOCKET_IFNAME=ib; "
        "it has docker0 (172.17.0.1)"
    )
    assert not worker_paths.find_paths(environ | {"GLOO_SOCKET_IFNAME": "lo"}, "127.0.0.1", has_gpus=False).missing


def test_an_exchange_needs_the_key_and_a_silent_launcher_proves_nothing():
    async def story():
        checked = asyncio.Queue()
        responder = Responder("key", lambda *it: checked.put_nowait(it), lambda words: words[::-1])
        path = Path(library=GLOO, address="127.0.0.1", port=responder.port("127.0.0.1"))
        assert await exchange(path, "wrong", "mine", [GLOO], 60) == Result(PathTrouble.STRANGER)
        assert await exchange(path, "key", "mine", [GLOO], 60) == Result()
        assert await checked.get() == ("mine", [GLOO], "127.0.0.1")
        assert [await ask(path, key, ["a", "b"]) for key in ("key", "wrong")] == [["b", "a"], []]
        await responder.close()
        assert await ask(path, "key", ["a"]) == []
        assert await exchange(path, "key", "mine", [], 60) == Result(PathTrouble.REFUSED, "Connection refused")
        assert (await exchange(replace(path, address="a" * 99), "key", "mine", [], 60)).error == "not an address"
        with socket.create_server(("127.0.0.1", 0)) as busy:
            assert (await exchange(replace(path, port=busy.getsockname()[1]), "key", "mine", [], 0.5)).works

    asyncio.run(story())


def node(name, number, *, is_chosen=False):
    gloo = Path(library=GLOO, interface="eth1", address=f"10.1.0.{number}", port=40000, is_chosen=is_chosen)
    other = Path(library=DAEMON, interface="eth0", address=f"10.0.0.{number}", port=40001)
    return Paths(node_name=name, key=name, paths=(gloo, replace(gloo, library=NCCL), other))


def checked(own, peer, broken, result):
    """Return the alert, and the peer's paths after the check."""
    after = [peer]

    async def network(path, _key, _own_key, libraries):
        if path.address.startswith(broken):
            return result
        after.append(paths.detoured(after[-1], libraries, path.address))
        return Result()

    return simulate(check(own, peer, network)), after[-1]


def test_detour_gives_workers_the_interface_that_works():
    own, peer = node("a", 1), node("b", 2)
    assert checked(own, peer, "none", Result()) == ("", peer)
    text, after = checked(own, peer, "10.1.", Result(PathTrouble.NO_ANSWER))
    assert (text, paths.is_replaceable(peer), paths.is_replaceable(after)) == ("", True, False)
    assert dict(map(paths.variable, after.paths[:2])) == {"GLOO_SOCKET_IFNAME": "eth0", "NCCL_SOCKET_IFNAME": "=eth0"}


def test_an_interface_of_the_user_is_kept_and_one_that_works_is_named():
    peer = node("b", 2, is_chosen=True)
    without_gpus = replace(node("a", 1), paths=node("a", 1).paths[:1])
    assert checked(without_gpus, peer, "10.1.", Result(PathTrouble.REFUSED, "No route to host")) == (
        "node a cannot connect to node b at 10.1.0.2 (eth1), where gloo will listen: No route to host; "
        "10.0.0.2 (eth0) works, so set GLOO_SOCKET_IFNAME=eth0 there",
        peer,
    )
    assert not paths.is_replaceable(peer)
    assert not paths.is_replaceable(without_gpus), "a node with one interface does not wait for the check"


@pytest.mark.parametrize(
    ("own", "other", "trouble", "words"),
    [
        ("10.0.0.1", "10.0.0.2", PathTrouble.NO_ANSWER, "let the firewall admit"),
        ("10.0.0.1", "10.0.0.2", PathTrouble.LARGE, "loses large packets"),
        ("172.17.0.2", "172.17.0.2", PathTrouble.STRANGER, "--network=host"),
        ("fd00::1", "10.0.0.2", PathTrouble.NONE, "cannot mix IPv6 and IPv4"),
    ],
)
def test_each_obstacle_has_its_cure(own, other, trouble, words):
    a, b = (
        Paths(node_name=it, key=it, paths=(Path(library=GLOO, interface="eth0", address=it),)) for it in (own, other)
    )
    assert words in checked(a, b, other, Result(trouble))[0]


@pytest.mark.parametrize(("first", "has_link"), [("virbr0", True), ("eth9", False)])
@pytest.mark.parametrize("version", ["2.27.5", "2.28.3", ""])
def test_an_old_nccl_also_takes_a_bridge_or_an_interface_without_a_link(monkeypatch, first, has_link, version) -> None:
    monkeypatch.setattr(worker_paths, "addresses_by_interface", lambda: [(first, "127.0.0.2"), ("eth0", "127.0.0.3")])
    monkeypatch.setattr("psutil.net_if_stats", lambda: {first: SimpleNamespace(isup=has_link)})
    found = worker_paths.find_paths({"GLOO_SOCKET_IFNAME": "eth0"}, "127.0.0.1", has_gpus=True, nccl_version=version)
    assert found.paths[1].interface == (first if version == "2.27.5" else "eth0")


@pytest.mark.parametrize("library", ["nccl", "rccl"])
def test_each_library_reads_its_own_file(monkeypatch, tmp_path, library) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("nccl", "rccl"):
        (tmp_path / f".{name}.conf").write_text(f"NCCL_SOCKET_IFNAME={name}0\n")
    found = worker_paths.find_paths({"GLOO_SOCKET_IFNAME": "lo"}, "127.0.0.1", has_gpus=True, is_rocm=library == "rccl")
    assert f"NCCL_SOCKET_IFNAME={library}0" in found.missing
