"""The examples, as their docstrings say."""

from __future__ import annotations

import re
import signal

import pytest

from rendezvousd.common.exit_codes import DRAINED
from tests.support.e2e.harness import JobHarness, LauncherProcess, until


def shows(node: LauncherProcess, pattern: str) -> re.Match[str]:
    """Wait until a worker has printed this."""
    return until(
        lambda: re.search(pattern, node.text(), re.MULTILINE), pattern, lambda: node.process.poll() is not None
    )


@pytest.mark.slow
def test_a_script_continues_with_the_next_step_after_a_stop(jobs: JobHarness) -> None:
    script = ("examples/stop_and_resume.py", f"--checkpoint={jobs.directory / 'line.pt'}")
    jobs.daemon()
    first = jobs.launch("a", nproc=2, options=("--drain-grace=60",), worker=script)
    first.prints("round 1")
    jobs.until(lambda: any(node.progress.step for node in jobs.job().nodes), "the workers train")
    first.send(signal.SIGTERM)
    assert first.ends() == DRAINED
    stopped = {shows(first, rf"rank {rank} stops before step (\d+)")[1] for rank in (0, 1)}
    assert len(stopped) == 1
    (step,) = stopped
    second = jobs.launch("a", nproc=2, worker=(*script, f"--steps={int(step) + 5}"))
    shows(second, f"rank 0 begins with step {step}$")
    shows(second, r"y = .* x \+ ")
    assert second.ends() == 0
