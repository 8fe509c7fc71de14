"""A job without options is watched, and can be asked: its steps, its stalls and its logs."""

from __future__ import annotations

import re
import resource
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from rdzv.bare import proc_tree
from tests.support.e2e.harness import WORKERS, JobHarness, until
from tests.support.wire.ctl import Rdzvctl

# It prints three steps, and waits for an order. In the first round, that is to fail.
PRINTS = """
import os, pathlib, sys, time
round_number = os.environ["RENDEZVOUSD_ROUND"]
for step in (1, 2, 3):
    print(f"\\x1b[1mstep {step}\\x1b[0m of round {round_number} with", os.environ["DB_PASSWORD"])
while not pathlib.Path(os.environ["HARNESS_DIR"], "orders", "end-" + round_number).exists():
    time.sleep(0.05)
sys.exit(round_number == "1")
"""
SECRET = {"DB_PASSWORD": "an-unusual-value"}


@pytest.mark.smoke
@pytest.mark.torch(False)
def test_any_program_shows_its_steps_its_stall_and_its_lines(jobs: JobHarness) -> None:
    rdzvctl = Rdzvctl(jobs.daemon().endpoint)
    options = ["--no-python", "--progress=output:^step", "--warn-after=1"]
    worker = [sys.executable, "-u", "-c", PRINTS]
    nodes = [jobs.launch(name, "2", restarts=1, options=options, worker=worker, env=SECRET) for name in "ab"]
    for node in nodes:
        node.prints(r"no step, output or collective for \d+ s: rank.* --hang-timeout would restart the job")
    jobs.until(lambda: "step 3 of this round" in rdzvctl.run("status").out, "the steps are shown")
    jobs.order("end-1")
    jobs.until(lambda: "step 3 of round 2" in rdzvctl.run("logs", "--rank=1").out, "the second round prints")
    lines = rdzvctl.run("logs", "--rank=1").out.splitlines()
    assert [line.partition(":")[2] for line in lines] == [
        f"1 round {number}] step {step} of round {number} with [removed]" for number in (1, 2) for step in (1, 2, 3)
    ]
    jobs.order("end-2")
    assert [node.ends() for node in nodes] == [0, 0]


@pytest.mark.torch(False)
def test_rdzvctl_finds_a_job_with_its_own_daemon(jobs: JobHarness) -> None:
    node = jobs.run("a", "--no-python", "sh", "-c", 'echo "job $RENDEZVOUSD_RUN_ID"; exec sleep 1000')
    run_id = jobs.until(lambda: re.search(r"^job (\S+)$", node.text(), re.MULTILINE), "the worker runs")[1]

    def rdzvctl(*words: str) -> str:
        return subprocess.run(
            [sys.executable, "-m", "rdzv.ctl", *words], capture_output=True, text=True, check=True
        ).stdout

    assert run_id in rdzvctl("jobs", "-o", "name").split()
    assert f"] job {run_id}" in rdzvctl("logs", run_id)
    rdzvctl("close", run_id, "--success", "--yes")
    assert node.ends() == 0


def test_hang_timeout_alone_serves_a_script_that_reports_nothing(jobs: JobHarness) -> None:
    node = jobs.run("a", "--nproc-per-node=2", "--hang-timeout=8", str(WORKERS / "unaware.py"))
    assert node.ends() != 0
    assert node.printed(r"job failed: rank 1 on \S+ hangs at <module> \(unaware.py:\d+\)")


EVALUATES = """
import time, torch
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters())
for step in range(8):
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    until = time.monotonic() + (20 if step == 5 else 0)  # the length of the evaluation is the point
    while time.monotonic() < until:
        model(torch.ones(2))
        time.sleep(0.5)
"""


@pytest.mark.xdist_group("waiting")
def test_a_long_evaluation_is_no_hang(jobs: JobHarness) -> None:
    script = jobs.directory / "train.py"
    script.write_text(EVALUATES)
    assert jobs.run("a", "--hang-timeout=6", str(script)).ends() == 0


COMPILES = """
import torch
class Descent(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.sub_(parameter.grad)
model, graphs = torch.nn.Linear(2, 1), []
optimizer = Descent(model.parameters(), {})
update = torch.compile(lambda: optimizer.step(), fullgraph=True, backend=lambda graph, _: graphs.append(graph) or graph)
for step in range(4):
    model(torch.ones(2)).sum().backward()
    update()
    optimizer.step()
assert len(graphs) == 1
from rdzv.page import layout, mine
assert not mine.open_page().words[layout.Word.HAS_OPTIMIZER], "an alert would wait for a step that is never counted"
"""


@pytest.mark.slow
def test_the_count_changes_no_compiled_step(jobs: JobHarness) -> None:
    script = jobs.directory / "train.py"
    script.write_text(COMPILES)
    assert jobs.run("a", str(script)).ends() == 0


