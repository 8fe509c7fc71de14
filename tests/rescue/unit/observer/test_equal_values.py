"""Rule "Equal stays": a restore writes nothing that is already equal."""

import math
from collections import deque
from types import SimpleNamespace

import pytest
import torch
from torch.overrides import TorchFunctionMode

from tests.rescue.unit.observer.twins import SEEDS, Process, survey, watching


class Copies(TorchFunctionMode):
    """Records the addresses to which tensors are copied."""

    def __init__(self):
        super().__init__()
        self.targets = set()

    def __torch_function__(self, function, types, args=(), kwargs=None):
        if function is torch.Tensor.copy_:
            self.targets.add(args[0].data_ptr())
        return function(*args, **(kwargs or {}))


@pytest.mark.parametrize("seed", SEEDS[::3])
def test_equal_stays_in_a_random_graph_that_has_made_the_same_steps(seed):
    first, second = (Process(seed) for _ in range(2))
    saved = first.train(3 + seed % 7)
    for _ in range(3 + seed % 7):
        second.step()
    lines, objects = survey(second.root)
    readers = [(iter(value), len(value)) for value in objects if type(value) is deque]  # these raise after any write
    with Copies() as copies:
        second.restore(saved)
    assert survey(second.root)[0] == lines
    assert list(map(id, survey(second.root)[1])) == list(map(id, objects))
    assert all(len(list(reader)) == length for reader, length in readers)
    assert not copies.targets


@pytest.mark.parametrize("seed", SEEDS[::3])
def test_a_random_graph_that_has_made_only_some_of_the_steps_gets_the_rest(seed):
    first, second = (Process(seed) for _ in range(2))
    saved = first.train(8)
    for _ in range(1 + seed % 7):
        second.step()
    second.restore(saved)
    assert survey(second.root)[0] == survey(first.root)[0]


class Frozen(dict):
    def __setitem__(self, key, value):
        raise TypeError("it is frozen")


def test_an_equal_member_is_not_assigned():
    first, second = (Frozen(rate=1.0) for _ in range(2))
    before, after = map(watching, (first, second))
    for settings in (first, second):
        settings.update(rate=float("0.5"))
    assert not after.restore(before.capture(is_audit=True)).lost
    assert second == {"rate": 0.5}


@pytest.mark.parametrize(("saved", "present"), [(1, True), (1.0, 1), (-0.0, 0.0), ([math.nan], [0.0]), ((1,), (1.0,))])
def test_a_value_that_only_compares_equal_is_replaced(saved, present):
    first, second = (SimpleNamespace(value=None) for _ in range(2))
    before, after = map(watching, (first, second))
    first.value = saved
    second.value = present
    after.restore(before.capture(is_audit=True))
    assert repr(second.value) == repr(saved)
