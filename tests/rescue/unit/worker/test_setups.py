"""A restart whose set-up differs a little continues its training, with all that the steps have changed."""

import importlib
import sys
from functools import partial
from types import SimpleNamespace

import pytest
import torch

import rdzv
from rdzv.compat import frames
from rdzv.rescue.observer.nodes import Node
from rdzv.rescue.worker.restore import ResumedStep
from tests.rescue.unit.worker.gaps import each_driver, lightning, loop, resumed_steps, trainer
from tests.rescue.unit.worker.loop_job import Script

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("gaps"),
]
each_trainer = pytest.mark.parametrize("train", [trainer, lightning])


def running_trainer():
    owners = (frame.f_locals.get("self") for frame in frames.stack())
    return next(owner for owner in owners if type(owner).__name__ == "Trainer")


def as_script(run, script):
    """Each round of a real script comes from the same lines."""
    exec("run(script)", {"run": run, "script": script})


@each_driver
def test_a_thawed_layer_keeps_the_state_of_its_optimizer(job, caplog, train):
    def thaw(script):
        script.model[0].is_frozen = script.state.step < 8

    def make(breaks_at=None):
        script = Script(breaks_at)
        script.model[0].is_frozen = True
        script.model[0].register_forward_hook(lambda layer, _, output: output.detach() if layer.is_frozen else output)
        return script

    job.resume(lambda script: train(script, thaw), ("begin", 21), make, later=[("begin", 33)])
    assert resumed_steps(caplog)[0] == 14


@pytest.mark.parametrize("train", [loop, lightning])
def test_so_does_one_that_joins_the_optimizer_late(job, caplog, train):
    def thaw(script):
        if script.state.step == 8:
            script.optimizer.add_param_group({"params": script.model[0].requires_grad_().parameters(), "lr": 0.01})

    def make(breaks_at=None):
        script = Script(breaks_at)
        script.model[0].requires_grad_(False)
        script.optimizer = script.state.optimizer = torch.optim.Adam(script.model[2].parameters())
        return script

    job.resume(lambda script: train(script, thaw), ("begin", 21), make, later=[("begin", 33)])
    assert resumed_steps(caplog)[0] == 14


def test_a_trainer_with_another_batch_size_gets_no_steps(job, caplog):
    job.fail(trainer, Script(("begin", 7)))
    as_script(partial(trainer, per_device_train_batch_size=4), Script())
    assert resumed_steps(caplog) == []
    assert "per_device_train_batch_size is 4 and not 2" in caplog.text


@each_trainer
def test_attributes_on_a_trainer_and_on_its_state_are_carried(job, caplog, train):
    def add_up(script):
        own = running_trainer()
        own.calls = getattr(own, "calls", 0) + 1
        vars(own.state).setdefault("tokens", {"all": torch.zeros(1)})["all"] += 3
        script.totals = own.calls, own.state.tokens["all"].item()

    last = job.resume(lambda script: train(script, add_up), ("begin", 21), later=[("begin", 33)])
    assert last.totals == (40, 120)
    assert "not carried" not in caplog.text


LIBRARY = """
import ctypes
_CACHE = {"libc": ctypes.CDLL(None)}
calls = 0
def work():
    global calls
    calls += 1
    _CACHE[calls] = calls
"""


@pytest.mark.parametrize("folder", ["site-packages", "checkout"])
def test_only_the_cache_of_an_installed_library_is_neither_carried_nor_named(
    job, caplog, tmp_path, monkeypatch, folder
):
    name = f"caching_{folder[:4]}"
    (tmp_path / folder).mkdir()
    (tmp_path / folder / f"{name}.py").write_text(LIBRARY)
    monkeypatch.syspath_prepend(tmp_path / folder)

    def train(script):
        script.work = importlib.reload(importlib.import_module(name)).work
        loop(script, lambda script: script.work())

    job.resume(train, ("begin", 21))
    library = sys.modules.pop(name)
    assert library.calls == 40
    assert (1 in library._CACHE) == ("_CACHE" in caplog.text) == (folder == "checkout")


@each_trainer
def test_a_trainer_keeps_its_first_estimate_of_the_length(job, caplog, train):
    def estimating(steps):
        return lambda script: train(script, max_steps=steps)

    job.fail(estimating(30), Script(("begin", 16)))
    job.fail(estimating(32), Script(("begin", 25)))
    as_script(estimating(28), last := Script())
    assert (last.state.step, len(resumed_steps(caplog)), job.said("differs")) == (30, 2, [])
    assert "now sets max_steps to 28, and the training keeps its max_steps = 30" in caplog.text


@pytest.mark.parametrize("trials", [["a", "b"], [{}, {"b": 1}]])
def test_the_trial_after_a_skipped_one_of_about_its_length_starts_afresh(job, caplog, trials):
    def search(script):
        for trial in trials if script.breaks_at else trials[1:]:
            trainer(script, max_steps=8 + trials.index(trial))

    job.fail(search, Script(("begin", 6)))
    as_script(search, last := Script())
    assert (last.state.step, resumed_steps(caplog)) == (9, [])


@each_driver
def test_a_bug_of_the_restore_is_named_as_ours_and_sets_the_rescue_aside(job, monkeypatch, train):
    job.fail(train, Script(("begin", 6)))
    monkeypatch.setattr(Node, "_put_order", None)
    assert "TypeError" in job.goes_back(train, Script(), match="a bug of rendezvousd, and not of the script")


def test_an_error_of_the_data_during_a_restore_keeps_the_rescue(job):
    def rows(is_away):
        for index in range(9):
            if is_away and index == 2:
                raise KeyError("no such shard")
            yield torch.rand(2, 4)

    def train(script):
        for _, batch in rdzv.batches(script.state, rows(script.breaks_at is None)):
            script.learn(batch)

    job.fail(train, Script(("begin", 6)))
    with pytest.raises(KeyError, match="no such shard"):
        train(Script())
    assert not job.said("unfit")


def test_a_later_job_keeps_its_options_when_it_loads_the_checkpoint_of_the_saved_step(job, monkeypatch):
    def train(script):
        args = SimpleNamespace(only_evaluates=script.breaks_at is None)
        if args.only_evaluates:
            script.model.load_state_dict(torch.load("last.pt"))
        for _ in rdzv.batches(script.state, range(9)):
            if args.only_evaluates:
                break
            script.learn(torch.rand(2, 4))
            torch.save(script.model.state_dict(), "last.pt")

    job.fail(train, Script(("backward", 3)))
    monkeypatch.setattr(ResumedStep, "is_of_this_job", False)
    train(last := Script())
    assert last.state.step == 3, "it has the snapshot, which wins the tie, and has not trained"
