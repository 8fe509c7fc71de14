"""Keep the reading of a step within its budget, and name the values that exceed it."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from rdzv.rescue.observer import Watch, spelled
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.budget.costly_values import CostlyValues
from rdzv.state import exchange
from rendezvousd.common.text import listed

TOO_SLOW = (
    "a copy of {} takes {:.0f} ms, and the budget of a step is {:.0f} ms. If that goes on, {}. Keep it in one tensor, "
    "keep a cache in functools.cache, or raise --rescue-budget"
)
LEFT_OUT = "it is left out"
PACED = "rdzv: a copy of %s takes too long on rank %d, so the loop saves fewer steps"
TOO_LARGE = (
    "a comparison of {} would take about {:.1f} s, so it is spread over the steps. If the training changes a few "
    "elements there, a rescue may lack that. --rehearse compares all"
)


class StepBudget:
    """Follows one training of one rank."""

    def __init__(self) -> None:
        self.interval = 1  # steps from one capture to the next
        self.has_named_unread = False
        self._costly = CostlyValues()
        self._has_paced = False

    def note(self, graph: Watch, is_declared: Callable[[str], bool], *, steps: int, may_pace: bool) -> None:
        """Call this after a capture that has the budget of this many steps. `may_pace`: it may skip steps."""
        limits = meter.present
        costs = {name: seconds / steps for name, seconds in graph.costs().items()}
        decision = self._costly.note(costs, limits.step_s, limits.pause_s, may_pace=may_pace, is_kept=is_declared)
        if exchange.rank() and decision.interval > 1 and not self._has_paced:  # rank 0 may not have such a value
            self._has_paced = True
            launcher_link.log.warning(PACED, spelled(max(costs, key=costs.__getitem__)), exchange.rank())
        self.interval = decision.interval
        for name, seconds in decision.named.items():
            is_carried = is_declared(name) or (may_pace and seconds <= limits.pause_s)
            result = ("the loop saves fewer steps" if may_pace else "each step is slower") if is_carried else LEFT_OUT
            launcher_link.log_on_rank_0(TOO_SLOW.format(spelled(name), 1e3 * seconds, 1e3 * limits.step_s, result))
        for name in decision.left_out:
            graph.leave_out(name)

    def name_unread(self, seconds: Mapping[str, float]) -> None:
        """Name the values that no single step can compare, given the time of each."""
        if seconds:
            self.has_named_unread = True
            names = list(map(spelled, sorted(seconds, key=seconds.__getitem__, reverse=True)))
            launcher_link.log_on_rank_0(TOO_LARGE.format(listed(names, 3), max(0.1, sum(seconds.values()))))
