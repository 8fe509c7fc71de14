"""The zygote notices an import that uses a global generator."""

import numpy
import pytest

from rdzv.bare.warm.preload.process_state import random_states


@pytest.mark.parametrize("is_old", [False, True])
def test_each_seed_and_draw_changes_the_state_of_numpy(monkeypatch, is_old):
    if is_old:
        monkeypatch.delattr(numpy.random, "get_bit_generator")
    states = []
    for seed in (1, 2, 1):
        numpy.random.seed(seed)
        for _ in range(3):
            states.append(random_states()["numpy.random"])
            numpy.random.random()
    assert len(set(states)) == 6
    assert states[:3] == states[6:]
