"""The place of a trainer's call in its script."""

import runpy
import sys

import pytest

from rdzv.rescue.worker.process import sources

SCRIPT = """
if resumes:
    line = trainer.fit(model, ckpt_path="last")
else:
    line = {}
"""


class Trainer:
    def fit(self, *_, **__):
        return sources.line_of_training(sys._getframe(1))


@pytest.mark.parametrize(
    ("other", "is_same"), [("trainer.fit(model)", True), ("trainer.fit(None)", False), ("second.fit(model)", False)]
)
def test_two_branches_are_one_call_if_only_their_checkpoint_differs(tmp_path, other, is_same):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT.format(other))
    known = {"trainer": Trainer(), "second": Trainer(), "model": 1}
    first, second = (runpy.run_path(str(script), known | {"resumes": resumes})["line"] for resumes in (False, True))
    assert (first == second) == is_same
