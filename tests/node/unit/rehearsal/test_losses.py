"""Each planted fault of a resume gets its cause, and a sound script gets none. Two forks stand for the rounds."""

import importlib
import json
import multiprocessing
import os
import pickle
from pathlib import Path

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from rdzv.api.checkpoints import observer
from rdzv.compat import frames
from rdzv.rehearsal.records import PLAN
from rdzv.rehearsal.resume import losses, recorder
from rdzv.rehearsal.resume.records import Plan
from tests.support.e2e.workers import resuming

pytestmark = pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")


class Recorder(recorder.SaveRecorder):
    steps = 0

    def _mark(self):
        return self.steps

    def _hand_in(self, recording, *_):
        Path("take").write_bytes(pickle.dumps(recording))
        os._exit(0)


def train(words):
    os.environ["RANK"] = "0"
    torch.set_num_threads(1)
    it, stock = Recorder(Path()), torch.save
    register_optimizer_step_post_hook(lambda *_: setattr(it, "steps", it.steps + 1))
    torch.save = lambda *args: (observer.before_saves[recorder.__name__](), stock(*args))
    frames.stack = lambda stack=frames.stack: [at for at in stack() if at.f_globals is vars(resuming)]  # not pytest's
    resuming.train(words)


def record(words, plan):
    Path(PLAN).write_text(json.dumps(vars(plan)))
    (process := multiprocessing.get_context("fork").Process(target=train, args=(words,))).start()
    process.join()
    assert process.exitcode == 0
    return pickle.loads(Path("take").read_bytes())


@pytest.fixture
def rehearse(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    importlib.import_module("torch._dynamo")  # once, and not in each fork

    def run(words):
        then = record(words.split(), Plan())
        saved = torch.load(resuming.PATH)["step"]
        now = record(words.split(), Plan(task="repeat", last=then.steps[-1].mark - saved))
        pair = losses.pair(0, then, now, saved)
        return pair, losses.causes(losses.of_rank(pair, losses.blur(pair)))

    return run


@pytest.mark.parametrize(
    ("words", "cause", "later", "name"),
    [
        ("head", "weights", 1, "Sequential.3.weight"),
        ("buffers", "weights", 1, "Sequential.1.running_mean"),
        ("moments", "optimizer", 1, "AdamW.state[0]['step']"),
        ("moments dropout random", "optimizer", 1, "AdamW.state[0]['step']"),
        ("scheduler", "learning rate", 1, "scheduler.last_epoch"),
        ("scheduler slow", "learning rate", 1, "scheduler.last_epoch"),  # its rate changes only much later
        ("no-skip", "data", 1, "Sequential.forward(), argument 1"),
        ("no-skip noisy random", "data", 1, "Sequential.forward(), argument 1"),
        ("no-skip workers", "data", 1, "Sequential.forward(), argument 1"),
        ("no-skip compiled", "data", 1, ""),
        ("off-by-one", "data", 1, "Sequential.forward(), argument 1"),
        ("epoch", "data", 1, "Sequential.forward(), argument 1"),
        ("position 8", "data", 1, "Sequential.forward(), argument 1"),
        ("position 8 in-order", "data", 1, "epoch"),  # each epoch has the same batches
        ("position 8 shuffle random", "data", 1, "epoch"),
        ("shuffle", "data", 1, "Sequential.forward(), argument 1"),  # it skips batches of another order
        ("drawn random", "data", 1, "Sequential.forward(), argument 1"),  # it draws the first batches again
        ("weighted", "result", 1, "AdamW.params[0].grad"),
        ("weighted 8 shuffle", "result", 1, "AdamW.params[0].grad"),
    ],
)
def test_a_fault_gets_its_cause_and_no_other(rehearse, words, cause, later, name):
    assert [(it.cause, it.later, it.name) for it in rehearse(words)[1]] == [(cause, later, name)]


def test_all_losses_of_the_first_step_are_named(rehearse):
    assert [it.cause for it in rehearse("moments scheduler no-skip")[1]] == ["optimizer", "learning rate", "data"]


@pytest.mark.parametrize(
    ("words", "steps"),
    [
        ("", 3),
        ("dropout", 3),
        ("8 shuffle noisy", 3),
        ("drawn", 3),
        ("workers", 3),
        ("compiled", 3),
        ("2", 2),
        ("1", 1),
    ],
)
def test_a_sound_resume_is_exact(rehearse, words, steps):
    pair, found = rehearse(words)
    assert (found, losses.blur(pair), losses.lost_generators(pair), len(pair.then.steps)) == ([], None, [], steps)
    assert bool(pair.then.steps[0].inputs) == (words != "compiled")


@pytest.mark.parametrize(
    ("words", "later", "generators"),
    [
        ("dropout random", 1, ["torch"]),
        ("noisy random", 1, ["torch"]),
        ("8 shuffle random", 1, ["torch"]),
        ("noisy workers", 1, []),  # the seeds of its loader processes
    ],
)
def test_other_random_numbers_are_no_loss(rehearse, words, later, generators):
    pair, found = rehearse(words)
    assert (found, losses.blur(pair)) == ([], losses.Blur(later=later, rank=0))
    assert losses.lost_generators(pair) == generators
