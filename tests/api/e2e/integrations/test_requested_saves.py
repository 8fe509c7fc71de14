"""Real jobs of unchanged trainers save for an operator, a signal, a join, a drain and a notice."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from rendezvousd.common.exit_codes import DRAINED
from tests.support.slow import slow

RDZVCTL = Path(sys.executable).with_name("rdzvctl")


def start(jobs, name, kind, nnodes):
    worker = ("-m", "tests.support.e2e.workers.seldom_saving", kind, str(jobs.directory / "out"))
    return jobs.launch(name, nnodes, worker=worker, options=["--drain-grace=120", "--start-method=zygote"])


def ctl(jobs, *words):
    command = [RDZVCTL, f"--endpoint={jobs.daemons[-1].endpoint}", *words]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)


def steps_of(node):
    return [(int(size), int(step)) for size, step in re.findall(r"size (\d) trains step (\d+)\.", node.text())]


def trains(jobs, node, size):
    """Wait for some further steps at this size."""
    seen = len(steps_of(node))
    jobs.until(lambda: [it for it, _ in steps_of(node)[seen:]].count(size) >= 5, f"steps at size {size}")


@pytest.mark.parametrize("kind", ["transformers", slow("lightning")])
def test_an_operator_a_signal_and_a_notice_to_all_processes_get_a_checkpoint(jobs, kind):
    jobs.daemon()
    node = start(jobs, "a", kind, "1")
    trains(jobs, node, 1)
    printed = Path(ctl(jobs, "save", "job").stdout.strip())
    trains(jobs, node, 1)
    node.send(signal.SIGUSR1)
    jobs.until(lambda: node.text().count("the trainer has saved /") == 2, "the second save")
    trains(jobs, node, 1)
    os.kill(int(re.findall(r"worker (\d+) begins", node.text())[-1]), signal.SIGTERM)
    node.send(signal.SIGTERM)
    assert node.ends() == DRAINED
    last = steps_of(node)[-1][1]
    assert [step for _, step in steps_of(node)] == list(range(1, last + 1))
    assert printed.is_absolute()
    assert printed.exists()
    expected = {printed.name, f"checkpoint-{last}"} if kind == "transformers" else {"requested", "last.ckpt"}
    assert set(os.listdir(jobs.directory / "out")) == expected


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["transformers", "lightning"])
def test_a_join_a_drain_and_a_stop_repeat_no_step(jobs, kind):
    jobs.daemon()
    a = start(jobs, "a", kind, "1:2")
    trains(jobs, a, 1)
    assert ctl(jobs, "save", "job").returncode == 0
    b = start(jobs, "b", kind, "1:2")
    trains(jobs, a, 2)
    assert ctl(jobs, "drain", "b", "--yes").returncode == 0
    assert b.ends() == DRAINED
    trains(jobs, a, 1)
    stopped = ctl(jobs, "save", "job", "--stop", "--yes")
    assert a.ends() == DRAINED
    assert stopped.returncode == 0
    assert Path(stopped.stdout.strip()).exists()
    assert [step for _, step in steps_of(a)] == list(range(1, len(steps_of(a)) + 1))


def test_another_script_says_why_it_cannot_and_stops_after_its_next_checkpoint(jobs):
    jobs.daemon()
    out = jobs.directory / "out"
    node = jobs.launch("a", worker=("-m", "tests.support.e2e.workers.checkpointing", f"--out={out}", "--every=100"))
    jobs.until(lambda: "finished 5." in node.text(), "its first steps")
    refused = ctl(jobs, "save", "job")
    assert (refused.returncode, refused.stdout) == (1, "")
    assert "no training of Transformers or Lightning" in " ".join(refused.stderr.split())
    assert ctl(jobs, "save", "job", "--stop", "--yes").stdout == f"{out}/last.pt\n"
    assert node.ends() == DRAINED
