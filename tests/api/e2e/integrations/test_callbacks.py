"""The callbacks for training frameworks report progress, with the real packages."""

from __future__ import annotations

import importlib.util
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import rdzv
from rdzv.node.launcher.watch.pages import WorkerPage
from rdzv.page.layout import FACTS, FACTS_BYTES, PATH, Sigterm, Word
from tests.support.paths import ROOT

# what must be installed, and how many phases its script has
PACKAGES = {"pytorch_lightning": ("lightning_user", 5), "transformers": ("transformers_user", 2)}


# All trainings are forks of one process, because the imports take most of the time.
TRAIN = """
import gc, multiprocessing, os, runpy, sys
package, script, variable, *directories = sys.argv[1:]
gc.disable()
__import__(package).Trainer
gc.freeze()

def train(directory):
    sys.argv[1:], os.environ[variable] = [directory], f"{directory}/page"
    os.dup2(os.open(f"{directory}/printed", os.O_WRONLY | os.O_CREAT), 1)
    runpy.run_module(f"tests.support.e2e.workers.{script}")

for directory in directories:
    child = multiprocessing.get_context("fork").Process(target=train, args=(directory,))
    child.start()
    child.join()
    assert child.exitcode == 0
"""


@pytest.mark.slow
@pytest.mark.parametrize("package", ["pytorch_lightning", "transformers"])
def test_a_trainer_reports_its_progress_and_stops_at_the_agreed_step(package, tmp_path_factory):
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed")
    whole, stopped = tmp_path_factory.mktemp("whole"), tmp_path_factory.mktemp("stopped")
    particular = tmp_path_factory.mktemp("stopped") / "particular"  # accumulates, or keeps only the best checkpoint
    particular.mkdir()
    first, second, third = (WorkerPage(str(it / "page")) for it in (whole, stopped, particular))
    second.words[Word.GATE] = second.words[Word.STOP_AT] = 4
    third.words[Word.GATE] = third.words[Word.STOP_AT] = 4 if package == "transformers" else 1
    command = [sys.executable, "-c", TRAIN, package, PACKAGES[package][0], PATH, whole, stopped, particular]
    if package == "pytorch_lightning":
        command.append(resumed := tmp_path_factory.mktemp("resumed"))
        WorkerPage(str(resumed / "page"))
        (resumed / "last.ckpt").symlink_to(stopped / "stopped.ckpt")
    subprocess.run(command, cwd=ROOT, env={**os.environ, "HF_HUB_OFFLINE": "1"}, check=True, timeout=250)
    check_progress(package, first, (whole / "printed").read_text())
    check_torn_files(whole)
    check_stop(second, stopped, 4)
    check_stop(third, particular, 4 if package == "transformers" else 1)
    if package == "pytorch_lightning":
        assert re.findall(r"trains (\d+)", (resumed / "printed").read_text()) == ["16", "20"]


def check_progress(package, page, printed):
    assert (page.words[Word.STEP], page.words[Word.DONE], page.phase) == (6, 1, "")
    assert page.words[Word.PHASE] / 2 >= PACKAGES[package][1], "evaluations and checkpoints are phases"
    assert "goes on after its training" in printed
    # Transformers reports to Kubeflow Trainer itself, and the launcher does so only if it has a total.
    assert ("total=6" in page.text(FACTS, FACTS_BYTES)) == (package == "pytorch_lightning")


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


def check_stop(page, directory, step):
    assert (page.words[Word.STEP], page.words[Word.STOPPED]) == (step, 1)
    assert Path(rdzv.latest_checkpoint(directory)).name in ("stopped.ckpt", "epoch=0-step=4.ckpt", "checkpoint-4")
    if not (directory / "checkpoint-4").exists():
        loop = torch.load(directory / "stopped.ckpt", weights_only=False)["loops"]["fit_loop"]
        assert loop["epoch_loop.batch_progress"]["total"]["processed"] == (3 if step == 1 else 4)
        assert loop["epoch_progress"]["total"]["processed"] == 0
    assert "goes on after its training" not in (directory / "printed").read_text()


SIGTERM = """
import signal, sys, types
from transformers.trainer_jit_checkpoint import CheckpointManager
from rdzv.integrations.transformers import RendezvousCallback

CheckpointManager(None).setup_signal_handler()
arguments = types.SimpleNamespace(enable_jit_checkpoint=True, world_size=2, process_index=0)
RendezvousCallback().on_train_begin(arguments, None)
print(signal.getsignal(signal.SIGTERM).__module__)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "printed"), [(Sigterm.ASK, "rdzv.page.sigterm"), (Sigterm.DEFAULT, "Add --drain-grace")]
)
def test_a_drain_replaces_the_trainers_own_save_on_sigterm(tmp_path, answer, printed):
    page = WorkerPage(str(tmp_path / "page"))
    page.words[Word.SIGTERM] = answer
    environment = {**os.environ, PATH: page.path}
    run = subprocess.run([sys.executable, "-c", SIGTERM], env=environment, capture_output=True, text=True, check=True)
    assert printed in run.stdout + run.stderr
