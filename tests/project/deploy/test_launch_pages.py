"""TorchX and Ray start nodes on this machine, with their commands in docs/frameworks/other-frameworks.md."""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
import subprocess

import pytest

from tests.project.docs.pages import blocks
from tests.support.e2e.harness import RDZVRUN, JobHarness
from tests.support.paths import ROOT


def command(package: str) -> str:
    """Return the first command of the manual that names this package."""
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed")
    return next(block.text.strip() for block in blocks("docs/frameworks/other-frameworks.md") if package in block.text)


def run(line: str, jobs: JobHarness) -> str:
    """Run a command with this Python, in a directory with a train.py that prints its rank. Return the output."""
    shutil.copy(ROOT / "tests/project/docs/quick.py", jobs.directory / "train.py")
    (jobs.directory / "examples").symlink_to(ROOT / "examples")
    ours = {"PATH": f"{RDZVRUN.parent}:{os.environ['PATH']}", "PET_START_METHOD": "exec"}
    with (jobs.directory / "output").open("w+") as output:
        environment = jobs.environment("scheduler", ours)
        done = subprocess.run(
            ["bash", "-c", line], cwd=jobs.directory, env=environment, check=False, stdout=output, stderr=output
        )
        output.seek(0)
        text = output.read()
    assert done.returncode == 0, text
    return text


@pytest.mark.slow
def test_torchx_runs_two_nodes_on_this_host(jobs: JobHarness) -> None:
    text = run(command("torchx"), jobs)
    assert sorted(re.findall(r"rank \d of \d$", text, re.MULTILINE)) == [f"rank {rank} of 4" for rank in range(4)]


def test_torchx_starts_nodes_at_a_daemon(jobs: JobHarness) -> None:
    line = (
        command("torchx")
        .replace("torchx run", "torchx run --dryrun")
        .replace("--script", "--rdzv_endpoint=head --script")
    )
    text = " ".join(re.sub(r"'\s+'", "", run(line, jobs)).split())
    assert text.count("--rdzv-endpoint=head train.py") == 3  # of the app, and of each node


def test_torchx_makes_a_token_if_a_node_hosts_the_daemon_and_the_user_has_none(monkeypatch) -> None:
    pytest.importorskip("torchx")
    from rdzv.torchx import ddp

    def token(j: str = "2x1", **more) -> str | None:
        return ddp(script="train.py", j=j, **more).roles[0].env.get("RENDEZVOUSD_TOKEN")

    assert len({token(), token(), None}) == 3
    assert token(env={"RENDEZVOUSD_TOKEN": "mine"}) == "mine"
    assert {token("1x2"), token(rdzv_endpoint="head"), token(env={"RENDEZVOUSD_TOKEN_FILE": "/mine"})} == {None}
    monkeypatch.setenv("RENDEZVOUSD_TOKEN", "mine")
    assert token() is None


@pytest.mark.slow
def test_ray_runs_a_node_in_each_task(jobs: JobHarness) -> None:
    text = run(command("ray").replace("--gpus=8", "--gpus=0"), jobs)
    assert sorted(re.findall(r"rank \d of \d$", text, re.MULTILINE)) == ["rank 0 of 2", "rank 1 of 2"]
