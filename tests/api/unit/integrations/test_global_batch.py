"""Which accumulation keeps the global batch of a trainer."""

from __future__ import annotations

import itertools

import pytest

from rdzv.integrations.global_batch import (
    Batch,
    Fixed,
    WorldSizeError,
    describe,
    kept,
    single_sample_obstacle,
    world_sizes,
)

BEFORE = Batch(workers=4, per_worker=8, asked=3, accumulated=3)


@pytest.mark.parametrize(
    ("workers", "per_worker", "asked", "accumulated", "line"),
    [
        (4, 8, 3, 3, ""),
        (3, 8, 3, 4, "stays at 96 samples (workers: 3 in place of 4, accumulation: 4)"),
        (12, 8, 3, 1, "stays at 96 samples (workers: 12 in place of 4, accumulation: 1)"),
        (8, 8, 3, 2, "stays at 96 samples (workers: 8 in place of 4, accumulation: 2, batch of a worker: 6)"),
        (2, 16, 3, 3, ""),  # the script divides its batch itself
        (2, 8, 1, 6, "stays at 96 samples (workers: 2 in place of 4, accumulation: 6)"),
    ],
)
def test_the_global_batch_is_kept(workers, per_worker, asked, accumulated, line):
    now = kept(BEFORE, Batch(workers=workers, per_worker=per_worker, asked=asked, accumulated=asked))
    assert (now.accumulated, describe(BEFORE, now).removeprefix("rdzv: the global batch ")) == (accumulated, line)


def test_a_user_may_change_the_batch_at_the_same_size_and_is_warned():
    now = Batch(workers=4, per_worker=4, asked=3, accumulated=3)
    assert kept(BEFORE, now) == now
    assert "from 96 to 48 samples" in describe(BEFORE, now)


@pytest.mark.parametrize(
    "fixed",
    [
        Fixed(),
        Fixed(workers="x"),
        Fixed(micro_batch="x"),
        Fixed(accumulation="x"),
        Fixed(micro_batch="x", accumulation="x"),
    ],
)
def test_the_daemon_is_asked_for_all_sizes_that_keep_the_batch(fixed):
    for first, per_worker, asked in itertools.product(range(1, 5), repeat=3):
        batch = start = Batch(workers=first, per_worker=per_worker, asked=asked, accumulated=asked)
        for workers in (*range(1, 13), *range(12, 0, -1)):
            multiple_of, divisor_of = world_sizes(batch, fixed)
            now = Batch(workers=workers, per_worker=per_worker, asked=asked, accumulated=asked)
            try:
                batch = kept(batch, now, fixed)
            except WorldSizeError:
                assert fixed.micro_batch or fixed.accumulation or workers % multiple_of or divisor_of % workers
            else:
                assert workers % multiple_of == divisor_of % workers == 0
                assert (batch.size, batch.micro_batch <= per_worker) == (start.size, True)


def test_a_script_may_adapt_numbers_that_are_fixed_for_the_callback():
    fixed, now = Fixed(micro_batch="x", accumulation="x"), Batch(workers=2, per_worker=8, asked=6, accumulated=6)
    assert (kept(BEFORE, now, fixed), world_sizes(BEFORE, fixed)) == (now, (1, 96))


def test_the_batch_of_release_0_3_is_read():
    stored = {"workers": 2, "per_worker": 8, "asked": 3, "accumulated": 6}
    assert kept(Batch.from_json(stored), BEFORE) == BEFORE


def test_a_batch_norm_of_rows_gets_no_single_samples():
    import torch

    def grown(*layers):
        before = Batch(workers=1, per_worker=2, asked=1, accumulated=1)
        fixed = Fixed(single_sample=single_sample_obstacle(torch.nn.Sequential(*layers)))
        return kept(before, Batch(workers=2, per_worker=2, asked=1, accumulated=1), fixed)

    assert grown(torch.nn.Conv1d(2, 2, 1), torch.nn.BatchNorm1d(2)).micro_batch == 1
    with pytest.raises(WorldSizeError, match="BatchNorm1d needs more than one sample"):
        grown(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
