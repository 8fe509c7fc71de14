"""Report to the launcher at which world sizes a trainer can keep its global batch."""

from __future__ import annotations

from collections.abc import Callable

from rdzv.api.reporting import note_world_sizes, refuse_world_size
from rdzv.integrations.global_batch import Batch, Fixed, WorldSizeError, kept, world_sizes

# The form of `keep`. An unchanged trainer has other rules, in keeper.py.
Choose = Callable[[Batch | None, Batch, Fixed, Callable[[Batch], int] | None, int], Batch]


def keep(
    before: Batch | None, now: Batch, fixed: Fixed, steps_with: Callable[[Batch], int] | None, replica: int
) -> Batch:
    """Return the result of `kept`, or `now` for a new training. `replica`: ranks that train the same samples.

    Raises WorldSizeError. The daemon then forms a round of another size, if `--nnodes` has one.
    """

    def request(batch: Batch) -> None:
        multiple_of, divisor_of = world_sizes(batch, fixed)
        note_world_sizes(multiple_of * replica, divisor_of * replica)

    if before is not None:
        try:
            now = kept(before, now, fixed, steps_with)
        except WorldSizeError:
            request(before)
            refuse_world_size()
            raise
    request(now)
    return now
