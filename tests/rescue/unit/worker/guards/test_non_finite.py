"""A worker refuses bad updates, and leaves alone what others skip or repair."""

from __future__ import annotations

import gc
import math
import os
import pickle
import shutil
import weakref
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

import rdzv
from rdzv.page import mine
from rdzv.page.layout import BadNumbers, Word
from rdzv.rescue.worker import launcher_link, messages
from rdzv.rescue.worker.guards import divergence, last_weights, non_finite, replicas, speed_probe
from rdzv.rescue.worker.guards.late_checks import LateChecks
from rdzv.rescue.worker.guards.non_finite import Guarded, NonFiniteGuard
from rdzv.rescue.worker.guards.own_gradients import OwnGradients
from rdzv.state import finite, tensors
from rdzv.state.changes import checksums
from rdzv.state.guard import StepGuard
from tests.rescue.unit.worker.loop_job import Script


class Halted(Exception):
    pass


class Store:
    is_armed = False

    def __init__(self):
        self.guard = StepGuard()
        self.guard.begin_update()

    def note_spoiled(self, is_spoiled):
        pass

    def arrive(self):
        raise Halted(not self.guard.is_updating)


@pytest.fixture
def guarded(monkeypatch):
    monkeypatch.setattr(divergence, "of_process", divergence.Divergence())
    stack = ExitStack()
    stack.callback(divergence.of_process.note_good_update)

    def make(kind=torch.optim.Adam, mode=BadNumbers.RETRY, before=id, **options):
        it = SimpleNamespace(step=1, sent=[], words=defaultdict(int, {Word.BAD_NUMBERS: mode}))
        monkeypatch.setenv("WORLD_SIZE", "2")
        monkeypatch.setattr(mine, "page", lambda: it)
        monkeypatch.setattr(launcher_link, "send", it.sent.append)
        it.model = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(3)))
        it.optimizer = kind(it.model.parameters(), 0.01, **options)
        it.loss = lambda factor=1.0: it.model(torch.ones(2)).sum() * factor
        before(it)
        store = Store()
        parts = {"step": lambda: it.step, "store": lambda: store}
        it.sentinel = NonFiniteGuard(Guarded(model=it.model, **parts))
        stack.callback(it.sentinel.close)
        return it

    with stack:
        yield make


def train(it, steps):
    for _ in range(steps):
        it.loss().backward()
        it.optimizer.step()
        it.step += 1


@pytest.mark.parametrize("how", ["own", "closure", "of a peer"])
@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_a_bad_update_does_not_reach_the_weights(guarded, how, bad):
    it = guarded()
    train(it, 6)
    before = checksums(list(it.model.parameters()))
    it.loss(bad if how == "own" else 1).backward()
    if how == "of a peer":
        it.model[2].weight.grad[0, 0] = bad
    with pytest.raises(Halted, match="True"):
        it.optimizer.step((lambda: it.loss(bad).backward()) if how == "closure" else None)
    assert checksums(list(it.model.parameters())) == before
    assert replace(it.sent[-1], line="") == messages.RefusedUpdate(rank=0, step=7, is_origin=how != "of a peer")


class TakesScaler(torch.optim.SGD):
    _step_supports_amp_scaling = True

    def step(self, grad_scaler=None):
        grad_scaler.unscale_(self)

    step.__module__ = "apex.optimizers"


@pytest.mark.filterwarnings("ignore:GradScaler is going to stop")
@pytest.mark.parametrize("options", [{}, {"fused": True}, {"kind": TakesScaler}])
def test_an_overflow_that_a_scaler_skips_is_left_alone(guarded, options):
    it, scaler = guarded(**options), torch.amp.GradScaler("cpu", init_scale=4.0)
    scaler.scale(it.loss(math.inf)).backward()
    scaler.step(it.optimizer)
    scaler.update()
    assert (it.sent, scaler.get_scale()) == ([], 2.0)


class Careful(torch.optim.SGD):
    def step(self):
        if all(it.grad.isfinite().all() for it in self.param_groups[0]["params"]):
            super().step()


class Careless(torch.optim.SGD):
    def step(self):
        super().step()


def repair(it):
    it.optimizer.register_step_pre_hook(lambda optimizer, *_: optimizer.zero_grad())


