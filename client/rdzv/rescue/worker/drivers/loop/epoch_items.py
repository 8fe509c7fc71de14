"""Describe an item of `rdzv.epochs()` by a text that is equal in another process."""

from __future__ import annotations

import numbers
import os
from itertools import islice
from typing import Any

from rdzv.rescue.worker.identity import fingerprints
from rdzv.rescue.worker.stepping_aside import shown

MEMBERS = 16  # of a container
DEPTH = 3
TEXT_MAX = 120  # characters. A longer text ends with its digest


def describe(item: object) -> str:
    """Return the text for people. It has only the type of an object that is no number, text, path or container."""
    text = _describe(item, DEPTH)
    return text if len(text) <= TEXT_MAX else f"{text[:TEXT_MAX]}… ({fingerprints.digest(text)})"


def _describe(item: Any, depth: int) -> str:
    if isinstance(item, str | bytes | os.PathLike):
        return repr(shown(os.fsdecode(item)))
    if item is None or isinstance(item, numbers.Number):
        return str(item)
    members = fingerprints.members_of(item)
    if depth and (members is not None or type(item) in (list, tuple)):
        parts = islice(item if members is None else members.items(), MEMBERS)
        return f"({', '.join(_describe(part, depth - 1) for part in parts)})"
    return f"a {type(item).__name__}"
