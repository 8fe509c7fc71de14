"""Describe the items of the `for` statements around a training by texts that are equal in a restart."""

from __future__ import annotations

import numbers
import os
import re
import time
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any

from rdzv.rescue.observer import outer_items
from rdzv.rescue.storage.core.recognition import STAMP, Item
from rdzv.rescue.worker.identity import fingerprints

TEXT_MAX = 120  # characters. A longer text ends with its digest
DEPTH = 4  # of tuples in tuples
ROUND = 10_000  # a large multiple of this is a setting, such as a number of tokens
DAY_S = 24 * 3600
_CANDIDATE = re.compile(r"[0-9a-f][0-9a-f-]{15,}|version_\d+|\d[\d_:.T-]{4,}\d")
_OF_DATA = re.compile(r"0000\d*|000\d\d\d|\d{1,7}\.\d+")  # the number of a shard, or a decimal
_DATE = re.compile(r"((?:19|20)\d\d)[-_.]?([01]\d)[-_.]?([0-3]\d)")


def read() -> list[Item]:
    """Return the items around the present call, the outermost first."""
    return [Item(name, describe(value)) for name, value in outer_items()]


def describe(item: object) -> str:
    """Return the text for people. Times, long ids and drawn seeds are a `*` in it."""
    text = _describe(item, DEPTH)
    return text if len(text) <= TEXT_MAX else f"{text[:TEXT_MAX]}… ({fingerprints.digest(text)})"


def without_stamps(text: str) -> str:
    """Return a text with a `*` for each part that a new start may take from the clock, or draw."""
    return _CANDIDATE.sub(lambda found: "*" if _is_stamp(found[0]) else found[0], text)


def _is_stamp(text: str) -> bool:
    """A date without a time names data, unless it is that of this start."""
    if date := _DATE.fullmatch(text):
        days = (time.localtime(time.time() + shift) for shift in (-DAY_S, 0, DAY_S))
        return any(time.strftime("%Y%m%d", day) == "".join(date.groups()) for day in days)
    return bool(STAMP.search(text)) and not _OF_DATA.fullmatch(text)


def _describe(item: Any, depth: int) -> str:
    kind = type(item)
    if issubclass(kind, str | bytes | PurePath | os.DirEntry):
        return repr(without_stamps(os.fsdecode(item).removeprefix(os.path.join(os.getcwd(), ""))))
    if issubclass(kind, numbers.Real) and fingerprints.TIME_STAMP <= abs(item) < float("inf") and item % ROUND:
        return "*"
    if item is None or issubclass(kind, numbers.Number):
        return str(item)
    if issubclass(kind, tuple) and depth:
        return f"({', '.join(_describe(part, depth - 1) for part in item)})"
    if issubclass(kind, type | FunctionType | BuiltinFunctionType | MethodType):
        return str(getattr(item, "__name__", "a method"))
    return f"a {kind.__name__}"
