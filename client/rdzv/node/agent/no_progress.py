"""A job whose workers fail again and again without a greater step ends (No progress). More restarts would not help.

Each launcher counts for its own workers, because only they report their steps to it.
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from rdzv.node.agent.model import WORKER_FAILED, WORKER_HUNG, Cause, WorkerGroup


class Steps(Struct, frozen=True, kw_only=True):
    """What the workers of this node have reached in the rounds so far."""

    greatest: int | None = None  # the greatest step; None: they have never reported one
    rounds: int = 0  # rounds in a row that broke because of a worker, without a greater step

    def after(self, round_: WorkerGroup, cause: Cause | None) -> Steps:
        """Return the steps after a round that broke for this cause. Lost nodes, growth, operators and the network
        neither count nor reset the count.

        Rule "No progress": If workers fail or hang in several rounds in a row, and none reaches a greater step, the job
        ends.
        Why: More restarts would only repeat the failure.
        Checked in tests/unit/node/agent/test_hangs.py.
        """
        if round_.step is None:
            return self
        if self.greatest is None or round_.step > self.greatest:
            return Steps(greatest=round_.step)
        if cause is None or cause.kind not in (WORKER_FAILED, WORKER_HUNG):
            return self
        return replace(self, rounds=self.rounds + 1)

    def are_stuck(self, step: int | None, limit: int) -> bool:
        """Return whether a round that breaks at `step` is the last one. `limit`: --no-progress-restarts; 0: none."""
        if not limit or step is None or self.greatest is None or step > self.greatest:
            return False
        return self.rounds + 1 >= limit


def later(one: int | None, other: int | None) -> int | None:
    """Return the greater step. None: there is none."""
    return max((it for it in (one, other) if it is not None), default=None)
