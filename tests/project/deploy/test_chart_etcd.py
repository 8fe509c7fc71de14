"""The chart's pods run with a real etcd, which needs a certificate and keeps the data of release 0.12."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests import releases
from tests.chaos import sandbox
from tests.support import helm
from tests.support.e2e.harness import RDZVRUN, WORKERS, JobHarness, LauncherProcess
from tests.support.e2e.named_hosts import NamedHost, named_hosts
from tests.support.e2e.pods import Pod, pod_spec

pytestmark = pytest.mark.system(sandbox.missing() or helm.MISSING)

MEMBERS = ("etcd-0", "etcd-1", "etcd-2")
PLAIN_PEER_PORT = 2380


class Release:
    """The members of etcd and one daemon. Their volumes outlive them."""

    def __init__(self, jobs: JobHarness, hosts: Sequence[NamedHost]) -> None:
        self.jobs, self.hosts = jobs, {host.name: host for host in hosts}
        self.running: dict[str, list[LauncherProcess]] = {}
        self.pods: dict[str, Pod] = {}

    def replace(self, objects: list[dict[str, Any]], *names: str, **variables: str) -> None:
        """Stop these pods, start them as the objects describe them, and wait until they are ready."""
        for name in names:
            for container in self.running.get(name, ()):
                container.process.terminate()
        for name in names:
            for container in self.running.get(name, ()):
                container.ends()
        for name in names:
            spec = pod_spec(helm.of_kind(objects, "StatefulSet" if name in MEMBERS else "Deployment"))
            volumes = helm.secret_volumes(spec, objects, self.jobs.directory) | {"data": self.jobs.directory / name}
            volumes["data"].mkdir(exist_ok=True)
            pods = [
                Pod(host=self.hosts[name], spec=helm.with_only(container), volumes=volumes)
                for container in spec["containers"]
            ]
            self.pods[name], self.running[name] = pods[0], [pod.start(self.jobs, **variables) for pod in pods]
        for name in names:
            self.jobs.until(lambda pod=self.pods[name]: pod.passes("readinessProbe", self.jobs), f"{name} is ready")

    def run(self, *command: str) -> LauncherProcess:
        """Run a command in the daemon's pod until it ends."""
        done = self.pods["daemon"].execute(self.jobs, *command)
        done.ends()
        return done

    def rdzvctl(self, *arguments: str) -> str:
        done = self.run("rdzvctl", *arguments)
        assert done.ends() == 0, done.text()
        return done.text()

    def train(self) -> LauncherProcess:
        """Start a job of one node, with the chart's token for jobs."""
        env = {"RENDEZVOUSD_TOKEN_FILE": str(self.pods["daemon"].volumes["tokens"] / "jobs")}
        options = "--rdzv-endpoint=rendezvousd", "--rdzv-id=default/train", "--nproc-per-node=1"
        command = *self.hosts["node"].inside, str(RDZVRUN), *options, str(WORKERS / "stand_in.py")
        return self.jobs.start("node", *command, env=env)

    def wait_for_tls(self) -> None:
        sidecars = [self.running[name][1] for name in MEMBERS]
        self.jobs.until(lambda: all("all members use TLS" in each.text() for each in sidecars), "all members use TLS")

    def open_urls(self) -> list[str]:
        """Return the URLs of the clients' and the peers' ports that reply to a client without a certificate."""
        ports = (2379, PLAIN_PEER_PORT, 2382)
        urls = [f"{scheme}://{name}.etcd:{port}" for scheme in ("http", "https") for name in MEMBERS for port in ports]
        return self.run(sys.executable, "-c", PRINT_OPEN_URLS, *urls).text().split()


PRINT_OPEN_URLS = """
import contextlib, http.client, ssl, sys, urllib.request
for url in sys.argv[1:]:
    with contextlib.suppress(OSError, http.client.HTTPException):
        urllib.request.urlopen(url + "/version", timeout=30, context=ssl._create_unverified_context())
        print(url)
"""


@pytest.fixture
def release(jobs: JobHarness, tmp_path: Path) -> Iterator[Release]:
    services = {f"{name}.etcd": (name,) for name in MEMBERS} | {"rendezvousd": ("daemon",)}
    with named_hosts(tmp_path, (*MEMBERS, "daemon", "node"), services) as hosts:
        yield Release(jobs, hosts)


def test_a_new_etcd_serves_only_the_daemons(release: Release) -> None:
    release.replace(helm.rendered(), *MEMBERS, "daemon")
    release.rdzvctl("cordon", "gpu7")
    assert release.open_urls() == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "order", [[[name] for name in reversed(MEMBERS)], [MEMBERS]], ids=["one after another", "all at once"]
)
def test_an_upgrade_keeps_the_data_and_closes_etcd(release: Release, tmp_path: Path, order: list[list[str]]) -> None:
    old_code = releases.check_out("0.12", tmp_path / "0.12")
    installed = helm.rendered(chart=tmp_path / "0.12/deploy/helm/rendezvousd")
    release.replace(installed, *MEMBERS, "daemon", **old_code)
    node = release.train()
    world = release.jobs.world(1)
    release.rdzvctl("cordon", "gpu7")
    assert len(release.open_urls()) == 2 * len(MEMBERS)

    # In a cluster, Helm keeps the tokens: tests/project/platforms.
    upgraded = [*helm.rendered(), helm.of_kind(installed, "Secret")]
    release.replace(upgraded, *order[0])
    release.replace(upgraded, "daemon")
    for names in order[1:]:
        assert "gpu7" in release.rdzvctl("cordon")
        release.replace(upgraded, *names)
    release.wait_for_tls()
    assert release.open_urls() == []

    release.replace(upgraded, *MEMBERS, "daemon")
    assert "gpu7" in release.rdzvctl("cordon")
    assert release.open_urls() == []
    release.jobs.goes_on(world)
    release.jobs.order("finish")
    assert node.ends() == 0
