"""What a script has changed in its attributes is carried over a recovery, or named."""

import enum
import io
import random
from collections import Counter, defaultdict, deque
from fractions import Fraction
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from rdzv.rescue.worker.files import reading
from rdzv.state import plain
from rdzv.state.changes import Probe
from rdzv.state.errors import Refused
from rdzv.state.layer_attributes import Attributes


class Callback:
    def __init__(self):
        self.best = self.batches = None


def process():
    model, callback = torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(1, 1)), Callback()
    model[1].mean, model[1].mask, model[1].seen = torch.zeros(2), torch.ones(2), []
    return model, callback


def followed(owners):
    attributes = Attributes()
    attributes.follow(owners)
    return attributes


def through_a_file(value):
    torch.save(value, file := io.BytesIO())
    file.seek(0)
    return reading.read(file)


def test_the_attributes_of_layers_are_carried():
    (old, _), (new, _) = process(), process()
    before, after = (followed(dict(it.named_modules())) for it in (old, new))
    assert before.small() == {}
    old[0].p, old[1].output = 0.1, old(torch.ones(1))
    old[1].mean += 1
    old[1].mask.data += 1  # no stamp shows this
    old[1].seen.append(1)
    new[1].mean += 5
    assert after.restore_small(through_a_file(before.small())) == set()
    assert (new[0].p, new[1].mean.tolist(), new[1].seen) == (0.1, [1, 1], [1])


def test_a_step_reads_only_the_attributes_that_have_ever_changed(monkeypatch):
    model = torch.nn.Sequential(*(process()[0] for _ in range(50)))
    attributes, read = followed(dict(model.named_modules())), []
    model[7][0].p = 0.1
    attributes.small()
    monkeypatch.setattr(Attributes, "_read", lambda _, it: read.append(it) or it)
    assert (attributes.small(), read) == ({("7.0", "p"): 0.1}, [0.1])


class Stage(enum.IntEnum):
    FIRST, SECOND = 1, 2


@pytest.mark.parametrize("value", [np.float32(0.1), 1 + 2j, Fraction(1, 3), Stage.SECOND, (1, ("a", 2.0))])
def test_a_constant_keeps_its_type(value):
    found = plain.fill(Stage.FIRST, through_a_file(plain.read(value)))
    assert (found, type(found)) == (value, type(value))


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
    assert plain.fill(new, through_a_file(plain.read(old))) is new
    assert look(new) == look(old)


def _endless():
    (found := []).append(found)
    return found


@pytest.mark.parametrize(
    "value", [[0] * plain.ITEMS_MAX, np.zeros(5000), {(1, 2): 3}, [SimpleNamespace()], [torch.ones(1)], _endless()]
)
def test_other_values_are_not_read(value):
    with pytest.raises(plain.Unfit):
        plain.read(value)


def test_a_value_whose_object_the_new_process_lacks_is_named():
    old, new = Callback(), Callback()
    before, after = (followed({"callback": it}) for it in (old, new))
    old.best = deque([1], maxlen=3)
    assert after.restore_small(before.small()) == {("callback", "best")}


def test_tensors_without_memory_of_their_own_are_not_read():
    from torch.testing._internal.two_tensor import TwoTensor

    model, _ = process()
    model[1].wrapped, model[1].absent = TwoTensor(torch.ones(2), torch.ones(2)), torch.ones(2, device="meta")
    assert followed({"": model[1]}).small() == {}
    with pytest.raises(Refused, match="TwoTensor"):
        Probe([], [model[1].wrapped]).is_unchanged()
