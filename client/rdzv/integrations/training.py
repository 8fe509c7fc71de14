"""Whether an unchanged trainer continues the training of its checkpoint at another size. Pure.

The global batch decides the samples of a step. The `plan` has what else a script may compute from the world size.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from rdzv.compat import library_private
from rdzv.compat.swallowed import suppress
from rdzv.integrations.global_batch import Batch, Fixed, WorldSizeError, kept

# The keys of a plan, which checkpoints have, and their meaning for people.
PARTS = {
    "steps": "number of steps",
    "epoch": "number of steps in an epoch",
    "warmup": "warm-up",
    "rate": "learning rate",
    "schedule": "schedule",
    "samples": "data set",
}
# How scripts scale a number with the world size.
_POWERS = (1, -1, 0.5)


@dataclass(frozen=True, slots=True, kw_only=True)
class Training:
    """What a checkpoint records of its training. A later release may add keys."""

    batch: Batch
    job: str = ""  # the uid of the job that has written it; empty: unknown
    plan: Mapping[str, float] = field(default_factory=dict)  # by the keys of PARTS, as far as they are known

    def to_json(self) -> dict[str, Any]:
        return {"batch": self.batch.to_json(), "job": self.job, "plan": dict(self.plan)}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Training:
        """Read what any release has stored. Raises KeyError, TypeError or ValueError for nonsense."""
        plan = {name: float(value) for name, value in dict(stored.get("plan", {})).items() if name in PARTS}
        return cls(batch=Batch.from_json(stored["batch"]), job=str(stored.get("job", "")), plan=plan)


def continues(saved: Training, now: Batch, job: str, *, is_elastic: bool) -> bool:
    """Return whether a trainer whose script has the numbers `now` gets the global batch of its checkpoint.

    Rule "One training": A job that may change its size keeps the batch of its own checkpoints, and that of another job
    whose script had the same numbers. Any other job keeps the numbers of its script.
    Why: A requeue must continue, and a user who changes the batch or the size of a new job has meant that.
    Checked in tests/api/unit/integrations/test_training.py.
    """
    return saved.batch.size == now.size or (is_elastic and (saved.job == job or saved.batch.is_of(now)))


def plan_obstacle(saved: Training, now: Training) -> str:
    """Return why the training would change although its batch stays, for people. Empty: it would not.

    The user of a new job may have changed a number on purpose. There, only one counts that has changed as the size.
    """
    ratio = now.batch.workers / saved.batch.workers
    for name in PARTS if ratio != 1 else ():
        old, new = saved.plan.get(name), now.plan.get(name)
        if old is None or new is None or math.isclose(old, new):
            continue
        if saved.job == now.job or any(math.isclose(new, old * ratio**power, rel_tol=0.1) for power in _POWERS):
            numbers = "" if name == "schedule" else f" ({new:g} in place of {old:g})"
            return f"its {PARTS[name]} follows the world size{numbers}"
    return ""


def sizes_of(batch: Batch, fixed: Fixed) -> tuple[int, int]:
    """Return two numbers as `world_sizes` does. They leave out more, because a refusal costs a round."""
    if fixed.workers:
        return batch.workers, batch.workers
    return 1, batch.workers * batch.accumulated if fixed.micro_batch and not fixed.accumulation else batch.size


def can_keep(batch: Batch, workers: int, fixed: Fixed) -> bool:
    """Return whether this many workers could keep the batch, if the script has the same numbers then."""
    with suppress(WorldSizeError):
        kept(batch, replace(batch, workers=workers, accumulated=batch.asked, reduced=0), fixed)
        return True
    return False


def with_norms(fixed: Fixed, model: Any) -> Fixed:
    """Return `fixed` with the limits of a model that normalises over its batch."""
    kinds = {kind.__name__ for layer in model.modules() for kind in type(layer).__mro__}
    if "SyncBatchNorm" in kinds:
        return replace(fixed, workers="its SyncBatchNorm depends on the number of workers")
    return (
        replace(fixed, micro_batch="its BatchNorm depends on the batch of a worker")
        if any("BatchNorm" in kind for kind in kinds)
        else fixed
    )


def schedule_sum(schedulers: Iterable[Any]) -> float:
    """Return the sum of the numbers that the functions of these schedulers read, such as their length.

    A checkpoint restores all other numbers of a scheduler. The functions are not called, because they may have a state.
    """
    functions = (function for scheduler in schedulers for function in getattr(scheduler, "lr_lambdas", ()))
    values = (value for function in functions for value in library_private.values_read_by(function))
    return sum(abs(value) for value in values if isinstance(value, int | float) and math.isfinite(value))