# Its files have the names by which a wait for torch's DataLoader is recognised.
LOADS = """
import os, time
def decode():
    time.sleep(1000)
exec(compile("def fetch(): decode()", "/site-packages/torch/utils/data/_utils/fetch.py", "exec"))
exec(compile("def batch(): fetch()", "/site-packages/torch/utils/data/dataloader.py", "exec"))
print("ready", flush=True)
batch() if os.environ["RANK"] == "1" else time.sleep(1000)
"""


@pytest.mark.smoke
@pytest.mark.torch(False)
def test_a_profile_names_the_rank_that_waits_for_data(jobs: JobHarness) -> None:
    rdzvctl = Rdzvctl(jobs.daemon().endpoint)
    script = jobs.directory / "train.py"
    script.write_text(LOADS)
    nodes = [jobs.launch(name, "2", worker=[str(script)]) for name in "ab"]
    jobs.until(lambda: all("ready" in node.text() for node in nodes), "both workers run")
    assert re.match(
        r"rank 1 on \w waits for data 100 % of the time, at train.py:8; its loader is in `decode`\n",
        rdzvctl.run("profile", "--seconds=2").out,
    )
    folded = rdzvctl.run("profile", "--seconds=1", "-o", "folded").out
    assert re.search(r"^rank 1;worker;.*<module> \(train.py:8\);batch .*;decode \(train.py:4\) \d+$", folded, re.M)


@pytest.mark.torch(False)
def test_a_profile_that_is_refused_dropped_or_cut_short_says_so(jobs: JobHarness) -> None:
    endpoint = jobs.daemon().endpoint
    script = jobs.directory / "train.py"
    script.write_text(LOADS)
    node = jobs.launch("a", worker=[str(script)], options=["--max-restarts=1"])
    jobs.until(lambda: "ready" in node.text(), "the worker runs")
    launcher = psutil.Process(node.process.pid)

    def samplers():
        return [child for child in launcher.children() if proc_tree.name(child.pid) == "py-spy"]

    command = (sys.executable, "-m", "rdzv.ctl", "profile", f"--endpoint={endpoint}", "--seconds=60")
    first, second = (jobs.start(name, *command) for name in ("first", "second"))
    jobs.until(lambda: len(samplers()) == 2, "both are sampled")
    assert "2 other profiles are running" in Rdzvctl(endpoint).run("profile", "--seconds=1").error
    first.process.terminate()
    until(lambda: len(samplers()) == 1, "a sampler ends")
    assert second.process.poll() is None, "it has not waited for the end of its time"
    [pid] = (word.removeprefix("--pid=") for word in samplers()[0].cmdline() if word.startswith("--pid="))
    psutil.Process(int(pid)).kill()
    second.ends()
    assert re.search(r"rank 0 on a: the worker ended after \d+ of 60 s", second.text())
    assert "found nothing" not in second.text()


KEEPS_THREAD = """
import threading, time
def upload():
    time.sleep(1000)
threading.Thread(target=upload, name="uploader").start()
"""


@pytest.mark.torch(False)
def test_a_script_that_has_returned_and_does_not_exit_gets_its_threads_named(jobs: JobHarness) -> None:
    script = jobs.directory / "train.py"
    script.write_text(KEEPS_THREAD)
    node = jobs.run("a", "--warn-after=2", str(script))
    node.prints(r"rank 0 on \S+ at the end of its script, with the living threads uploader at upload \(train.py:4\)")


FORGETS = """
import os, torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.AdamW(model.parameters())
for step in range(30):
    model(torch.ones(1)).backward()
    optimizer.step()
os._exit(os.environ["RENDEZVOUSD_ROUND"] == "1")
"""


@pytest.mark.slow
def test_a_restart_that_begins_again_is_named_in_the_last_line(jobs: JobHarness) -> None:
    script = jobs.directory / "train.py"
    script.write_text(FORGETS)
    node = jobs.run("a", "--max-restarts=1", "--preload=torch._dynamo", "--no-learn-imports", str(script))
    assert node.ends() == 0
    assert node.printed("job succeeded, but round 2 went back from step 30 to step 0 of the optimizer")


# The kernel needs minutes for the dump of this empty mapping. The file is sparse.
DUMPS = """
import ctypes, mmap, os, resource, sys
os.chdir(sys.argv[1])
resource.setrlimit(resource.RLIMIT_CORE, (-1, -1))
empty = mmap.mmap(-1, 12 << 40, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | 0x4000)  # MAP_NORESERVE
empty[0] = 1
ctypes.string_at(0)
"""


@pytest.mark.slow
@pytest.mark.torch(False)
def test_a_worker_that_dumps_core_ends_its_round(jobs: JobHarness) -> None:
    if (
        resource.getrlimit(resource.RLIMIT_CORE)[1] != -1
        or Path("/proc/sys/kernel/core_pattern").read_text()[0] in "|/"
    ):
        pytest.skip("this machine writes no core into the working directory")
    script = jobs.directory / "train.py"
    script.write_text(DUMPS)
    node = jobs.run("a", "--shutdown-timeout=1", str(script), str(jobs.directory))
    assert node.ends() != 0
    assert node.printed("is writing its core dump")
    assert node.printed(r"job failed: rank 0 on \S+ was killed by SIGSEGV")
