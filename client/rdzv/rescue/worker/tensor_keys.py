"""How a saved step names its large tensors."""

from __future__ import annotations

from collections.abc import Collection
from typing import TypeAlias

Key: TypeAlias = tuple[str, str]  # the name of a tensor, and its kind. `ListRestore` reads other kinds
WEIGHT, MOMENT, OTHER = "", "a moment", "another tensor"  # only another tensor, such as a mask, need not be finite
SAMPLED_MOMENTS = 16  # about
COPIES = 3  # of the trained weights in a checkpoint, with Adam


def sampled(keys: Collection[Key]) -> list[Key]:
    """Return the tensors whose elements each step compares. An optimizer changes all of its moments or none."""
    moments = [it for it in keys if it[1] == MOMENT]
    return [*(it for it in keys if it[1] != MOMENT), *moments[:: len(moments) // SAMPLED_MOMENTS | 1]]
