"""Read an iterator on from the item to which the script has advanced it. way_back.py decides when."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from rdzv.api import reporting
from rdzv.rescue.worker.data import batch_marks, cursors, loader_restart
from rdzv.rescue.worker.data.resumable_iterable import END, Pass
from rdzv.rescue.worker.data.ways import Outcome, Search, Start


def start_of_loop(present: Pass, began: Mapping[str, Any], position: Mapping[str, Any]) -> Start:
    """Compare the beginning of a loop's iterable with the saved one, after the script has loaded its checkpoint."""
    if not position.get("iterations"):
        return Start()
    start, _ = cursors.bounds_of(present.iterable)
    has_skipped = start > 0 or any(count for count, _, _ in loader_restart.read(present.iterable))
    return Start(
        has_checkpoint=True,
        was_advanced=position["has_caught_up"],
        has_other_counters=has_skipped and began["cursor"] != present.began["cursor"],
    )


def by_count(present: Pass, position: Mapping[str, Any], index: int) -> bool:
    """Go to a position that is `index` items after the script's checkpoint, and give the loaders their saved order.

    Return False if the counts of the loaders do not lead there. The pass may have moved by then.
    """
    saved = position.get("iterations")
    parts = cursors.nested(present.iterable)
    if not saved or any(type(part) is itertools.cycle for part in parts):  # it keeps the batches of the script's skip
        return False
    start, stop = cursors.bounds_of(present.iterable)
    count = start + min(index, 0)
    if start and count >= 0:
        Pass(parts[1], None).read_again(position, lambda _: count)
        present.replace_iterator(itertools.islice(parts[1], stop and max(0, stop - count)))
        index = max(index, 0)
    if index > present.index and not loader_restart.inside(present.iterable):
        present.fetch()
    goes_back = index < present.index
    found = loader_restart.inside(present.iterable)
    if goes_back and any(type(part) not in cursors.READABLE and part not in found for part in parts):
        return False
    if not loader_restart.lead_to(present.iterable, saved, index - present.index):
        return False
    present.read_in_saved_order(position, index)
    return not goes_back or position["cursors"][-1] == cursors.cursor_of(present.iterable)


def by_search(present: Pass, position: Mapping[str, Any], due: int | None, start: Start) -> Outcome:
    """Read up to the last item of a `FollowedIterator`'s position. `due`: the items since the script's checkpoint."""
    last = position["last"]
    search = Search(
        start=start,
        index=position["index"],
        due=due,
        cursors=position["cursors"],
        has_loader=position["can_skip"],
        has_batches=any(isinstance(leaf, Tensor) and leaf.numel() > 1 for leaf in last),
        repeats_last=batch_marks.are_equal(position["before_last"], last),
    )
    while True:
        is_equal = bool(present.last) and batch_marks.are_equal(last, present.last[-1].sample)
        outcome = search.after(present.index, lambda: cursors.cursor_of(present.iterable), is_equal=is_equal)
        if outcome is not None:
            return outcome
        if present.fetch() is END:
            return search.at_end()
        reporting.note_skip()
        reporting.report_step(None)
