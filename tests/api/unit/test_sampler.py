"""The samples of a step depend only on the seed and its number."""

from __future__ import annotations

import random
from collections import Counter

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import DataLoader

import rdzv
from rdzv.api.samples.order import Order


def order(samples, batch=1, **more):
    return Order(**{"samples": samples, "global_batch": batch, "seed": 0, "shuffle": True, "epochs": 2, **more})


@given(st.integers(1, 70), st.integers(1, 40), st.integers(1, 9), st.none() | st.integers(1, 9))
def test_ranks_share_each_step_and_train_each_sample_once_in_an_epoch(samples, batch, size, most):
    it, stream = order(samples, batch), []
    for step in range(it.steps):
        ranks = [it.micro_batches(step, rank, size, most) for rank in range(size)]
        parts = [part for parts in ranks for part in parts]
        assert len({len(parts) for parts in ranks}) == 1, "each forward pass may have collectives"
        assert all(1 <= len(part.positions) <= (most or batch) for part in parts)
        trained = sorted(position for part in parts if part.weight for position in part.positions)
        assert trained == list(it.positions(step))
        assert len(trained) == batch or step == it.steps - 1
        shares = {round(part.weight / len(part.positions) / size * len(trained), 9) for part in parts if part.weight}
        assert shares == {1.0}, "all samples count alike"
        stream += map(it.index, trained)
    assert sorted(stream[:samples]) == sorted(stream[samples:]) == list(range(samples))


def test_the_order_never_changes_and_needs_no_memory():
    assert [order(10).index(position) for position in range(12)] == [6, 3, 0, 8, 2, 4, 7, 5, 9, 1, 3, 5]
    assert order(10**15).index(10**15 + 7) == 513339696685634


def test_each_sample_is_equally_likely_at_each_position():
    counts = Counter((at, order(5, seed=seed).index(at)) for seed in range(500) for at in range(5))
    assert len(counts) == 25
    assert all(60 < count < 140 for count in counts.values())


class Noisy:
    def __init__(self):
        self.read = []

    def __len__(self):
        return 23

    def __getitem__(self, index):
        self.read.append(index)
        return torch.tensor([index, torch.rand(()).item(), random.random()])


def trained(monkeypatch, size, start=0, **options):
    """Return the sorted samples of each step, from all ranks."""
    found, dataset = {}, Noisy()
    for rank in range(size):
        monkeypatch.setenv("RANK", str(rank))
        monkeypatch.setenv("WORLD_SIZE", str(size))
        sampler = rdzv.StepSampler(dataset, 10, micro_batch=2, epochs=2)
        for step in sampler.steps(DataLoader(sampler.seeded_dataset(), batch_sampler=sampler, **options), start):
            rows = [row for batch, weight in step.micro_batches() if weight for row in batch.tolist()]
            found[step.number] = sorted(found.get(step.number, []) + rows)
    return found, dataset.read


def test_random_transforms_are_the_same_in_each_world_and_skipped_samples_are_not_read(monkeypatch):
    before = torch.get_rng_state()
    whole, _ = trained(monkeypatch, 1)
    assert torch.equal(torch.get_rng_state(), before), "dropout must go on as without the loader"
    assert len({row[1] for rows in whole.values() for row in rows}) == 46
    assert trained(monkeypatch, 3)[0] == whole
    assert trained(monkeypatch, 1, num_workers=1, persistent_workers=True)[0] == whole
    last, read = trained(monkeypatch, 2, start=4)
    assert (last, len(read)) == ({4: whole[4]}, 6)


def test_a_loader_serves_round_after_round_and_a_step_may_be_left_early():
    sampler = rdzv.StepSampler(range(12), 4, micro_batch=1, shuffle=False)
    loader = DataLoader(range(12), batch_sampler=sampler, num_workers=1, persistent_workers=True)
    for start in (0, 2):
        firsts = [(it.epoch, int(next(it.micro_batches())[0])) for it in sampler.steps(loader, start, start + 2)]
        assert firsts == ([(0, 0), (0, 4)] if start == 0 else [(0, 8), (1, 0)])


def test_bad_input_is_refused():
    sampler = rdzv.StepSampler(range(4), 2)
    for error, text, call in (
        (ValueError, "global_batch: need at least 1", lambda: rdzv.StepSampler(range(4), 0)),
        (TypeError, "micro_batch: need an integer", lambda: rdzv.StepSampler(range(4), 2, micro_batch=1.5)),
        (ValueError, r"len\(dataset\)", lambda: rdzv.StepSampler([], 2)),
        (TypeError, "with indices and a length", lambda: rdzv.StepSampler(iter([1]), 2)),
        (ValueError, "batch_sampler=sampler", lambda: sampler.steps(DataLoader(range(4), sampler=sampler))),
        (RuntimeError, "sampler.steps", lambda: list(DataLoader(range(4), batch_sampler=sampler))),
    ):
        with pytest.raises(error, match=text):
            call()
