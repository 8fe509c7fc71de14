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
from rdzv.rehearsal.sketches import Sketch
from tests.support.e2e.workers import resuming, resuming_habits

# A fork of pytest's own process hangs when it collects an earlier case's gRPC object, which joins a missing thread.
pytestmark = [pytest.mark.forked, pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")]


class Recorder(recorder.SaveRecorder):
    steps, first = 0, None

    def count(self, optimizer, *_):
        self.first = self.first or optimizer
        self.steps += optimizer is self.first

    def _mark(self):
        return self.steps

    def _hand_in(self, recording, *_):
        Path("take").write_bytes(pickle.dumps(recording))
        os._exit(0)


def train(script, words):
    os.environ["RANK"] = "0"
    torch.set_num_threads(1)
    it, stock = Recorder(Path()), torch.save
    register_optimizer_step_post_hook(it.count)
    torch.save = lambda *args: (observer.before_saves[recorder.__name__](), stock(*args))
    frames.stack = lambda stack=frames.stack: [at for at in stack() if at.f_globals is vars(script)]  # not pytest's
    script.train(words)


def record(script, words, plan):
    Path(PLAN).write_text(json.dumps(vars(plan)))
    (process := multiprocessing.get_context("fork").Process(target=train, args=(script, words))).start()
    process.join()
    assert process.exitcode == 0
    return pickle.loads(Path("take").read_bytes())


@pytest.fixture
def rehearse(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    importlib.import_module("torch._dynamo")  # once, and not in each fork

    def run(words, script=resuming):
        then = record(script, words.split(), Plan())
        saved = torch.load(script.PATH)["step"]
        now = record(script, words.split(), Plan(task="repeat", last=then.steps[-1].mark - saved))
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
        ("weighted dropout", "result", 1, "AdamW.params[0].grad"),  # only an unused generator has another state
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


@pytest.mark.parametrize(
    ("words", "is_exact"),
    [
        ("", True),  # its counter of batches and its scheduler begin at 0 again
        ("dropout random", False),
        ("8 shuffle random", False),
        ("gan", True),
        ("gan random", False),
        ("accumulates", True),
        ("evaluates", True),
        ("evaluates with-gradients", True),
        ("evaluates prefetches", True),
    ],
)
def test_the_habits_of_a_sound_script_are_no_loss(rehearse, words, is_exact):
    pair, found = rehearse(words, resuming_habits)
    assert (found, losses.blur(pair) is None) == ([], is_exact)


@pytest.mark.parametrize(
    ("words", "cause", "name"),
    [
        ("gan no-second", "optimizer", "Adam.state[0]['step']"),
        ("gan no-second random", "optimizer", "Adam.state[0]['step']"),
        ("gan no-generator", "weights", "Linear.weight"),
        ("gan no-generator random", "weights", "Linear.weight"),
        ("no-average", "weights", "self.average.0.weight"),
        ("no-average dropout random", "weights", "self.average.0.weight"),
        ("accumulates 11", "result", "Adam.params[0].grad"),  # it saves in the middle of a step
        ("curriculum", "data", "Sequential.forward(), argument 1"),  # the same samples, and no random numbers
        ("unseeded dropout random", "data", "Sequential.forward(), argument 1"),  # as with a random split
        ("8 last-epoch-again", "data", "epoch"),
        ("8 last-epoch-again shuffle random", "data", "epoch"),
    ],
)
def test_a_fault_among_these_habits_gets_its_cause(rehearse, words, cause, name):
    assert [(it.cause, it.later, it.name) for it in rehearse(words, resuming_habits)[1]] == [(cause, 1, name)]


def test_a_step_that_a_rank_has_not_seen_is_no_loss(rehearse):
    """A save in the background shows later on the other ranks, and may do so on all."""
    pair, _ = rehearse("dropout random")
    pair.then.steps[0].follows_save, pair.then.steps[1].follows_save = False, True
    late = losses.pair(1, pair.then, pair.now, pair.saved)
    assert losses.of_rank(late, losses.blur(pair)) == []
    assert losses.is_undecided(losses.causes(losses.of_rank(late, losses.blur(late))), losses.blur(late))


@pytest.mark.parametrize(
    ("owner", "lacks", "causes"),
    [("trainer.fit_loop", 1, []), ("trainer.fit_loop", 2, ["learning rate"]), ("loop", 1, ["learning rate"])],
)
def test_only_lightning_may_lack_one_update_of_a_plateau_schedule(rehearse, owner, lacks, causes):
    pair, _ = rehearse("slow")
    for moment, count in ((pair.then.early, 0), (pair.then.steps[0], 2), (pair.now.steps[0], 2 - lacks)):
        for name in ("last_epoch", "num_bad_epochs"):
            moment.variables[f"{owner}.plateau.{name}"] = Sketch("int", str(count), (count,))
    assert [it.cause for it in losses.of_rank(pair, None)] == causes
