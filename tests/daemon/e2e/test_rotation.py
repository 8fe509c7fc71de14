"""All certificates and tokens are replaced while a job trains, and no round breaks."""

from __future__ import annotations

import os
import secrets
import time
from pathlib import Path

import pytest

from rdzv.net import credentials
from tests.support.certificates import make_ca, make_certificate
from tests.support.e2e.harness import STAND_IN, WITH_STORE, JobHarness
from tests.support.e2e.stock_torchrun import torchrun
from tests.support.ports import free_port
from tests.support.proxy import threaded_proxy
from tests.support.slow import slow
from tests.support.wire.ctl import Rdzvctl

PAUSE_S = 5.0


class Site:
    """The files of a daemon and its clients. Each generation of them has its own CA and token. The one before stays
    valid, until the next one."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._generation = 0
        self._lines: list[str] = []
        make_ca(directory, "ca-0")
        self.rotate()

    def rotate(self) -> None:
        """Replace everything, in the order that docs/clusters/tokens-and-tls.md has."""
        self._generation += 1
        new, before = (f"ca-{self._generation - step}" for step in (0, 1))
        make_ca(self._directory, new)
        self._write("ca.crt", "".join((self._directory / f"{name}.crt").read_text() for name in (before, new)))
        secret = secrets.token_hex()
        self._lines = [*self._lines[-1:], f"token-{self._generation}:node,reader:*:{secret}"]
        self._write("tokens", "\n".join(self._lines))
        self._write("token", secret)
        for name in ("server", "client"):
            make_certificate(self._directory, name, ca=new)

    def path(self, name: str) -> str:
        return str(self._directory / name)

    def _write(self, name: str, text: str) -> None:
        hidden = self._directory / f".{name}"
        hidden.write_text(text)
        os.replace(hidden, self._directory / name)


@pytest.mark.parametrize(("for_s", "of_torchrun"), [(0.0, STAND_IN), slow(120.0, WITH_STORE)], ids=["short", "long"])
def test_a_job_trains_on_while_everything_is_replaced(
    jobs: JobHarness, monkeypatch: pytest.MonkeyPatch, for_s: float, of_torchrun: tuple[str, ...]
) -> None:
    """One node runs rdzvrun, and one runs torchrun. Workers with a store use it in each step. All connections are ended
    after each rotation, so each is opened again with the new files."""
    site = Site(jobs.directory)
    files = {"token_file": "token", "tls_ca": "ca.crt", "tls_cert": "client.crt", "tls_key": "client.key"}
    conf = {key: site.path(name) for key, name in files.items()}
    for key, path in conf.items():
        monkeypatch.setenv(credentials.CONF[key], path)
    served = jobs.daemon(
        f"--token-file={site.path('tokens')}",
        f"--tls-cert={site.path('server.crt')}",
        f"--tls-key={site.path('server.key')}",
        f"--tls-client-ca={site.path('ca.crt')}",
        "--reconnect-grace=30",
    )
    port = free_port()
    endpoint = f"127.0.0.1:{port}"
    with threaded_proxy(served.port, port) as connections:
        nodes = [
            jobs.launch("a", "2", endpoint=endpoint, conf=conf, worker=WITH_STORE),
            torchrun(jobs, "b", "2", endpoint=endpoint, conf=conf, worker=of_torchrun),
        ]
        world = jobs.world(2)
        end_at, rotations = time.monotonic() + for_s, 0
        while rotations < 3 or time.monotonic() < end_at:
            site.rotate()
            connections.cut()
            jobs.goes_on(world)
            operator = Rdzvctl(endpoint).run("jobs")
            assert operator.code == 0, operator.error
            rotations += 1
            if for_s:
                time.sleep(PAUSE_S)  # the length of this pause is the point
        jobs.order("finish")
        assert [node.ends() for node in nodes] == [0, 0]
    assert rotations >= for_s / (4 * PAUSE_S)
