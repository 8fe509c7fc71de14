"""Interpreters of workers: without torch, with a broken torch, and older than ours."""

from __future__ import annotations

import ast
import sys
from pathlib import Path

import pytest

import rdzv.bare
from rendezvousd.common.exit_codes import RUN_AGAIN
from tests.support.e2e.harness import TOGETHER, JobHarness
from tests.support.slow import slow


@pytest.fixture
def bare(tmp_path: Path) -> str:
    """Return an interpreter without torch: ours, without the packages installed for it."""
    return interpreter(tmp_path / "bare", f'exec "{sys.executable}" -S "$@"')


def interpreter(path: Path, code: str) -> str:
    path.write_text(f"#!/bin/sh\n{code}\n")
    path.chmod(0o755)
    return str(path)


@pytest.mark.parametrize("master", [slow("with"), "without"])
@pytest.mark.slow
def test_a_program_opens_its_own_store_where_no_torch_can_serve_one(jobs: JobHarness, bare: str, master: str) -> None:
    """One node has torch. Whichever node is the master, all ranks agree on which of them opens the store."""
    jobs.daemon()
    program = (sys.executable, *TOGETHER)
    nodes = {
        name: jobs.launch(
            name, "2", env=env, worker=program, options=("--no-python", f"--node-rank={int(name != master)}")
        )
        for name, env in {"with": {}, "without": {"PYTHON_EXEC": bare}}.items()
    }
    world = jobs.world(2)
    assert world.nodes[0] == master
    served = {event["env"]["TORCHELASTIC_USE_AGENT_STORE"] for event in jobs.progress(event="start")}
    assert served == {str(master == "with")}
    jobs.order("finish")
    assert [node.ends() for node in nodes.values()] == [0, 0]
    warned = [[line for line in node.lines() if "no torch" in line] for node in nodes.values()]
    assert warned == [
        [],
        [f"warning: no torch in {bare}: no bootstrap store is served, and MASTER_PORT is a free port"],
    ]


def test_the_port_of_a_program_is_free_for_its_own_server(jobs: JobHarness, bare: str) -> None:
    serves = "import os, socket; socket.create_server(('', int(os.environ['MASTER_PORT'])))"
    launcher = jobs.run("host", "--no-python", sys.executable, "-c", serves, env={"PYTHON_EXEC": bare})
    assert launcher.ends() == 0


@pytest.mark.parametrize("rounds", [slow([]), ["round 1"]], ids=["waiting", "training"])
def test_a_node_that_cannot_serve_a_store_leaves_without_another_round(jobs: JobHarness, rounds: list[str]) -> None:
    package = jobs.directory / "site" / "torch"
    package.mkdir(parents=True)
    started = jobs.directory / "started"
    waits = f"import os, time\nwhile not os.path.exists('{started}'): time.sleep(0.01)\n" if rounds else ""
    (package / "__init__.py").write_text(waits + "raise ImportError('a library is missing')")
    environ = {"PYTHONPATH": str(package.parent)}
    worker = ("--no-python", "sh", "-c", f"touch '{started}'; exec sleep 600")
    jobs.daemon()
    launcher = jobs.launch("host", "1" if rounds else "2", restarts=1, worker=worker, env=environ)
    assert launcher.ends() == RUN_AGAIN
    assert launcher.printed(
        "^left the job: this host cannot serve a bootstrap store: ImportError: a library is missing$"
    )
    assert [line.split(":")[0] for line in launcher.lines() if ": 1 node, " in line] == rounds


def test_workers_of_an_older_python_start_without_a_zygote(jobs: JobHarness) -> None:
    """Only the reported version is older here."""
    older = interpreter(
        jobs.directory / "older", f'case "$2" in *version_info*) echo 3 9 1 1;; *) exec "{sys.executable}" "$@";; esac'
    )
    script = jobs.directory / "script.py"
    script.write_text("print('ran')\n")
    launcher = jobs.run("host", "--start-method=zygote", str(script), env={"PYTHON_EXEC": older})
    assert launcher.ends() == 0
    launcher.prints("^warning: PYTHON_EXEC is Python 3.9: workers start without a zygote, which needs 3.10$")
    assert "ran\n" in launcher.text()


@pytest.mark.parametrize("name", ["store_server", "bare_torch", "wire"])
def test_code_that_an_older_python_runs_has_its_syntax(name: str) -> None:
    ast.parse(Path(rdzv.bare.__file__).with_name(f"{name}.py").read_text(), feature_version=(3, 9))
