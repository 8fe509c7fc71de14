"""Each mistake with certificates has a line that names it and what to do."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from rdzv.net import credentials
from rdzv.net.endpoints import Endpoint, parse_endpoint
from rdzv.net.tls_problem import tls_problem
from rdzv.node.hosting.host_rule import HostingError, HostRule, find_host
from tests.support.certificates import make_ca, make_certificate, make_certificates
from tests.support.daemon import DaemonProcess, daemon
from tests.support.wire.ctl import Rdzvctl

CA = {credentials.CA: "ca.crt"}


def own(name: str, key: str = "") -> dict[str, str]:
    """Return the variables of a client with this certificate."""
    return {**CA, credentials.CERT: f"{name}.crt", credentials.KEY: f"{key or name}.key"}


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    make_certificates(directory)
    make_certificate(directory, "expired", days=-1)
    make_certificate(directory, "elsewhere", names="DNS:head,DNS:head.example.org")
    make_ca(directory, "other-ca")
    make_certificate(directory, "foreign", ca="other-ca")
    return directory


@pytest.fixture(scope="module", params=["plain", "server", "elsewhere", "expired", "foreign", "mutual"])
def served(request: pytest.FixtureRequest, certificates: Path) -> Iterator[tuple[str, DaemonProcess]]:
    """Yield a daemon for each kind of certificate, and its kind."""
    kind = request.param
    name = "server" if kind == "mutual" else kind
    options = [f"--tls-cert={certificates / name}.crt", f"--tls-key={certificates / name}.key"]
    mutual = [f"--tls-client-ca={certificates / 'ca.crt'}"] if kind == "mutual" else []
    with daemon(certificates, *(() if kind == "plain" else (*options, *mutual))) as process:
        yield kind, process


# For each kind of daemon: the client's variables, and a part of the line.
CASES: dict[str, list[tuple[dict[str, str], str]]] = {
    "plain": [({}, ""), (CA, "does not use TLS: unset RENDEZVOUSD_CLIENT_CA (tls_ca), or start it with --tls-cert")],
    "server": [
        ({}, "uses TLS: set RENDEZVOUSD_CLIENT_CA (tls_ca)"),
        (CA, ""),
        (own("client", "server"), "RENDEZVOUSD_CLIENT_KEY=server.key is not the key of the certificate in"),
        ({credentials.CA: "ca.key"}, "RENDEZVOUSD_CLIENT_CA=ca.key: expected a certificate in PEM format"),
    ],
    "elsewhere": [(CA, "is for head, head.example.org: use this name in the endpoint, or add 127.0.0.1 to the")],
    "expired": [(CA, "has expired: replace its --tls-cert")],
    "foreign": [
        (CA, "is not from the CA in RENDEZVOUSD_CLIENT_CA=ca.crt: set it to the CA of the daemon's --tls-cert")
    ],
    "mutual": [
        ({}, "uses TLS: set RENDEZVOUSD_CLIENT_CA"),
        (CA, "requires a certificate: set RENDEZVOUSD_CLIENT_CERT and RENDEZVOUSD_CLIENT_KEY (tls_cert and tls_key)"),
        (
            own("foreign"),
            "does not accept RENDEZVOUSD_CLIENT_CERT=foreign.crt: it has expired, or is not from the CA in",
        ),
        (own("expired"), "does not accept RENDEZVOUSD_CLIENT_CERT=expired.crt: it has expired"),
        (own("client"), ""),
    ],
}


def test_each_mistake_has_a_line_that_says_what_to_do(
    served: tuple[str, DaemonProcess], certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kind, process = served
    monkeypatch.chdir(certificates)
    for variables, expected in CASES[kind]:
        for name in (credentials.CA, credentials.CERT, credentials.KEY):
            monkeypatch.delenv(name, raising=False)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        found = tls_problem(Endpoint("127.0.0.1", process.port))
        assert expected in found, variables
        assert bool(expected) == bool(found), variables
    ran = Rdzvctl(process.endpoint).run("jobs")
    assert (ran.code, found in ran.error) == ((2, True) if found else (0, True))


def test_a_launcher_on_the_host_of_a_daemon_with_tls_reports_tls(certificates: Path) -> None:
    options = [f"--tls-cert={certificates / 'server'}.crt", f"--tls-key={certificates / 'server'}.key"]
    with daemon(certificates, *options) as served:
        endpoints = (parse_endpoint(served.endpoint),)
        rule = HostRule(when="auto", endpoints=endpoints, node_rank=0, is_master_addr=False, one_node=True)
        with pytest.raises(HostingError, match="uses TLS: set RENDEZVOUSD_CLIENT_CA"):
            asyncio.run(find_host(rule, 0.0))
