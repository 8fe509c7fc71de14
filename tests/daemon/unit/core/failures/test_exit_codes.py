"""The exit codes of a launcher."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from rdzv.run import in_style
from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN, RUN_AGAIN, USAGE
from rendezvousd.core.failures.root_cause import exit_code_of
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.node import Failure

pytestmark = pytest.mark.smoke

DOCUMENTED = re.findall(r"^\| (\d+) \| ", Path("docs/reference/rdzvrun.md").read_text(), re.MULTILINE)


def test_each_code_is_documented_once() -> None:
    for code in (0, USAGE, RUN_AGAIN, DO_NOT_RUN_AGAIN):
        assert DOCUMENTED.count(str(code)) == 1


@pytest.mark.parametrize(
    ("failure", "code"),
    [
        (Failure(rank=0, exit_code=3), 3),
        (Failure(rank=0, signal=9), 137),
        (Failure(rank=0, exit_code=78, kind="no-retry"), DO_NOT_RUN_AGAIN),
        (Failure(rank=0, kind="spawn"), RUN_AGAIN),
        (None, RUN_AGAIN),
    ],
)
def test_a_failed_job_prints_what_to_do_next(failure: Failure | None, code: int) -> None:
    assert exit_code_of(Cause(kind=CauseKind.WORKER_FAILED, at=0.0, text="", failure=failure)) == code


@pytest.mark.parametrize(("code", "torchruns"), [(0, 0), (2, 2), (1, 1), (3, 1), (91, 1), (92, 1), (143, 1)])
def test_the_torchrun_style_has_three_codes(code: int, torchruns: int) -> None:
    assert in_style(code, "torchrun") == torchruns
    assert in_style(code, "rdzvrun") == code
