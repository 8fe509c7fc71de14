"""Whether a hand-written loop continues from its rescue. Its own code resumes, so this can only be checked."""

from __future__ import annotations

import operator
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rdzv.compat.swallowed import suppress

UNCHECKED = "the script has resumed at the right step by its own code, so no step is compared"
_STEP = re.compile(r"(^|_)(steps?|it|iters?|iterations?|updates?)($|_)")
_NO_POSITION = re.compile(r"max|total|last|warm|per_|every|interval|accum|eval|log|save|best|size|start")


@dataclass(frozen=True, kw_only=True)
class PointCounters:
    """The counters of a loop. A step may count within its epoch."""

    step: int | None
    epoch: int | None = None

    def is_before(self, other: PointCounters) -> bool:
        if self.step is None or other.step is None:
            return False
        if self.epoch is None or other.epoch is None:
            return self.step < other.step
        return (self.epoch, self.step) < (other.epoch, other.step)


def position_in(values: Mapping[Any, Any]) -> PointCounters:
    """Return the counters among the values of a rescue point, or of a checkpoint."""
    numbers = {}
    for name, value in values.items():
        if isinstance(name, str) and (name == "epoch" or (_STEP.search(name) and not _NO_POSITION.search(name))):
            with suppress(TypeError, RuntimeError):
                numbers[name] = max(0, operator.index(value))
    epoch = numbers.pop("epoch", None)
    # A plural, like `num_steps`, is often the total.
    guessed = min(numbers, key=lambda name: name.endswith("s"), default="")
    step = numbers.get("global_step", numbers.get("step", numbers.get(guessed)))
    return PointCounters(step=step, epoch=epoch)


def difference(rescue: Mapping[str, Any], first: PointCounters, weights: Sequence[str], *, has_updated: bool) -> str:
    """Return what is wrong with the first step of a round. Empty: nothing. Pure.

    `rescue`: its record. `weights`: the fingerprints of the optimizers' parameters before this step. Without
    an update, as after an overflow or a part of a batch, the step may still be that of the rescue.
    """
    saved, stride = PointCounters(step=rescue.get("step"), epoch=rescue.get("epoch")), rescue.get("stride") or 1
    has_other_weights = bool(weights and rescue.get("weights")) and set(weights).isdisjoint(rescue["weights"])
    found = ["it begins with other weights"] if has_other_weights else []
    if saved.step is not None and first.step is not None:
        jump = (first.step - saved.step) // stride - 1
        is_next_epoch = saved.epoch is not None and first.epoch is not None and first.epoch > saved.epoch
        if is_next_epoch and first.step <= saved.step and not has_other_weights:  # its steps count within the epoch
            if saved.step < rescue.get("last_of_epoch", saved.step + 1):
                found.append(
                    f"it begins epoch {first.epoch}, so any steps of epoch {saved.epoch} after it are left out"
                )
        elif jump and (has_updated or jump != -1):
            does = "left out" if jump > 0 else "repeated"
            found.append(
                f"its first step is {first.step}, so {abs(jump)} step{'s are' if abs(jump) > 1 else ' is'} {does}"
            )
    which = "" if saved.step is None else f" of step {saved.step}"
    text = f"the script does not continue from the rescue{which} in {rescue['path']}: {', and '.join(found)}"
    return text if found else ""
