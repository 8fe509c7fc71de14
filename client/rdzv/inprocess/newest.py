"""Which worker gives its state to the others. Simulations use it without torch."""

from __future__ import annotations

from collections.abc import Sequence


def newest(workers: Sequence[tuple[int, bool]]) -> int:
    """Return the rank with the newest state. `workers`: the finished steps of each rank, -1 if its state is not whole,
    and whether it is a survivor.

    An all-reduce can succeed on one rank and fail on the next, so survivors can be a step apart. A new worker can have
    a newer checkpoint, if the survivors were cut off while others trained.
    """
    return max(range(len(workers)), key=lambda rank: (*workers[rank], -rank))


def waves(size: int, source: int, behind: Sequence[int]) -> list[list[tuple[int, list[int]]]]:
    """Return who sends the state to whom: lists of senders with their receivers, one list after the other.

    A worker that has the state receives nothing. If only the source has it, there is one broadcast. Otherwise each
    worker that has it sends to one other, so their number doubles with each wave.
    """
    lacking = list(behind)
    if len(lacking) == size - 1:
        return [[(source, lacking)]] if lacking else []
    holders, found = [source, *sorted(set(range(size)) - {source, *behind})], []
    while lacking:
        receivers, lacking = lacking[: len(holders)], lacking[len(holders) :]
        found.append([(sender, [receiver]) for sender, receiver in zip(holders, receivers, strict=False)])
        holders += receivers
    return found
