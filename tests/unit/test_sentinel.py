"""A worker refuses bad updates, and leaves alone what others skip or repair."""

from __future__ import annotations

import gc
import math
import os
import pickle
import shutil
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from rdzv.page import mine
from rdzv.page.layout import BadNumbers, Word
from rdzv.rescue import last_weights, launcher, numbers, speed_probe
from rdzv.rescue.late_checks import LateChecks
from rdzv.rescue.replicas import ReplicaVote
from rdzv.rescue.sentinel import Guarded, Sentinel
from rdzv.rescue.shards.parts import WEIGHT
from rdzv.state import tensors
from rdzv.state.changes import checksums
from rdzv.state.guard import StepGuard


class Halted(Exception):
    pass


class Store:
    is_armed = False

    def __init__(self):
        self.guard = StepGuard()
        self.guard.begin_update()

    def arrive(self):
        raise Halted(not self.guard.is_updating)


@pytest.fixture
def guarded(monkeypatch, request):
    def make(kind=torch.optim.Adam, mode=BadNumbers.RETRY, before=id, **options):
        it = SimpleNamespace(step=1, sent=[], words={Word.BAD_NUMBERS: mode})
        monkeypatch.setenv("WORLD_SIZE", "2")
        monkeypatch.setattr(mine, "page", lambda: it)
        monkeypatch.setattr(launcher, "report", lambda word, _="", **fields: it.sent.append((word, fields)))
        it.model = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(3)))
        it.optimizer = kind(it.model.parameters(), 0.01, **options)
        it.loss = lambda factor=1.0: it.model(torch.ones(2)).sum() * factor
        before(it)
        store = Store()
        parts = {"step": lambda: it.step, "store": lambda: store}
        it.sentinel = Sentinel(Guarded(model=it.model, **parts))
        request.addfinalizer(it.sentinel.close)
        return it

    return make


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
    assert it.sent[-1] == ("refused", {"rank": 0, "step": 7, "is_origin": how != "of a peer", "batch": ""})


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
    assert [fields["step"] for _, fields in it.sent] == [123, 128]
    assert it.words[Word.PROBE] > 0
    assert torch.equal(before, torch.get_rng_state())


def test_odd_tensors_are_read():
    finite = [torch.full((9,), 6e4, dtype=torch.float16), torch.eye(2).to_sparse(), torch.ones(0), torch.ones(9)[::2]]
    assert numbers.are_finite(finite)
    assert not numbers.are_finite([*finite, (torch.eye(2) / 0).to_sparse()])


@pytest.mark.parametrize(("value", "kinds"), [(1.0, []), (math.nan, ["weights"])])
@pytest.mark.parametrize("is_freed", [False, True])
def test_the_last_weights_are_checked_once(value, kinds, is_freed):
    optimizer, found = torch.optim.SGD([torch.full((2,), value, requires_grad=True)], 0.1), []
    last_weights.follow(optimizer, lambda kind, _: found.append(kind))
    assert optimizer.state_dict()
    if not is_freed:
        last_weights.check_all()
        assert found == kinds
    del optimizer
    gc.collect(1)
    last_weights.check_all()
    assert found == kinds


@pytest.mark.parametrize(
    ("history", "mode", "odd"),
    [
        (["111", "222", "334", "556"], BadNumbers.RETRY, {2}),
        (["111", "222", "334"], BadNumbers.WARN, set()),
        (["111", "222", "345"], BadNumbers.RETRY, set()),
        (["11", "22", "34"], BadNumbers.RETRY, set()),
        (["111", "111", "112"], BadNumbers.RETRY, set()),
    ],
    ids=["odd", "turned off", "no majority", "two", "one rank trains it alone"],
)
def test_only_a_minority_in_a_weight_that_all_train_is_outvoted(monkeypatch, history, mode, odd):
    monkeypatch.setattr(mine, "page", lambda: SimpleNamespace(words={Word.BAD_NUMBERS: mode}))
    vote = ReplicaVote()
    for marks in ([int(it) for it in row] for row in history):
        ranks = SimpleNamespace(values=lambda own, marks=marks: [own if it == marks[0] else it for it in marks])
        vote.count({("w", WEIGHT): marks[0]}, marks if len(set(marks)) == 1 else (), {}, ranks)
    assert vote.odd == odd


@pytest.mark.parametrize(("value", "is_sound"), [(-math.inf, True), (math.inf, False), (math.nan, False)])
def test_a_mask_in_the_weights_is_no_bad_number(value, is_sound):
    weight = torch.tensor([1.0, -math.inf, value])
    assert tensors.is_finite(weight) == numbers.are_finite([weight], may_mask=True) == is_sound
    assert not numbers.are_finite([weight])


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


@pytest.mark.parametrize(
    ("history", "odd"),
    [
        (["aaa", "bcc"], {0}),
        (["abb", "cdd"], set()),
        (["aaa", "bcd"], set()),
        (["aa", "bc"], set()),
        (["aaa", "Bbb"], set()),
    ],
    ids=["odd", "never equal", "no majority", "two", "only an average differs"],
)
def test_only_a_minority_in_trained_shards_is_outvoted(history, odd):
    vote = ReplicaVote()
    for row in history:
        ranks = SimpleNamespace(values=lambda own, row=row: [(own[0], (it.lower(), it), True) for it in row])
        vote.count_shards({}, (), ranks)
    assert (vote.odd_shards, vote.shards == "c") == (odd, bool(odd))
    assert vote.sound_first([0, 1]) == ((1, 0) if odd else (0, 1))