@pytest.mark.parametrize(
    ("factor", "more"),
    [
        (math.nan, {"kind": Careful}),
        (math.nan, {"before": repair}),
        (math.nan, {"mode": BadNumbers.WARN}),
        (math.nan, {"before": lambda it: setattr(it, "step", None)}),
        (1e30, {}),
    ],
    ids=["skipped", "repaired", "turned off", "replayed", "spike"],
)
def test_other_updates_are_left_alone(guarded, factor, more):
    it = guarded(**more)
    it.loss(factor).backward()
    it.optimizer.step()
    assert it.sent == []


def test_an_unknown_optimizer_is_checked_by_its_result(guarded):
    it = guarded(Careless)
    it.loss(math.nan).backward()
    with pytest.raises(Halted):
        it.optimizer.step()


def test_checksums_come_early_and_at_intervals_and_the_probe_draws_nothing(guarded, monkeypatch):
    monkeypatch.setattr(speed_probe, "EVERY_S", 0)
    it = guarded()
    before, it.step = torch.get_rng_state(), 120
    train(it, 15)
    assert [message.step for message in it.sent] == [123, 128]
    assert it.words[Word.PROBE] > 0
    assert torch.equal(before, torch.get_rng_state())


def spoil(it, monkeypatch):
    """Make the retried update, whose gradients are not finite again."""
    monkeypatch.setattr(non_finite, "_halt", Mock(side_effect=Halted))
    train(it, 2)
    good = {name: weight.clone() for name, weight in it.model.state_dict().items()}
    it.words |= {Word.REFUSED: it.step, Word.IS_RETRY: 1}
    it.loss(math.nan).backward()
    train(it, 2)
    assert it.sent[0].kind == "gradients"
    return good


GOES_ON = {
    "saves": lambda it, path: torch.save(it.model.state_dict(), path),
    "overwrites": lambda _, path: path.write_text(""),
    "removes": lambda _, path: path.unlink(),
    "begins a checkpoint": lambda _, path: path.with_name("checkpoint-8").mkdir(),
    "trains on": lambda it, _: train(it, 30),
    "saves later": lambda it, path: (it.sentinel.close(), torch.save(it.model, path)),
    "ends": lambda it, _: (it.sentinel.close(), last_weights.check_all()),
}


@pytest.mark.parametrize("how", GOES_ON)
def test_own_cure_a_script_that_goes_on_with_a_nan_halts_and_keeps_its_files(guarded, monkeypatch, tmp_path, how):
    monkeypatch.setattr(divergence, "STEPS_MAX", 20)
    (path := tmp_path / "checkpoint").write_text("good")
    spoil(it := guarded(), monkeypatch)
    with pytest.raises(Halted):
        GOES_ON[how](it, path)
    assert non_finite._halt.call_args.args[1] == 3
    assert (path.read_text(), os.listdir(tmp_path)) == ("good", ["checkpoint"])


def test_own_cure_a_script_may_roll_back_again_and_again(guarded, monkeypatch, tmp_path):
    good = spoil(it := guarded(torch.optim.SGD), monkeypatch)
    for _ in range(2):
        it.model.load_state_dict(good)
        torch.save(it.model.eval().state_dict(), tmp_path / "checkpoint")
        it.optimizer.zero_grad()
        train(it, 1)
        last_weights.check_all()
        it.loss(math.nan).backward()
        train(it, 1)
    assert not non_finite._halt.called


@pytest.mark.parametrize("is_last", [False, True])
def test_own_cure_a_trial_of_a_sweep_may_diverge(guarded, monkeypatch, tmp_path, is_last):
    if is_last:
        guarded().sentinel.close()
    spoil(it := guarded(), monkeypatch)
    it.sentinel.close()
    (tmp_path / "results").write_text("nan")
    torch.save({"loss": torch.tensor(torch.nan)}, tmp_path / "results.pt")
    if not is_last:
        train(other := guarded(), 1)
        torch.save(other.model.state_dict(), tmp_path / "best")
    last_weights.check_all()
    assert not non_finite._halt.called


def test_a_trial_that_has_diverged_leaves_no_hook_and_frees_its_model(job, gradients, monkeypatch):
    monkeypatch.setattr(divergence, "of_process", divergence.Divergence())
    gradients[Word.REFUSED], save, models = 2, torch.save, weakref.WeakSet()

    def trial(factor):
        models.add((script := Script()).model)
        for index, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch * (factor if index == 1 else 1))

    for factor in math.nan, math.nan, 1:
        exec("trial(factor)", {"trial": trial, "factor": factor})
        gc.collect()
        assert len(models) == 0
    assert torch.save is save


