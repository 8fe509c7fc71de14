"""A job whose workers fail again and again without a greater step ends (No progress). More restarts would not help.

Each launcher counts for its own workers, because only they report their steps to it.
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from rdzv.node.agent.model import WORKER_FAILED, WORKER_HUNG, Cause, WorkerGroup

RANKS_APART = 1  # steps that another rank may finish after the one with the bug has failed


class Steps(Struct, frozen=True, kw_only=True):
    """The greatest step that this node's workers have reached, and how many rounds in a row have failed without passing
    it. `--no-progress-restarts` limits that count."""

    greatest: int | None = None  # the greatest step; None: they have never reported one
    rounds: int = 0  # rounds in a row that broke because of a worker, without a greater step
    saved: frozenset[str] = frozenset()  # the trainings that have had a snapshot
    has_saved: bool = False  # the present round has made another one
    has_stepped_aside: bool = False  # the script has begun again, so a new training may only repeat an earlier one

    def with_snapshot(self, training: str) -> Steps:
        """Return the record after the workers have made a new snapshot of `training`. The first one of a training
        resets the count of rounds without progress, because its steps begin at 0 again.

        A later one is progress unless the round then fails where the last one did. With an interval, each round saves
        a few more steps on its way to the same bug.
        """
        if training in self.saved:
            return replace(self, has_saved=True)
        return replace(self.with_rescue(), saved=self.saved | {training})

    def with_rescue(self) -> Steps:
        """Return the record after a saved rescue, which proves progress and resets the count.

        After the script has begun again without its rescue, it only sets `has_saved`, because the steps may be repeated
        ones.
        """
        return replace(self, has_saved=True) if self.has_stepped_aside else Steps(saved=self.saved)

    def after(self, round_: WorkerGroup, cause: Cause | None) -> Steps:
        """Return the record after `round_` has broken for `cause`. A greater step resets the count of rounds without
        progress, and a worker's failure or hang without one raises it. Lost nodes, growth, operators and the network do
        neither.

        Rule "No progress": If workers fail or hang in several rounds in a row, and none reaches a greater step, the job
        ends.
        Why: More restarts would only repeat the failure.
        Checked in tests/node/unit/agent/diagnosis/test_hangs.py.

        Example: the limit is 2, and round 1 fails at step 500. Rounds 2 and 3 resume, and fail at step 500 again. The
        job ends with round 3.
        """
        if round_.step is not None and self._is_progress(round_.step):
            return replace(self, greatest=round_.step, rounds=0, has_saved=False)
        counts = round_.step is not None and cause is not None and cause.kind in (WORKER_FAILED, WORKER_HUNG)
        return replace(self, rounds=self.rounds + counts, has_saved=False)

    def are_stuck(self, step: int | None, limit: int) -> bool:
        """Return whether a failure at `step` would complete `limit` rounds in a row without progress, which ends the
        job. `limit`: `--no-progress-restarts`; 0: none."""
        if not limit or step is None or self._is_progress(step):
            return False
        return self.rounds + 1 >= limit

    def _is_progress(self, step: int) -> bool:
        if self.greatest is None or step > self.greatest:
            return True
        return self.has_saved and step < self.greatest - RANKS_APART
