"""The two jobs of docs/concepts/services.md, on hosts in network namespaces. Each loses a process and a host on either
side.

They need packages that the project does not install: `ray`, and `transformers[serving]`.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import re
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil
import pytest

from tests.chaos import sandbox
from tests.support import needs
from tests.support.e2e.harness import JobHarness, LauncherProcess
from tests.support.e2e.named_hosts import NamedHost, named_hosts
from tests.support.paths import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.system(sandbox.missing()), pytest.mark.timeout(1200)]

EXAMPLES = ROOT / "examples/frameworks"
BIN = Path(sys.executable).parent
MODEL = "distilbert/distilgpt2"
# For a busy machine. On an overloaded one Ray cannot start, because it gives its agents a fixed 15 s.
PATIENT_RAY = {
    "RAY_NUM_REDIS_GET_RETRIES": "300",
    "RAY_DASHBOARD_STARTUP_TIMEOUT_S": "1",  # the job does not need it
    "RAY_agent_register_timeout_ms": "240000",
    "RAY_worker_register_timeout_seconds": "240",
    "RAY_raylet_start_wait_time_s": "120",
    "RAY_health_check_failure_threshold": "50",
}
# Ray's sockets have the same paths on all hosts.
OWN_RAY_FOLDER = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs tmpfs "$RAY_TMPDIR" && exec "$@"', "sh")
CAN_SERVE = all(map(importlib.util.find_spec, ("fastapi", "uvicorn", "openai")))


class Cluster:
    """The hosts of one job, and its daemon on the first one."""

    def __init__(self, jobs: JobHarness, hosts: Sequence[NamedHost], env: Mapping[str, str]) -> None:
        self._jobs, self._env = jobs, env
        self._hosts = {host.name: host for host in hosts}
        jobs.start("head", *hosts[0].inside, str(BIN / "rendezvousd"), "--listen=head:29400", "--insecure")
        self.nodes: dict[str, LauncherProcess] = {}

    def start(self, name: str, arguments: Sequence[str]) -> None:
        env = {"PATH": f"{BIN}:{os.environ['PATH']}", "PET_START_METHOD": "", **self._env}
        where = ("--rdzv-endpoint=head", "--rdzv-id=job")
        before = tuple(self._hosts[name].inside)
        if "RAY_TMPDIR" in env:
            before += OWN_RAY_FOLDER
        self.nodes[name] = self._jobs.run(name, *where, *arguments, env=env, before=before)

    def _text(self) -> str:
        return "".join(node.text() for node in self.nodes.values())

    def steps(self) -> list[int]:
        return sorted(map(int, re.findall(r"step (\d+): ", self._text())))

    def trains_after(self, cause: str) -> None:
        """Wait for a break with this cause, and then for a step."""
        self._jobs.until(lambda: re.search(f"is over: {cause}", self._text()), cause)
        done = len(self.steps())
        self._jobs.until(lambda: len(self.steps()) > done, f"a step after {cause!r}")

    def kill_process(self, name: str, command: str) -> None:
        """Kill the worker of this host whose command line has this text."""
        found = [it for it in self._jobs.alive(name, command) if it.pid != self.nodes[name].process.pid]
        max(found, key=lambda it: len(it.parents())).kill()

    def kill_host(self, name: str) -> None:
        """Take the host off the network, so that no connection is closed, and kill all its processes."""
        subprocess.run([*self._hosts[name].inside, "ip", "link", "set", "eth0", "down"], check=True)
        # Ray's agents overwrite the variable that names their host with their title.
        descendants = psutil.Process(self.nodes[name].process.pid).children(recursive=True)
        for process in {*self._jobs.alive(name), *descendants}:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()


def survives(jobs: JobHarness, commands: Mapping[str, Sequence[str]], env: Mapping[str, str], steps: int) -> None:
    """Run a job with a spare on either side. `commands`: by host. t0 has rank 0, and s0 runs a service."""
    with named_hosts(jobs.directory, ("head", *commands, "t-spare", "s-spare")) as hosts:
        cluster = Cluster(jobs, hosts, env)
        for name, arguments in commands.items():
            cluster.start(name, ("--node-rank=0", *arguments) if name == "t0" else arguments)
        for name in commands:
            cluster.nodes[name].prints("round 1: ")
        for name in "ts":
            cluster.start(f"{name}-spare", commands[f"{name}0"])
        jobs.until(cluster.steps, "the first step")

        cluster.kill_process("s0", commands["s0"][commands["s0"].index("--no-python") + 2])
        cluster.trains_after(r"service \w+ on s0 (was killed|exited with code 1)")  # `ray start` reports a dead child
        cluster.kill_process("t0", str(EXAMPLES))
        cluster.trains_after("rank 0 on t0 was killed")
        for name in ("s0", "t0"):
            cluster.kill_host(name)
            cluster.trains_after(f"node {name} was lost")
            assert cluster.nodes[f"{name[0]}-spare"].printed(r"^round \d+: ")

        others = [node for name, node in cluster.nodes.items() if name not in ("s0", "t0")]
        assert [node.ends() for node in others] == [0] * len(others)
        assert cluster.steps()[-1] == steps
        assert cluster.steps().count(1) == 1, "each round resumes from the checkpoint"
        assert jobs.alive() == jobs.alive("head")


@pytest.mark.system(needs.program("ray"))
def test_a_driver_on_a_ray_cluster_whose_other_nodes_are_services(jobs: JobHarness) -> None:
    steps = 300
    driver = (str(EXAMPLES / "ray_driver.py"), f"--steps={steps}", f"--checkpoint={jobs.directory / 'pi.json'}")
    small = ("--num-cpus=1", "--object-store-memory=100000000")
    node = ("--service=ray", "--no-python", "ray", "start", "--block", "--address=${rank0_host}:6379", *small)
    commands = {"t0": ("--needs=ray:2", "--max-restarts=6", "--rdzv-conf=lease=10", *driver), "s0": node, "s1": node}
    with tempfile.TemporaryDirectory() as short:  # for the paths of Ray's sockets
        env = {"RAY_TMPDIR": short, "RAY_AUTH_TOKEN": secrets.token_hex(16), "RAY_USAGE_STATS_ENABLED": "0"}
        env["PET_SHUTDOWN_TIMEOUT"] = "3"  # Ray's head takes its time after SIGTERM
        survives(jobs, commands, env | PATIENT_RAY, steps)


@pytest.mark.system("" if CAN_SERVE else "transformers[serving] is not installed")
def test_a_ddp_trainer_that_samples_from_a_model_server(jobs: JobHarness) -> None:
    from huggingface_hub import snapshot_download

    steps = 30
    model = snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    script = (str(EXAMPLES / "distil.py"), "--server=http://${hosts.teacher.0}:8000", f"--model={model}")
    script += (f"--steps={steps}", f"--checkpoint={jobs.directory / 'student.pt'}")
    trainer = ("--nnodes=2", "--needs=teacher", "--max-restarts=6", *script)
    server = ("--service=teacher", "--ready-command=curl -fs --noproxy '*' localhost:8000/health", "--no-python")
    server += ("transformers", "serve", model, "--host=0.0.0.0")
    env = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
    survives(jobs, {"t0": trainer, "t1": trainer, "s0": server}, env, steps)