def test_only_the_retried_step_shows_that_a_retry_has_passed(guarded):
    it = guarded()
    it.words |= {Word.REFUSED: 7, Word.IS_RETRY: 1}
    for it.step, count in (125, 0), (7, 1):  # the end of an earlier training comes first
        train(it, 4)
        replicas.report_step(it.step, 0)
        assert len(it.sent) == count


@pytest.mark.parametrize(("bad", "alerts"), [(range(3, 64), 1), (range(0, 64, 2), 0)], ids=["all", "every other one"])
def test_a_scaler_that_skips_all_updates_is_named(guarded, bad, alerts):
    it, scaler = guarded(), torch.amp.GradScaler("cpu", growth_interval=1)
    for step in range(64):
        it.optimizer.zero_grad()
        scaler.scale(it.loss(math.inf if step in bad else 1e-9)).backward()
        scaler.step(it.optimizer)
        scaler.update()
    assert [message.kind for message in it.sent] == ["scaler"] * alerts


def test_odd_tensors_are_read():
    good = [torch.full((9,), 6e4, dtype=torch.float16), torch.eye(2).to_sparse(), torch.ones(0), torch.ones(9)[::2]]
    assert finite.are_finite(good)
    assert not finite.are_finite([*good, (torch.eye(2) / 0).to_sparse()])


@pytest.mark.parametrize(("value", "kinds"), [(1.0, []), (math.nan, ["weights"])])
@pytest.mark.parametrize("is_freed", [False, True])
def test_the_last_weights_are_checked_once(value, kinds, is_freed, monkeypatch):
    optimizer, found = torch.optim.SGD([torch.full((2,), value, requires_grad=True)], 0.1), []
    monkeypatch.setattr(last_weights.launcher_link, "alert", lambda kind, _: found.append(kind))
    monkeypatch.setattr(last_weights, "at_end", [])
    last_weights.follow(optimizer)
    assert optimizer.state_dict()
    if not is_freed:
        last_weights.check_all()
        assert found == kinds
    del optimizer
    gc.collect(1)
    last_weights.check_all()
    assert found == kinds


@pytest.mark.parametrize(("value", "is_sound"), [(-math.inf, True), (math.inf, True), (math.nan, False)])
def test_a_mask_in_the_weights_is_no_bad_number(value, is_sound):
    weight = torch.tensor([1.0, -math.inf, value])
    assert tensors.is_finite(weight) == finite.are_finite([weight], may_mask=True) == is_sound
    assert not finite.are_finite([weight])


@pytest.mark.parametrize(
    "save",
    [
        lambda path: torch.save({}, path),
        lambda path: path.write_text(""),
        lambda path: open(path, mode="wb").close(),
        os.remove,
        lambda path: path.replace(path.with_name("older")),
        lambda path: shutil.rmtree(path.parent),
        lambda _: torch.nn.ReLU().state_dict(),
    ],
)
def test_a_late_check_is_read_before_a_checkpoint_is_touched(tmp_path, save):
    (path := tmp_path / "checkpoint").write_text("good")
    check, stock = Mock(is_finite=Mock(side_effect=[False, True])), open
    with ExitStack() as stack:
        LateChecks(stack).add(check, Mock(side_effect=Halted))
        with pytest.raises(Halted):
            save(path)
        assert path.read_text() == "good"
        assert pickle.loads(pickle.dumps([stock, torch.save])) == [open, torch.save]
        assert os.unlink in os.supports_dir_fd
    assert (open, check.is_finite.call_count) == (stock, 2)


def test_a_backward_pass_visits_only_one_weight_and_those_with_hooks_of_the_script():
    model = torch.nn.ParameterList(torch.ones(2) for _ in range(5))
    own = OwnGradients(model, lambda: 1)
    own.watch(all_weights=True)
    model[3].register_hook(lambda gradient: 3 * gradient)
    own.watch(all_weights=False)
    model[4].register_hook(lambda gradient: 4 * gradient)
    sum(model).sum().backward()
    assert [weight._backward_hooks is None for weight in model] == [False, True, True, False, False]
    assert [weight.grad[0].item() for weight in model] == [1, 1, 1, 3, 4]
    assert len(own.sums()) == 1
