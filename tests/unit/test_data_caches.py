"""Which containers of a data set are caches, which no rescue needs."""

# ruff: noqa: F811
import random

import pytest
import torch
from torch.utils.data import DataLoader

from rdzv.rescue.data.data_state import DataState
from rdzv.state.errors import Refused
from tests.slow import mostly_slow
from tests.unit.data_sets import end_loader_processes
from tests.unit.loop_job import Script, job  # noqa: F401  a fixture
from tests.unit.test_global_state import lines
from tests.unit.test_rescue_worker import worker  # noqa: F401  a fixture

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


def image(at):
    return torch.arange(12_000.0).add(at).sin()


class Noisy(Cached):
    def __init__(self):
        super().__init__(dict, image, torch.clone, 12)
        self.random, self.loads = random.Random(1), 0

    def __getitem__(self, at):
        self.loads += 1
        return super().__getitem__(at)[:4] * self.random.random() + self.loads


class Mixing(Cached):
    def __getitem__(self, at):
        return (super().__getitem__(at) + random.choice([*self.cache.values()]))[:4]


LARGE = {
    "with other state": Noisy,
    "copy": lambda: Cached(dict, image, lambda it: it[:4].clone(), 12),
    "random transform": lambda: Cached(list, image, lambda it: it[:4] + torch.rand(4), 12),
}
STATES = {
    "mixup": lambda: Mixing(dict, image, torch.clone, 12),
    "random entry": lambda: Cached(dict, lambda _: image(random.random()), lambda it: it[:4].clone(), 12),
    "hidden count": lambda: Cached(dict, image, lambda it: it[:4] + (it[9].add_(1) > 9), 12),
}


def train(script, rows, *, is_persistent=False):
    script.loader = DataLoader(rows, 2, True, num_workers=1, persistent_workers=is_persistent)
    try:
        script.by_epochs()
    finally:
        end_loader_processes()


@pytest.mark.parametrize("is_persistent", mostly_slow([True, False]))
@pytest.mark.parametrize("kind", mostly_slow(LARGE, every=2))
def test_a_large_cache_of_transformed_samples_is_left_out(job, caplog, kind, is_persistent):
    job.resume(lambda it: train(it, LARGE[kind](), is_persistent=is_persistent), ("begin", 5), later=[("begin", 9)])
    assert lines(caplog) == []


@pytest.mark.parametrize("kind", STATES)
def test_a_large_container_on_which_samples_depend_is_named(job, caplog, kind):
    train(Script(), STATES[kind](), is_persistent=True)
    assert ["cannot save this training: `dataset.cache`" in it for it in lines(caplog)] == [True]
