"""A resume never costs the job, and the last saved state is not thrown away."""

import re
import signal
import sys
from pathlib import Path

import pytest

from tests.e2e.common import WARM_ENV
from tests.e2e.harness import RDZVRUN
from tests.paths import ROOT
from tests.slow import SEED, slow

PLANTED = str(ROOT / "tests/e2e/workers/planted.py")
LOOP = """
import os, sys, torch, rdzv
name, model = sys.argv[1], torch.nn.Linear(4, 4)
optimizer = torch.optim.Adam(model.parameters())
for step, _ in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(8)):
    print(name, "step", step, flush=True)
    exec(os.environ.get("FAULT", ""))
    model(torch.ones(4)).sum().backward()
    optimizer.step()
"""


def start(jobs, name, *arguments, folder="run", **env):
    (directory := jobs.directory / folder / "work").mkdir(parents=True, exist_ok=True)
    (directory / "loop.py").write_text(LOOP)
    return jobs.start(name, str(RDZVRUN), *arguments, env=WARM_ENV | env, directory=directory)


def steps_of(node, name):
    return [int(it) for it in re.findall(rf"{name} step (\d+)", node.text())]


@pytest.mark.parametrize(
    ("kind", "seed"),
    [
        ("loop", SEED),
        *(slow("loop", SEED + it) for it in (1, 2, 3)),
        *(slow("trainer", SEED + it) for it in range(4)),
    ],
)
def test_an_error_that_is_planted_after_a_resume_costs_no_restart(jobs, kind, seed):
    line = ("--standalone", "--nproc-per-node=2", "--max-restarts=2", PLANTED, kind, str(seed))
    env = {"PET_PRELOAD": "transformers.trainer"} if kind == "trainer" else {}
    plain, rescued = start(jobs, "a", *line, folder="plain", **env), start(jobs, "b", "--rescue", *line, **env)
    assert (plain.ends(), rescued.ends()) == (0, 0)
    assert re.findall(r"restart (\d)/2", rescued.text())[-1] == "2"
    assert "FileNotFoundError" in rescued.text()
    assert "the rescue is set aside" in rescued.text()
    assert len({it.read_text() for it in jobs.directory.glob("*/work/weights-*")}) == 1
    assert not list(jobs.directory.glob("run/**/*.rescue"))


@pytest.mark.slow
def test_a_snapshot_that_was_set_aside_serves_a_later_job(jobs):
    fault = "assert step < (5 if os.environ['RENDEZVOUSD_ROUND'] < '4' else 0)"
    first = start(jobs, "a", "--standalone", "--rescue", "--max-restarts=1", "loop.py", "it", FAULT=fault)
    assert first.ends() == 1
    [record] = Path(re.search(r"the snapshots are now in (\S+),", first.text())[1]).glob("*.json")
    second = start(jobs, "b", "--standalone", "--rescue", f"--rescue-from={record.with_suffix('')}", "loop.py", "it")
    assert (second.ends(), steps_of(second, "it")[0] >= 3) == (0, True)


@pytest.mark.slow
def test_a_mended_script_continues_from_the_rescue_that_is_named(jobs):
    first = start(jobs, "a", "--standalone", "--rescue", "loop.py", "it", FAULT="assert step < 5")
    assert first.ends() == 1
    option = re.findall(r"--rescue-from=\S+", first.text())[-1]
    (jobs.directory / "run/work/mended.py").write_text(f"{LOOP}# mended\n")
    second = start(jobs, "b", "--standalone", "--rescue", option, "mended.py", "it")
    assert (second.ends(), steps_of(second, "it")[0] >= 3) == (0, True)
    assert "The rescue's values count where the script's differ: its script was edited" in second.text()


@pytest.mark.slow
def test_a_requeued_command_repeats_no_finished_launch(jobs):
    launch = f"{sys.executable} -m torch.distributed.run --standalone loop.py"
    command = (
        "--rescue",
        "--wrap",
        "sh",
        "-c",
        f"{launch} one && echo between && sleep $PAUSE && {launch} two && {launch} two",
    )
    first = start(jobs, "a", *command, RENDEZVOUSD_LINEAGE="job", PAUSE="600")
    jobs.until(lambda: "between" in first.text(), "the first launch has ended")
    first.send(signal.SIGTERM)
    assert first.ends() == 143
    second = start(jobs, "b", *command, RENDEZVOUSD_LINEAGE="job", PAUSE="0")
    assert (second.ends(), steps_of(second, "one"), steps_of(second, "two")) == (0, [7], [*range(8)] * 2)
    assert [it.name for it in (jobs.directory / "run").rglob("*")] == ["work", "loop.py"]


@pytest.mark.slow
def test_a_requeue_tells_two_launches_with_the_same_line_apart(jobs):
    launch = f"{sys.executable} -m torch.distributed.run --standalone loop.py it"
    command = "--rescue", "--wrap", "sh", "-c", f"{launch} && echo between && SECOND=1 {launch}"
    pause = "__import__('time').sleep(step > 2 and 'SECOND' in os.environ)"
    first = start(jobs, "a", *command, RENDEZVOUSD_LINEAGE="job", FAULT=pause)
    jobs.until(lambda: "step 3" in first.text().partition("between")[2], "the second launch trains")
    first.send(signal.SIGTERM)
    first.ends()
    second = start(jobs, "b", *command, RENDEZVOUSD_LINEAGE="job")
    assert second.ends() == 0
    one, two, *_ = steps_of(second, "it")
    assert (one, 3 <= two < 7) == (7, True)
