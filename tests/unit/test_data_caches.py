"""Which containers of a data set are caches, which no rescue needs."""

import random

import pytest
import torch

from rdzv.rescue.data.data_state import DataState
from rdzv.state.errors import Refused

ROWS = 6
CONTAINERS = pytest.mark.parametrize("container", [dict, list])


class Cached:
    def __init__(self, container, make, use, length=ROWS):
        self.cache, self.make, self.use, self.length = {} if container is dict else [None] * length, make, use, length

    def __len__(self):
        return self.length

    def __getitem__(self, at):
        if (self.cache.get(at) if type(self.cache) is dict else self.cache[at]) is None:
            self.cache[at] = self.make(at)
        return self.use(self.cache[at])


def pair(at):
    return torch.full([4], at), at


def record(at):
    return {"x": torch.full([4], at), "y": at}


def unpacked(entry):
    return (*entry,)


def after_epoch(rows, state=None):
    state = state or DataState({"dataset": rows})
    for at in range(ROWS):
        state.load(lambda it, on_samples: on_samples([rows[it]]), at)
        found = state.read(is_audit=False)
    return found


@CONTAINERS
@pytest.mark.parametrize("length", [ROWS, 5000])
@pytest.mark.parametrize(("make", "use"), [(torch.ones, lambda it: it), (pair, unpacked), (record, dict)])
def test_entries_that_loads_return_are_left_out(container, make, use, length):
    state = DataState({"dataset": (rows := Cached(container, make, use, length))})
    assert [after_epoch(rows, state), after_epoch(rows, state)] == [b"", b""]


@CONTAINERS
@pytest.mark.parametrize(
    ("make", "use"),
    [(pair, lambda it: it[0]), (lambda at: (at, 1), unpacked), (lambda _: pair(random.random()), unpacked)],
    ids=["a hidden member", "only numbers", "a random number"],
)
def test_other_entries_are_carried(container, make, use):
    DataState({"dataset": (new := Cached(container, make, use))}).put(after_epoch(old := Cached(container, make, use)))
    assert repr(new.cache) == repr(old.cache)


@CONTAINERS
@pytest.mark.parametrize(
    "change",
    [lambda it: it[5]["x"].add_(1), lambda it: it[5].update(y=9), lambda it: it.__setitem__(5, it[5] | {"y": 9})],
)
def test_a_later_change_of_an_entry_is_named(container, change):
    state = DataState({"dataset": (rows := Cached(container, record, dict))})
    after_epoch(rows, state)
    change(rows.cache)
    with pytest.raises(Refused, match="other changes than a cache"):
        after_epoch(rows, state)


def test_a_buffer_of_the_last_samples_is_carried():
    rows = Cached(list, pair, unpacked)
    rows.length = 100
    assert after_epoch(rows)
