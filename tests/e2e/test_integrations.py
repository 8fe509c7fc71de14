"""The callbacks for training frameworks report progress, with the real packages."""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest

import rdzv
from rdzv.launcher.pages import WorkerPage
from rdzv.page.layout import FACTS, FACTS_BYTES, PATH, Word
from tests.daemon import ROOT

# what must be installed, and how many phases its script has
PACKAGES = {"pytorch_lightning": ("lightning_user", 5), "transformers": ("transformers_user", 2)}


def train(package: str, directory: Path, *, stop_at: int = 0) -> tuple[WorkerPage, str]:
    """Run the script that trains with this package. Return its page and what it printed."""
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed")
    page = WorkerPage(str(directory / "page"))
    page.words[Word.GATE] = page.words[Word.STOP_AT] = stop_at
    command = [sys.executable, "-m", f"tests.e2e.workers.{PACKAGES[package][0]}", str(directory)]
    environment = {**os.environ, PATH: page.path, "HF_HUB_OFFLINE": "1"}
    ended = subprocess.run(command, cwd=ROOT, env=environment, check=True, timeout=250, stdout=subprocess.PIPE)
    return page, ended.stdout.decode()


@pytest.mark.parametrize("package", PACKAGES)
def test_a_trainer_reports_its_steps_and_phases(package: str, tmp_path: Path) -> None:
    page, printed = train(package, tmp_path)
    assert (page.words[Word.STEP], page.words[Word.DONE], page.phase) == (6, 1, "")
    assert page.words[Word.PHASE] / 2 >= PACKAGES[package][1], "evaluations and checkpoints are phases"
    assert "goes on after its training" in printed
    # Transformers reports to Kubeflow Trainer itself, and the launcher does so only if it has a total.
    assert ("total=6" in page.text(FACTS, FACTS_BYTES)) == (package == "pytorch_lightning")
    check_torn_files(tmp_path)


def check_torn_files(directory):
    """The checkpoint of the last step is chosen, unless one of its files is truncated."""
    newest = Path(rdzv.latest_checkpoint(directory))
    older = {"checkpoint-6": "checkpoint-3", "epoch=0-step=6.ckpt": "epoch=0-step=4.ckpt"}[newest.name]
    for path in list(newest.iterdir()) if newest.is_dir() else [newest]:
        content = path.read_bytes()
        for length in (0, len(content) // 2, len(content) - 2):
            path.write_bytes(content[:length])
            assert rdzv.latest_checkpoint(directory) == str(directory / older), (path, length)
        if path.name != "training_args.bin":  # Trainer does not load it
            path.unlink()
            assert rdzv.latest_checkpoint(directory) == str(directory / older), path
        path.write_bytes(content)


@pytest.mark.parametrize("package", PACKAGES)
def test_a_trainer_saves_its_state_and_leaves_at_the_agreed_step(package: str, tmp_path: Path) -> None:
    page, printed = train(package, tmp_path, stop_at=4)
    assert (page.words[Word.STEP], page.words[Word.STOPPED]) == (4, 1)
    assert (tmp_path / "stopped.ckpt").exists() or (tmp_path / "checkpoint-4").exists()
    assert "goes on after its training" not in printed
