"""deploy/docker without Docker: the services of compose.yaml run as processes, each on its own host."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml  # type: ignore[import-untyped]

from tests.chaos import sandbox
from tests.support.e2e.harness import JobHarness, LauncherProcess, until
from tests.support.e2e.named_hosts import NamedHost, named_hosts
from tests.support.etcd import binary
from tests.support.paths import ROOT

HERE = ROOT / "deploy/docker"
BIN = Path(sys.executable).parent
TOKEN = "0123456789abcdef"
GET = "import ssl, sys, urllib.request as r; r.urlopen(sys.argv[1], context=ssl._create_unverified_context())"


@pytest.mark.parametrize("name", ["Dockerfile", "Dockerfile.node"])
def test_hadolint_finds_nothing(name: str) -> None:
    done = subprocess.run([BIN / "hadolint", HERE / name], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Dockerfile", "Dockerfile.node"])
def test_the_image_has_all_files_that_the_package_needs(tmp_path: Path, name: str) -> None:
    for files, to in re.findall(r"^COPY (?!--)(.*) /src/(.*)$", (HERE / name).read_text(), re.MULTILINE):
        for file in files.split():
            target = tmp_path / "src" / to / ("" if Path(to).name == file else Path(file).name)
            target.parent.mkdir(parents=True, exist_ok=True)
            (shutil.copytree if (ROOT / file).is_dir() else shutil.copy)(ROOT / file, target)
    build = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", f"--wheel-dir={tmp_path}", f"{tmp_path}/src"]
    subprocess.run(build, check=True)
    assert len(list(tmp_path.glob("rendezvousd-*.whl"))) == 1


class Image:
    """What a Dockerfile says about the processes of its containers."""

    def __init__(self, path: Path) -> None:
        text = path.read_text().replace("\\\n", "")
        self.entrypoint: list[str] = json.loads(_found(r"^ENTRYPOINT (.*)$", text))
        self.environment = dict(re.findall(r"\b(RENDEZVOUSD_\w+)=(\S+)", text))
        self.health_check: list[str] = json.loads(_found(r"^HEALTHCHECK .* CMD (.*)$", text) or "[]")


def _found(pattern: str, text: str) -> str:
    found = re.search(pattern, text, re.MULTILINE)
    return "" if found is None else found[1]


class Cluster:
    """The services of compose.yaml. Each is a process on the host with its name."""

    def __init__(self, jobs: JobHarness, hosts: Mapping[str, NamedHost], services: Mapping[str, Any]) -> None:
        self._jobs = jobs
        self._hosts = hosts
        self._services = services
        self._started: dict[str, LauncherProcess] = {}
        (jobs.directory / "etcd-tls").mkdir()
        (jobs.directory / "examples").symlink_to(ROOT / "examples")
        (jobs.directory / "etcd").symlink_to(binary())
        self._path = {"PATH": f"{BIN}:{jobs.directory}:{os.environ['PATH']}"}

    def start(self, name: str) -> LauncherProcess:
        """Start a service when those that it depends on are ready."""
        service = self._services[name]
        if isinstance(service.get("depends_on"), dict):  # and not only a list
            until(lambda: all(map(self._is_ready, service["depends_on"])), f"{name} can start")
        image = self._image(name)
        given = {
            key: re.sub(r"^\$\{RENDEZVOUSD_TOKEN:.*\}$", TOKEN, self._with_volume(value))
            for key, value in service.get("environment", {}).items()
        }
        if "ETCD_DATA_DIR" in given:
            given["ETCD_DATA_DIR"] = str(self._jobs.directory / name)
        entrypoint = service.get("entrypoint", image.entrypoint if image is not None else ())
        command = [*self._hosts[name].inside, *entrypoint, *map(self._with_volume, service["command"])]
        env = {**self._path, "PET_START_METHOD": "zygote", **(image.environment if image is not None else {}), **given}
        self._started[name] = self._jobs.start(name, *command, env=env, directory=self._jobs.directory)
        return self._started[name]

    def _with_volume(self, text: str) -> str:
        return text.replace("/etc/etcd", str(self._jobs.directory / "etcd-tls"))

    def _is_ready(self, name: str) -> bool:
        if name == "certificate":
            return self._started[name].ends() == 0
        image = self._image(name)
        assert image is not None
        check = [*self._hosts[name].inside, *image.health_check]
        return subprocess.run(check, env={**os.environ, **self._path}, capture_output=True, check=False).returncode == 0

    def _image(self, name: str) -> Image | None:
        build = self._services[name].get("build")
        return None if build is None else Image(HERE / build["context"] / build["dockerfile"])


@pytest.mark.system(sandbox.missing())
@pytest.mark.xdist_group("trainings")
def test_the_services_train_and_rescue_a_step(jobs: JobHarness, tmp_path: Path) -> None:
    services = yaml.safe_load((HERE / "compose.yaml").read_text())["services"]
    with named_hosts(tmp_path, list(services)) as hosts:
        cluster = Cluster(jobs, {host.name: host for host in hosts}, services)
        started = {name: cluster.start(name) for name in services}
        jobs.until((jobs.directory / "tutorial.pt").exists, "the first checkpoint")
        for url in ("https://etcd-1:2379/version", "https://etcd-1:2380/version"):
            stranger = jobs.start("stranger", *hosts[-1].inside, sys.executable, "-c", GET, url)
            assert (stranger.ends(), "certificate" in stranger.text().lower()) == (1, True), stranger.text()
        time.sleep(2)  # for some steps after it; a machine that makes none has nothing newer to rescue
        started["node-2"].kill()
        step = started["node-1"].prints(r"(?:has rescued|has been saved since) step (\d+)")[1]
        again = cluster.start("node-2")
        jobs.until(lambda: f"of 4 begins after step {step}" in again.text(), "it continues after this step")


def test_no_tag_is_built_twice():
    services = yaml.safe_load((HERE / "compose.yaml").read_text())["services"]
    tags = [service.get("image", name) for name, service in services.items() if "build" in service]
    assert len(tags) == len(set(tags)) == 5
