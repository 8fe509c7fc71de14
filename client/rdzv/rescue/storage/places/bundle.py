"""The records of the steps after a snapshot, for the check of its resume. They come too late for its shards.

So do the doubts about a saved step; see rdzv.rescue.worker.check.stale_steps.
"""

from __future__ import annotations

import re
from collections.abc import Container
from typing import TypeAlias

Bundle: TypeAlias = dict[str, bytes]  # records by their endings

STEPS = ".steps-{rank}"  # the content is a JSON list of rdzv.rescue.worker.check.records
DOUBTS = ".doubts"  # the lines that the workers of one node have added to NAME.doubts in one round
BYTES_MAX = 8 << 30  # in a mover, or beside a shard, where large side files may be among them


def rank_of(ending: str) -> int:
    """Return -1 for anything but the records of steps."""
    found = re.fullmatch(r"\.steps-(\d{1,9})", ending)
    return -1 if found is None else int(found[1])


def steps_of(bundle: Bundle, ranks: Container[int]) -> Bundle:
    return {ending: content for ending, content in bundle.items() if rank_of(ending) in ranks}


def part_of(bundle: Bundle, ranks: Container[int]) -> Bundle:
    """Return what these ranks need for a resume without the training's folder."""
    return {ending: content for ending, content in bundle.items() if ending == DOUBTS or rank_of(ending) in ranks}
