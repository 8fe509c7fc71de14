"""A failed or idle start is checked against its surroundings."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.e2e.harness import RDZVRUN, JobHarness
from tests.support.ports import free_port
from tests.support.slow import slow

OLD_SCRIPT = """
import argparse
parser = argparse.ArgumentParser()
parser.add_argument("--local_rank", type=int, default=0)
print("device", parser.parse_args().local_rank)
"""
READS_FILE = """
import os, time
open("index.pt")
time.sleep(1000)
"""
SETS_PORT = """
import os, sys
import torch.distributed as dist
os.environ["MASTER_PORT"] = sys.argv[1]
dist.init_process_group("gloo")
"""


def write(jobs: JobHarness, text: str) -> str:
    (jobs.directory / "train.py").write_text(text)
    return str(jobs.directory / "train.py")


@pytest.mark.torch(False)
def test_an_import_error_names_the_active_environment(jobs: JobHarness) -> None:
    (jobs.directory / "bin").mkdir()
    (jobs.directory / "bin/python").symlink_to(sys.executable)
    env = {"VIRTUAL_ENV": str(jobs.directory)}
    node = jobs.run("a", "--nproc-per-node=2", write(jobs, "import only_there"), env=env)
    assert node.ends() == 1
    assert node.text().count(f"set PYTHON_EXEC={jobs.directory}/bin/python") == 1


@pytest.mark.torch(False)
def test_a_script_that_expects_local_rank_gets_a_fix_that_works(jobs: JobHarness) -> None:
    script = write(jobs, OLD_SCRIPT)
    node = jobs.run("a", "--nproc-per-node=2", script)
    argument = node.prints("never reads LOCAL_RANK, .*; add (.*) to its arguments")[1].replace("'", "")
    fixed = jobs.run("b", "--nproc-per-node=2", script, argument)
    assert fixed.ends() == 0
    assert ("device 1" in fixed.text(), "LOCAL_RANK" in fixed.text()) == (True, False)


@pytest.mark.torch(False)
def test_a_missing_file_is_found_on_the_other_node(jobs: JobHarness) -> None:
    line = (str(RDZVRUN), "--nnodes=2", f"--rdzv-endpoint={jobs.daemon().endpoint}", "--rdzv-id=job")
    script = write(jobs, READS_FILE)
    for name in "ab":
        (jobs.directory / name).mkdir()
    (jobs.directory / "a/index.pt").touch()
    a, b = (jobs.start(it, *line, f"--node-name={it}", script, directory=jobs.directory / it) for it in "ab")
    assert (a.ends(), b.ends()) == (1, 1)
    assert a.printed(r"^warning: rank \d on b does not find index.pt, which a has")


@pytest.mark.parametrize("method", ["zygote", slow("exec")])
def test_a_script_that_sets_its_own_port_is_told_long_before_the_timeout(jobs: JobHarness, method: str) -> None:
    port = free_port()
    node = jobs.run("a", f"--start-method={method}", write(jobs, SETS_PORT), str(port))
    jobs.until(lambda: f"or give --master-port={port}\n" in node.text(), "the warning")
    assert node.process.poll() is None


@pytest.mark.torch(False)
@pytest.mark.slow
def test_a_batch_script_without_srun_is_named(jobs: JobHarness) -> None:
    jobs.daemon()
    jobs.launch("a", "2", env={"SLURM_JOB_NUM_NODES": "2"}).prints("put `srun --ntasks-per-node=1` before rdzvrun")


@pytest.mark.parametrize("system", ["darwin", "win32"])
def test_the_first_line_on_another_system_asks_for_linux(system: str) -> None:
    program = (
        "import signal, sys; del signal.SIGHUP, signal.SIGQUIT, signal.SIGKILL; "
        "sys.modules.update(fcntl=None, resource=None, termios=None); "
        f"from rdzv.run import main; sys.platform = {system!r}; sys.exit(main())"
    )
    done = subprocess.run([sys.executable, "-c", program, "train.py"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr.partition(";")[0]) == (2, "rdzvrun: error: the launcher needs Linux")
