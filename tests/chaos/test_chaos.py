"""A short run with each backend: some faults of every kind, one after the other, on two jobs that really train."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.chaos import sandbox
from tests.chaos.faults import FAULTS
from tests.chaos.schedule import BY_NAME, SHORT, Backend, kinds_of, short, soak
from tests.support.e2e.harness import until
from tests.support.e2e.processes_harness import marked
from tests.support.paths import ROOT
from tests.support.slow import slow

pytestmark = pytest.mark.smoke

WHY_NOT = sandbox.missing()
SLOW = ("memory", "hosted", "moving-etcd")


@pytest.mark.system(WHY_NOT)
@pytest.mark.parametrize("backend", [slow(it) if it in SLOW else it for it in SHORT])
def test_a_job_survives_all_faults(backend: Backend, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.chaos", "short", f"--backend={backend}", "--seed=7", "--die-with-parent"]
    played = subprocess.run(
        [*command, f"--out={tmp_path}"],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    print(played.stdout)
    if played.returncode:
        for log in sorted(tmp_path.glob("*.log")):
            print(f"---- {log.name}\n{log.read_text(errors='replace')[-20000:]}")
    assert played.returncode == 0


@pytest.mark.parametrize("backend", list(SHORT))
def test_the_seed_determines_the_schedule(backend: Backend) -> None:
    assert list(short(backend, 5)) == list(short(backend, 5))
    one, same, other = (soak(backend, seed) for seed in (5, 5, 6))
    first = [next(one) for _ in range(60)]
    assert first == [next(same) for _ in range(60)]
    assert first != [next(other) for _ in range(60)]


@pytest.mark.parametrize("backend", list(SHORT))
def test_every_kind_happens_once_before_any_happens_again(backend: Backend) -> None:
    kinds = {kind.name for kind in kinds_of(backend)}
    entries = soak(backend, 3)
    seen: list[str] = []
    while len(seen) < 2 * len(kinds):
        seen += [scheduled.kind.name for scheduled in next(entries).scheduled_faults]
    assert set(seen[: len(kinds)]) == kinds == set(seen[len(kinds) :])
    assert {name for name, _ in SHORT[backend]} <= set(BY_NAME) <= set(FAULTS)


@pytest.mark.system(WHY_NOT)
def test_a_killed_run_leaves_nothing_behind(tmp_path: Path) -> None:
    mark = os.urandom(8).hex()
    names = os.listdir("/sys/class/net")
    command = [sys.executable, "-m", "tests.chaos", "short", "--backend=memory", "--die-with-parent"]
    with subprocess.Popen(
        [*command, f"--out={tmp_path}"],
        cwd=ROOT, env={**os.environ, "RDZV_TEST_MARK": mark}, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    ) as chaos:  # fmt: skip
        until(lambda: (tmp_path / "n2.log").exists(), "the last launcher was started", lambda: chaos.poll() is not None)
        assert len(marked(mark)) >= 5
        chaos.kill()
    until(lambda: not marked(mark), "nothing of it lives")
    assert os.listdir("/sys/class/net") == names
    assert not list((tmp_path / "logs-n0").iterdir())  # its mounts are removed
