"""examples/node.py follows docs/reference/protocol.md, and trains beside a real launcher."""

from __future__ import annotations

import ast
import sys

import pytest

from rdzv.net import credentials
from rendezvousd.common.token_file import make_token_file
from tests.support.e2e.harness import STAND_IN, JobHarness, LauncherProcess
from tests.support.paths import ROOT

EXAMPLE = ROOT / "examples/node.py"
WORKER = (*STAND_IN, "--all-reduce")


def test_it_uses_only_the_stubs_of_this_project() -> None:
    imports = [it for it in ast.walk(ast.parse(EXAMPLE.read_text())) if isinstance(it, ast.Import | ast.ImportFrom)]
    ours = [line for line in map(ast.unparse, imports) if "rdzv" in line or "rendezvousd" in line]
    assert ours == ["from rendezvousd.v1 import rendezvous_pb2 as pb"]


@pytest.mark.parametrize("order", [("example", "launcher"), ("launcher", "example")], ids=["rank 0", "latecomer"])
def test_it_trains_beside_a_launcher_through_a_kill(jobs: JobHarness, order: tuple[str, str]) -> None:
    def start(name: str) -> LauncherProcess:
        if name == "launcher":
            endpoint = served.endpoint
            options = (f"--rdzv-endpoint={endpoint}", "--rdzv-id=job", "--nnodes=1:2", "--max-restarts=1")
            return jobs.run(name, *options, *WORKER, env=token)
        command = (sys.executable, str(EXAMPLE), served.endpoint, "job", "1:2", "1", sys.executable, *WORKER)
        return jobs.start(name, *command, env=token | {"NODE_ADDRESS": "127.0.0.1"})

    make_token_file(tokens := jobs.directory / "tokens", with_key=order[0] == "example")  # with TLS, and without
    token = {credentials.TOKEN: credentials.token({credentials.TOKEN_FILE: str(tokens)})}
    served = jobs.daemon(f"--token-file={tokens}", "--last-call-timeout=0", "--growth-delay=0")
    first = start(order[0])
    alone = jobs.world(1)
    second = start(order[1])
    together = jobs.world(2, after=alone)
    assert together.nodes == order
    jobs.order("rank-0", "signal 9")
    assert jobs.world(2, after=together).restart == 1
    jobs.order("finish")
    assert [first.ends(), second.ends()] == [0, 0]
