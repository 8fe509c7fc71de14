"""The exception of a script is the root cause, with its type and place, with and without torch's `@record`."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import os, torch, torch.distributed as dist
from torch.distributed.elastic.multiprocessing.errors import record

{decorator}
def fetch():
    dist.init_process_group("gloo")
    dist.barrier()
    if dist.get_rank() == 0:
        dist.all_reduce(torch.ones(1))
    raise ConnectionResetError("Connection reset by peer " + "x" * {size})

import atexit; atexit.register(os._exit, 1)  # its connections close when it exits, so no timing matters
fetch()
"""


@pytest.mark.parametrize(
    ("decorator", "size", "redirects"), [("@record", 9000, 0), ("@record", 2_000_000, 0), ("", 100_000, 3)]
)
def test_a_long_connection_error_of_the_script_is_the_root_cause(jobs, tmp_path, decorator, size, redirects):
    (script := tmp_path / "train.py").write_text(SCRIPT.format(decorator=decorator, size=size))
    node = jobs.run(
        "a",
        "--nproc-per-node=2",
        "--start-method=zygote",
        f"--log-dir={tmp_path}",
        f"--redirects={redirects}",
        str(script),
    )
    assert node.ends() == 1
    report = "\n".join(node.summary())
    assert report.startswith("job failed: rank 1 ")
    assert not node.printed("rank 1 lost its peers")
    assert ", in fetch\n" in report
    assert "ConnectionResetError: Connection reset by peer xxx" in report
