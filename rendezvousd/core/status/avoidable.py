"""Name the costs that a job's user can avoid: blocking checkpoints, and cold compiles (Avoidable costs)."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.durations import age_text
from rendezvousd.common.model import Tally

SHARE_MIN = 0.005  # of a job's time
HOUR_S = 3600.0
ASYNCHRONOUS = "Write them in the background, as torch.distributed.checkpoint.async_save does"
RARER = "Its snapshots reach shared storage, so one checkpoint an hour is enough"
SHARED_CACHE = "Give rdzvrun --compile-cache=DIR, with a folder that all hosts share"


class Costs(Struct, frozen=True, kw_only=True):
    """The time that a job has spent on blocking checkpoints and on compiling, summed over its rounds. Histories store
    it."""

    checkpoints_s: float = 0.0
    checkpoints: int = 0
    worked_s: float = 0.0
    steps: int = 0
    shares_snapshots: bool = False  # in the last round
    compiled_s: float = 0.0  # by the slowest worker of each round but the first
    compiles: int = 0  # those rounds
    warm_s: float = 0.0  # the least that any worker has compiled before a first step

    def after(self, tally: Tally) -> Costs:
        """Return these sums with the times in `tally`, those of one more round, added."""
        compiles_again = bool(self.warm_s and tally.compiled_s)
        return replace(
            self,
            checkpoints_s=self.checkpoints_s + tally.checkpoints_s,
            checkpoints=self.checkpoints + tally.checkpoints,
            worked_s=self.worked_s + tally.worked_s,
            steps=self.steps + tally.advanced,
            shares_snapshots=tally.shares_snapshots,
            compiled_s=self.compiled_s + (tally.compiled_s if compiles_again else 0.0),
            compiles=self.compiles + compiles_again,
            warm_s=min(filter(None, (self.warm_s, tally.least_compiled_s)), default=0.0),
        )


def advice(costs: Costs, total_s: float) -> list[str]:
    """Return a sentence with a remedy for each avoidable cost, blocking checkpoints or cold compiles, that matters in a
    job of `total_s` seconds.

    Rule "Avoidable costs": Checkpoints and cold compiles are named if they take over 0.5 % of a job. Rarer checkpoints
    are advised only if snapshots reach shared storage, and never rarer than hourly.
    Why: Either can cost more than all faults. But a resume that fails goes back to the last checkpoint.
    Checked in tests/daemon/unit/core/status/test_avoidable.py.
    """
    cold_s = costs.compiled_s - costs.compiles * costs.warm_s
    found = (
        ("Checkpoints have", costs.checkpoints_s, _fix_of_checkpoints(costs)),
        ("Compiling without a warm cache has", cold_s, SHARED_CACHE),
    )
    return [
        f"{subject} held the training up for {age_text(seconds)} ({min(100, 100 * seconds / total_s):.1f} %). {fix}."
        for subject, seconds, fix in found
        if total_s > 0 and seconds > max(1.0, SHARE_MIN * total_s)
    ]


def _fix_of_checkpoints(costs: Costs) -> str:
    are_hourly = costs.checkpoints > 0 and costs.worked_s / costs.checkpoints > 0.9 * HOUR_S
    if are_hourly or not costs.shares_snapshots:
        return ASYNCHRONOUS
    steps = int(HOUR_S * costs.steps / max(1.0, costs.worked_s))
    return f"{RARER}: every {steps} steps" if steps else RARER
