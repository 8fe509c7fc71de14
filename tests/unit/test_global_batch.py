"""Which accumulation keeps the global batch of a trainer."""

from __future__ import annotations

import pytest

from rdzv.integrations.global_batch import Batch, describe, kept

BEFORE = Batch(workers=4, per_worker=8, asked=3, accumulated=3)


@pytest.mark.parametrize(
    ("workers", "per_worker", "asked", "accumulated", "line"),
    [
        (4, 8, 3, 3, ""),
        (3, 8, 3, 4, "stays at 96 samples (workers: 3 in place of 4, accumulation: 4)"),
        (12, 8, 3, 1, "stays at 96 samples (workers: 12 in place of 4, accumulation: 1)"),
        (5, 8, 3, 3, "changes from 96 to 120 samples (workers: 5 in place of 4)"),
        (2, 16, 3, 3, ""),  # the script divides its batch itself
        (2, 8, 1, 1, "changes from 96 to 16 samples (workers: 2 in place of 4)"),
    ],
)
def test_the_global_batch_is_kept_or_its_change_is_described(workers, per_worker, asked, accumulated, line):
    now = kept(BEFORE, Batch(workers=workers, per_worker=per_worker, asked=asked, accumulated=asked))
    assert (now.accumulated, describe(BEFORE, now).removeprefix("rdzv: the global batch ")) == (accumulated, line)
