"""Sharded tensors are filled from the parts that other workers have."""

from __future__ import annotations

import itertools

import pytest
import torch

from rdzv.inprocess.shards import Part, Parts, _needed, incomplete
from rdzv.state.shards import cut

WHOLE = torch.arange(7 * 5).reshape(7, 5)
NAME = ("weight",)


def split(rows: int, columns: int) -> list[Parts]:
    """Return the parts of the workers of a mesh, as torch splits a tensor: the last ones can be smaller, or empty."""

    def ranges(length: int, number: int) -> list[tuple[int, int]]:
        each = -(-length // number)
        return [(min(at * each, length), min((at + 1) * each, length)) for at in range(number)]

    size = tuple(WHOLE.shape)
    regions = itertools.product(ranges(size[0], rows), ranges(size[1], columns))
    return [{NAME: Part(size, WHOLE.dtype, region)} for region in regions]


def values(parts: Parts) -> torch.Tensor:
    """Return the local tensor of a worker that has this part."""
    return cut(WHOLE, ((0, 7), (0, 5)), parts[NAME].region)


@pytest.mark.parametrize("before", [(1, 1), (2, 1), (3, 1), (5, 1), (2, 3)])
@pytest.mark.parametrize("after", [(1, 1), (2, 1), (4, 1), (1, 3), (3, 2)])
def test_each_split_can_be_made_of_each_other_one(before: tuple[int, int], after: tuple[int, int]) -> None:
    replicas = split(*before) * 2
    replicas[0] = {}  # this worker is new
    assert incomplete(replicas) == []
    for rank, mine in enumerate(split(*after)):
        made = torch.full_like(values(mine), -1)
        for offer, regions in zip(replicas, _needed(mine, replicas, rank % len(replicas)), strict=True):
            for path, region in regions:
                cut(made, mine[path].region, region).copy_(cut(values(offer), offer[path].region, region))
        assert torch.equal(made, values(mine))


def test_a_worker_takes_what_it_has_from_itself() -> None:
    replicas = split(2, 1) * 2
    for rank, mine in enumerate(replicas):
        assert [source for source, regions in enumerate(_needed(mine, replicas, rank)) if regions] == [rank]


def test_a_part_without_a_replica_is_missed() -> None:
    assert incomplete(split(3, 1)[:2]) == [NAME]


def test_a_tensor_with_another_shape_is_refused() -> None:
    other: Parts = {NAME: Part((7, 6), WHOLE.dtype, ((0, 7), (0, 6)))}
    with pytest.raises(ValueError, match=r"weight was torch.int64 \(7, 5\), and is torch.int64 \(7, 6\) now"):
        _needed(other, split(1, 1), 0)
