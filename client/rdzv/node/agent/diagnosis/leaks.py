"""Notice that a node's memory shrinks steadily, and find the process that takes it. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from rendezvousd.common.durations import age_text
from rendezvousd.common.host_memory import host_memory
from rendezvousd.common.text import size_text

SAMPLE_S = 5.0
PARTS = 6  # of a window. Each must have less free memory than the one before
PART_SAMPLES = (20, 6, 2)  # so the windows have ten minutes, three and one
SAMPLES_KEPT = PARTS * max(PART_SAMPLES)
REACH = 6  # a trend counts for this many times its window, so for an hour at most
STEADY_SHARE = 0.5  # of the mean loss, which each part must have
OWN_SHARE = 0.5  # of the loss, which the job's processes must explain


class Trend(NamedTuple):
    bytes_a_s: float
    left_s: float
    part_s: float  # a time in which the growth shows


class RankProcess(NamedTuple):
    rank: int
    pid: int
    is_worker: bool  # otherwise that rank has started it, as for a loader


def trend_of(free_bytes: Sequence[int], *, has_steps: bool) -> Trend | None:
    """Return how fast the node's free memory shrinks, and when none will be left. `free_bytes` has one sample for each
    SAMPLE_S. None: it does not shrink steadily, or lasts for long.

    Rule "Memory growth": One alert names a process whose steady growth will reach the node's limit within an hour.
    Why: The kill shows neither the process nor the growth. A cache may stop growing, so nothing is restarted.
    Checked in tests/node/unit/agent/diagnosis/test_leaks.py.

    Without `has_steps`, a minute of growth may be the load of a model.
    """
    for count in PART_SAMPLES if has_steps else PART_SAMPLES[:-1]:
        window = free_bytes[-PARTS * count :]
        if len(window) < PARTS * count:
            continue
        levels = [max(window[at : at + count]) for at in range(0, len(window), count)]  # without the peaks of a step
        losses = [before - after for before, after in pairwise(levels)]
        mean = sum(losses) / len(losses)
        part_s = count * SAMPLE_S
        if min(losses) > STEADY_SHARE * mean > 0 and min(window) <= REACH * PARTS * mean:
            return Trend(mean / part_s, min(window) / mean * part_s, part_s)
    return None


def alert(
    trend: Trend, before: Mapping[RankProcess, int], after: Mapping[RankProcess, int], node: str, limit: int
) -> str:
    """Return the text of an alert that names the process which grows fastest.

    `before` and `after` have the size of each process, `trend.part_s` apart. Empty: the job's processes do not explain
    the loss of memory.
    """
    rates = {process: (size - before[process]) / trend.part_s for process, size in after.items() if process in before}
    if sum(rates.values()) < OWN_SHARE * trend.bytes_a_s:
        return ""
    process = max(rates, key=rates.__getitem__)
    name = f"rank {process.rank}" if process.is_worker else f"a child process of rank {process.rank}"
    return (
        f"{name} on {node} (pid {process.pid}) grows by {size_text(int(60 * rates[process]))} a minute; the node will "
        f"run out of memory in about {age_text(max(SAMPLE_S, trend.left_s - trend.part_s))} ({host_memory(limit)})"
    )
