"""What a rehearsal must not touch, and what an ordinary script may do."""

import os
import time

import pytest
import torch

from rdzv.rehearsal.resume import protection
from rdzv.rehearsal.resume.records import Plan

WEIGHTS = {"layer.weight": torch.ones(2)}
STATE = {"model": WEIGHTS, "optimizer": {"state": {}, "param_groups": []}}


@pytest.fixture
def refusals(tmp_path):
    """Return whether a method refuses a path, beside older files and a newer checkpoint."""
    (tmp_path / "run/step_5").mkdir(parents=True)
    (tmp_path / "logs").mkdir()
    for name, value in {"run/step_5/state.pt": STATE, "model.pt": WEIGHTS, "rows.pt": torch.ones(3)}.items():
        torch.save(value, tmp_path / name)
    (tmp_path / "logs/train.log").write_text("loss")
    for path in tmp_path.rglob("*"):
        os.utime(path, (1, 1))
    torch.save(STATE, tmp_path / "own.pt")
    guard, found = protection._Protection(tmp_path, Plan(began_ns=time.time_ns() - 10**12)), []
    guard._refuse = found.append
    return lambda method, name: getattr(guard, method)(str(tmp_path / name)) or bool(found)


@pytest.mark.parametrize("name", ["run/step_5/state.pt", "run/step_5", "run", "model.pt"])
def test_an_older_checkpoint_is_not_changed(refusals, name):
    assert refusals("before_change", name)


@pytest.mark.parametrize("name", ["own.pt", "new.pt", "rows.pt", "logs", "logs/train.log"])
def test_all_else_may_be_changed(refusals, name):
    assert not refusals("before_change", name)


@pytest.mark.parametrize("name", ["run/step_5/state.pt", "model.pt", "rows.pt", "logs/train.log", "missing.pt"])
def test_only_a_load_with_an_optimizer_is_refused(refusals, name):
    assert refusals("note_read", name) == name.endswith("state.pt")
