"""How a repeated step differs from its record, and which causes fit that. Pure, and without torch."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple


class Part(Enum):
    """The first part of a step that differs."""

    BATCH = "the batch"
    COMPUTATION = "the computation"
    STATE = "state that feeds no step"


CAUSES = {
    Part.BATCH: "a shuffle or an augmentation without a fixed seed, a new split, other data, or a lost position",
    Part.COMPUTATION: "a set-up that each process repeats, a thread, a file, the clock, or unseeded random numbers",
    Part.STATE: "an update that depends on a value outside the training's objects, or on the clock",
}


class Difference(NamedTuple):
    """The first difference that a rank has found."""

    part: Part
    detail: str  # a sentence without its full stop

    def text(self, left_out: str, *, has_changed: bool, other_inputs: str = "") -> str:
        """Return the line for people. `left_out` lists the values that no rescue has, of which one `has_changed`.

        `other_inputs`: a sentence about the code and the data that differ from the last round's.
        """
        cause = CAUSES[self.part]
        if has_changed:
            cause = f"{left_out}, which no rescue has"
        elif left_out:
            cause = f"{cause}. It may also be {left_out}, which no rescue has"
        if other_inputs:
            cause = f"that {other_inputs}. Another one is {cause}"
        return f"the resume differs in {self.part.value}: {self.detail}. The likely cause is {cause}"
