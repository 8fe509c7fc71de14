"""A cache of a data set is carried while that is cheap. Then it is left out and named."""

import pytest
import torch

from rdzv.rescue.observer import DataState

ROWS = 6
pytestmark = pytest.mark.parametrize("container", [dict, list])


class Cached:
    def __init__(self, container, width):
        self.cache, self.width, self.loads = {} if container is dict else [None] * ROWS, width, 0

    def __len__(self):
        return ROWS

    def __getitem__(self, at):
        self.loads += 1
        if (self.cache.get(at) if type(self.cache) is dict else self.cache[at]) is None:
            self.cache[at] = torch.rand(self.width), at
        return self.cache[at]


def after_epoch(rows):
    """Return the state of a data set in a loader's process, and its twin in the next round."""
    state, twin = DataState({"dataset": rows}, is_process=True), Cached(type(rows.cache), rows.width)
    for at in range(ROWS):
        state.load(rows.__getitem__, at)
        saved = state.read(is_audit=False)
    DataState({"dataset": twin}, is_process=True).put(saved)
    return state, twin


def test_a_small_cache_is_carried(container):
    state, twin = after_epoch(rows := Cached(container, 4))
    assert (repr(twin.cache), state.left_out) == (repr(rows.cache), {})


def test_a_large_cache_is_named_and_the_rest_is_carried(container):
    state, twin = after_epoch(Cached(container, 200_000))
    assert (list(state.left_out), twin.loads) == (["dataset.cache"], ROWS)
