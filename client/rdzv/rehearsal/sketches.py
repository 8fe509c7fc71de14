"""Compare the values of two runs of a step. Pure, and without torch."""

from __future__ import annotations

import math
from typing import Literal, NamedTuple, TypeAlias

Kernels: TypeAlias = Literal["cpu", "gpu", "deterministic"]
# The relative difference of a step's results that rounding explains. A GPU may compute in 16 bits.
ROUNDING = {"deterministic": 0.0, "cpu": 1e-4, "gpu": 2e-2}


class Sketch(NamedTuple):
    """Stands for a value. The distance between the `numbers` of two sketches estimates that between their values."""

    kind: Literal["tensor", "int", "float", "other"]
    check: str  # equal if all bits are
    numbers: tuple[float, ...] = ()


Sketches: TypeAlias = dict[str, Sketch]


def differing(one: Sketches, other: Sketches) -> list[str]:
    return [name for name, it in one.items() if not is_same(it, other.get(name))]


def is_same(one: Sketch, other: Sketch | None) -> bool:
    return other is not None and one.check == other.check


def shape_of(tensor: Sketch) -> str:
    return tensor.check.rpartition(" ")[0]


def distance(one: Sketch, other: Sketch | None) -> float:
    is_alike = other is not None and len(one.numbers) == len(other.numbers)
    return math.dist(one.numbers, other.numbers) if other is not None and is_alike else math.inf


def rounding_gap(one: Sketches, other: Sketches, kernels: Kernels) -> float | None:
    """Return the relative difference of these results, if nondeterministic kernels explain it."""
    gap = math.hypot(*(distance(one[it], other.get(it)) for it in differing(one, other)))
    size = math.hypot(*(number for it in one.values() for number in it.numbers))
    return gap / size if gap < ROUNDING[kernels] * size else None
