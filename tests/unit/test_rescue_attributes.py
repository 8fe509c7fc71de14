"""What a script has changed in its attributes is carried over a rescue, or named."""

import io
import random
import threading
from collections import Counter, defaultdict, deque
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from rdzv.rescue import resuming, values
from rdzv.rescue.attributes import Attributes
from rdzv.rescue.folder import Refused
from rdzv.rescue.tensors import ModuleTensors, Probe


class Helper:
    def __init__(self):
        self.shadow, self.updates = {"weight": torch.zeros(3)}, 0


class Callback:
    def __init__(self):
        self.helper, self.best, self.rank, self.is_open, self.file = Helper(), None, 0, False, None
        self.turn, self.history, self.seen, self.batches = 0, [], [], None


def process():
    model, callback = torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(1, 1)), Callback()
    model[1].mean, model[1].mask, model[1].seen = torch.zeros(2), torch.ones(2), []
    model.register_buffer("count", torch.zeros(()), persistent=False)
    model.register_buffer("cache", torch.ones(3), persistent=False)
    return model, callback


def through_a_file(value):
    torch.save(value, file := io.BytesIO())
    file.seek(0)
    return resuming._read(file)


def test_attributes_that_have_changed_are_carried_or_named():
    (model, old), (new_model, new) = process(), process()
    new.rank = 1
    before = Attributes(ModuleTensors(model), [("callback", old)])
    after = Attributes(ModuleTensors(new_model), [("callback", new)])
    old.helper.shadow["weight"] += 1
    old.helper.updates, old.best, old.is_open, old.file = 7, 0.5, True, threading.Lock()
    old.history.append(0.5)
    old.seen.append(object())
    model[0].p = 0.1
    model.count += 1
    old.batches, new.batches = ([{"prompt": torch.ones(1), "answer": torch.tensor(it)}] for it in (1, 2))
    model[1].mean += 1
    model[1].seen.append(1)
    assert before.fingerprints() != after.fingerprints()
    new.turn = 1  # by the blank step
    assert after.put_small(through_a_file(before.small())) | after.put_tensors(before.tensors()) == set()
    assert (new.helper.updates, new.best, new.helper.shadow["weight"].tolist()) == (7, 0.5, [1, 1, 1])
    assert (new.history, new.turn) == ([0.5], 0)
    assert (new.rank, new.is_open) == (1, False), "these belong to the process"
    assert after.differing(before.changed()) == {
        "callback.batches",
        "callback.seen",
        "model.0.p",
        "model.count",
        "model.1.mean",
        "model.1.seen",
    }


@pytest.mark.parametrize(
    ("make", "change", "look"),
    [
        (lambda: {"a": [1, (2, 3.0)]}, lambda it: it["a"].append({"b": None}), repr),
        (lambda: {"train": defaultdict(list)}, lambda it: it["train"]["loss"].append(np.float32(2)), lambda it: it),
        (lambda: Counter("ab"), lambda it: it.update("bc"), repr),
        (lambda: deque([1], maxlen=2), lambda it: it.extend([2, 3]), repr),
        (lambda: {1}, lambda it: it.add("b"), lambda it: it),
        (lambda: np.zeros((2, 2)), lambda it: it.fill(0.1), repr),
        (torch.Generator, lambda it: it.manual_seed(3), lambda it: torch.rand(2, generator=it).tolist()),
        (random.Random, lambda it: it.gauss(0, 1), lambda it: it.gauss(0, 1)),
        (np.random.default_rng, lambda it: it.random(), lambda it: it.random()),
        (np.random.RandomState, lambda it: it.randn(), lambda it: it.randn()),
    ],
)
def test_a_small_value_is_put_into_the_object_that_the_script_has(make, change, look):
    old, new = make(), make()
    change(old)
    assert values.fill(new, through_a_file(values.read(old))) is new
    assert look(new) == look(old)


def _endless():
    (found := []).append(found)
    return found


@pytest.mark.parametrize(
    "value", [[0] * values.ITEMS_MAX, np.zeros(5000), {(1, 2): 3}, [SimpleNamespace()], [torch.ones(1)], _endless()]
)
def test_other_values_are_not_read(value):
    with pytest.raises(values.Unfit):
        values.read(value)


def test_a_value_whose_object_the_new_process_lacks_is_named():
    (model, old), (_, new) = process(), process()
    before, after = (Attributes(ModuleTensors(model), [("callback", it)]) for it in (old, new))
    old.best = deque([1], maxlen=3)
    assert after.put_small(before.small()) == {"callback.best"}


def test_tensors_without_memory_of_their_own_are_not_read():
    from torch.testing._internal.two_tensor import TwoTensor

    model, _ = process()
    model[1].wrapped, model[1].absent = TwoTensor(torch.ones(2), torch.ones(2)), torch.ones(2, device="meta")
    assert Attributes(ModuleTensors(model), []).changed() == {}
    with pytest.raises(Refused, match="TwoTensor"):
        Probe([model[1].wrapped]).holds()
