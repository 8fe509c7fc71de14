"""Run the commands and the Python of one page: python -m tests.project.docs.run_page docs/reference/rdzvrun.md

Everything happens in namespaces of its own (see tests/chaos/sandbox.py), where the host names of the pages lead to this
machine and their ports are free. A daemon serves, unless the block starts one itself. Blocks that have only commands of
rdzvctl run last, in order, while a job `myjob` runs on `node-b`.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.chaos import sandbox
from tests.project.docs.pages import Block, blocks
from tests.support.e2e import slurm
from tests.support.etcd import binary
from tests.support.paths import ROOT

HERE = ROOT / "tests/project/docs"
HOSTS = ("localhost", "node-a", "head", "head-1", "head-2", "etcd-1", "etcd-2", "etcd-3")
DAEMON_PORT, ETCD_PORT = 29400, 2379
ETCD = f"{binary()} --listen-client-urls http://0.0.0.0:{ETCD_PORT} --advertise-client-urls http://etcd-1:{ETCD_PORT}"
# Pages whose `train.py` trains with torch, in workers that start by default.
WITH_TORCH = ("README.md", "docs/get-started/coming-from-torchrun.md", "docs/concepts/fast-restarts.md")
JOB = "rdzvrun --node-name=node-b --rdzv-endpoint=head --rdzv-id=myjob --no-python sleep 600"
READY = "rdzvctl wait myjob --for=running"
LIMIT_S = 240.0  # for the commands of a block, on the most loaded machine


def main() -> None:
    sandbox.enter(die_with_parent=True)
    page = sys.argv[1]
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        for folder in ("examples", "deploy"):
            Path(folder).symlink_to(ROOT / folder)
        _name_hosts(Path("hosts"))
        _install_programs(Path("bin"))
        if page in WITH_TORCH:
            shutil.copy(HERE / "train.py", "train.py")
        else:
            shutil.copy(HERE / "quick.py", "train.py")
            os.environ["PET_START_METHOD"] = "exec"
        if page == "docs/clusters/slurm.md":
            os.environ["PET_RDZV_CONF"] = "trust_folder=1"  # its nodes share the local disk
        operators = [block for block in blocks(page) if block.language == "sh" and _only_rdzvctl(block)]
        for block in blocks(page):
            if block in operators:
                continue
            if block.language == "sh":
                _run(block, [*block.commands(), *block.beside])
            elif block.language == "python":
                Path("page.py").write_text((HERE / "prelude.py").read_text() + block.text)
                _run(block, block.beside or ["rdzvrun --nproc-per-node=2 --rdzv-endpoint=head --rdzv-id=page page.py"])
        if operators:
            _operate(operators)


def _only_rdzvctl(block: Block) -> bool:
    return all(command.startswith("rdzvctl") for command in block.commands())


def _operate(operators: Sequence[Block]) -> None:
    """Run the commands of operators one after another. Each finds a job that runs."""
    with _serving("rendezvousd", DAEMON_PORT):
        job = _start(JOB)
        try:
            _succeed(READY)
            for block in operators:
                print(f"\n==== {block}", flush=True)
                for command in block.commands():
                    _succeed(command)
                    if command.startswith(("rdzvctl close", "rdzvctl remove")):
                        job.wait(LIMIT_S)
                        job = _start(JOB)
                        _succeed(READY)
        finally:
            job.terminate()
            job.wait(LIMIT_S)


def _succeed(command: str) -> None:
    if code := _start(command).wait(LIMIT_S):
        raise SystemExit(f"exit code {code}: {command}")


def _name_hosts(hosts: Path) -> None:
    hosts.write_text(f"127.0.0.1 {' '.join(HOSTS)} {os.uname().nodename}\n")
    subprocess.run(["mount", "--bind", hosts, "/etc/hosts"], check=True)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def _install_programs(directory: Path) -> None:
    directory.mkdir()
    for name, program in (("grpcurl", HERE / "grpcurl.py"), ("rdzvctl", "-m rdzv.ctl")):
        (directory / name).write_text(f'#!/bin/sh\nexec {sys.executable} {program} "$@"\n')
        (directory / name).chmod(0o755)
    slurm.install(directory)
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{directory.absolute()}:{os.environ['PATH']}"
    os.environ["XDG_STATE_HOME"] = str(directory.absolute())  # for rendezvousd --secure
    os.environ["HF_HUB_OFFLINE"] = "1"  # or accelerate looks for news


def _run(block: Block, commands: Sequence[str]) -> None:
    """Run the commands at the same time. SystemExit if one of them fails."""
    print(f"\n==== {block}", flush=True)
    servers = [command for command in commands if _program(command) == "rendezvousd"]
    if not servers and not any("--rdzv-endpoint=node-a" in command for command in commands):  # a node hosts it there
        servers = ["rendezvousd"]
    with contextlib.ExitStack() as scope:
        if any("--backend etcd" in command for command in servers):
            scope.enter_context(_serving(ETCD, ETCD_PORT))
        for command in servers:
            scope.enter_context(_serving(command, DAEMON_PORT))
        if any("--secure" in command for command in servers):  # it has printed this line
            os.environ["RENDEZVOUSD_TOKEN_FILE"] = f"{os.environ['XDG_STATE_HOME']}/rendezvousd/tokens"
            scope.callback(os.environ.pop, "RENDEZVOUSD_TOKEN_FILE")
        running = [(c, _start(c)) for c in commands if c not in servers and not _is_of_ci(c)]
        give_up_at = time.monotonic() + LIMIT_S
        for command, process in running:
            code = process.wait(max(0.0, give_up_at - time.monotonic()))
            if code:
                raise SystemExit(f"{block}: exit code {code}: {command}")


def _program(command: str) -> str:
    """Return the program that a command runs. Variables may stand before it."""
    return next(word for word in shlex.split(command) if "=" not in word)


def _is_of_ci(command: str) -> bool:
    """Whether the command installs or tests everything. CI does that itself; here it is only seen that it exists."""
    words = shlex.split(command)
    if words[0] == "make":
        subprocess.run(["make", "--dry-run", *words[1:]], cwd=ROOT, check=True, stdout=subprocess.DEVNULL)
    return words[0] == "make" or words[:2] == ["pip", "install"]


@contextlib.contextmanager
def _serving(command: str, port: int) -> Iterator[None]:
    """Run a server in this scope; it listens on `port` when the scope begins."""
    process = _start(command)
    try:
        while not _listens(port):
            if process.poll() is not None:
                raise SystemExit(f"exit code {process.returncode}: {command}")
            time.sleep(0.05)
        yield
    finally:
        process.terminate()
        process.wait(LIMIT_S)


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _start(command: str) -> subprocess.Popen[bytes]:
    print(f"$ {command}", flush=True)
    as_by_default = ["--unset=PET_START_METHOD"] if "examples/" in command else []  # these workers import torch
    return subprocess.Popen(["env", *as_by_default, *shlex.split(command)])  # variables may stand before the program


if __name__ == "__main__":
    main()
