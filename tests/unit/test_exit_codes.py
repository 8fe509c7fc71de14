"""The daemon, the launcher and the documentation use the same exit codes."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from rdzv.node.agent import exit_codes as launcher
from rendezvousd.core import exit_codes as daemon
from rendezvousd.core.model import Cause, CauseKind, Failure

DOCUMENTED = re.findall(r"^\| (\d+) \| ", Path("docs/rdzvrun.md").read_text(), re.MULTILINE)


def test_daemon_launcher_and_documentation_agree() -> None:
    assert (launcher.USAGE, launcher.RUN_AGAIN) == (daemon.USAGE, daemon.RUN_AGAIN)
    for code in (0, daemon.USAGE, daemon.RUN_AGAIN, daemon.DO_NOT_RUN_AGAIN):
        assert DOCUMENTED.count(str(code)) == 1


@pytest.mark.parametrize(
    ("failure", "code"),
    [
        (Failure(rank=0, exit_code=3), 3),
        (Failure(rank=0, signal=9), 137),
        (Failure(rank=0, exit_code=78, kind="no-retry"), daemon.DO_NOT_RUN_AGAIN),
        (Failure(rank=0, kind="spawn"), daemon.RUN_AGAIN),
        (None, daemon.RUN_AGAIN),
    ],
)
def test_a_failed_job_prints_what_to_do_next(failure: Failure | None, code: int) -> None:
    assert daemon.of_failed_job(Cause(kind=CauseKind.WORKER_FAILED, at=0.0, text="", failure=failure)) == code


@pytest.mark.parametrize(("code", "torchruns"), [(0, 0), (2, 2), (1, 1), (3, 1), (91, 1), (92, 1), (143, 1)])
def test_the_torchrun_style_has_three_codes(code: int, torchruns: int) -> None:
    assert launcher.in_style(code, "torchrun") == torchruns
    assert launcher.in_style(code, "rdzvrun") == code
