"""The address that peers use for this host."""

from __future__ import annotations

import ipaddress
import socket

import pytest

from rdzv.net.address import given_address_problem, local_address, store_address
from rdzv.net.endpoints import Endpoint


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_loopback_is_sent_to_peers_when_the_endpoint_is_a_loopback_address(host: str) -> None:
    assert ipaddress.ip_address(local_address(Endpoint(host, 29400))).is_loopback


def test_a_host_whose_name_resolves_to_loopback_sends_its_peers_another_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Debian's /etc/hosts does this. The test replaces the answer of the operating system."""
    answer = [(socket.AF_INET, socket.SOCK_DGRAM, 17, "", ("127.0.1.1", 29400))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: answer)
    found = ipaddress.ip_address(local_address(Endpoint("head", 29400)))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))
        except OSError:
            pytest.skip("this host has no address but loopback")
        assert str(found) == probe.getsockname()[0]


def test_an_unknown_host_name_is_reported() -> None:
    with pytest.raises(OSError, match=r"cannot look up no-such-host\.invalid"):
        local_address(Endpoint("no-such-host.invalid", 29400))


def test_a_bootstrap_store_listens_only_at_an_address_that_is_certain() -> None:
    elsewhere = [Endpoint("no-such-host.invalid", 29400), Endpoint("127.0.0.1", 29400)]
    assert store_address(None, elsewhere) == "127.0.0.1"
    assert store_address(None, elsewhere[:1]) == ""
    assert store_address("127.0.0.2", elsewhere) == "127.0.0.2"
    assert store_address("localhost", elsewhere) == ""  # other hosts may have another address for a name
    assert store_address("192.0.2.7", elsewhere) == ""


def test_a_given_address_is_checked_as_far_as_this_host_can() -> None:
    outside = [Endpoint("head", 29400)]
    for mine in ("127.0.0.1", "127.0.1.1", "localhost"):
        assert given_address_problem(mine, []) == ""
    assert given_address_problem("192.0.2.7", outside) == "192.0.2.7 is not an address of this host"
    assert (
        given_address_problem("localhost", outside) == "localhost is a loopback address, which other hosts cannot reach"
    )
    assert given_address_problem("localhost", [Endpoint("127.0.0.1", 29400)]) == ""
    assert given_address_problem("no-such-host.invalid", outside).startswith("cannot look up no-such-host.invalid: ")
