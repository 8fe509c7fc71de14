"""Describe the items of the `for` statements around a training by texts that are equal in a restart."""

from __future__ import annotations

import numbers
import os
import re
import sys
from itertools import islice
from pathlib import Path, PurePath
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any

from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer import outer_items
from rdzv.rescue.storage.core.recognition import COUNTED, STAMP, Item
from rdzv.rescue.worker.identity import clock, fingerprints

TEXT_MAX = 120  # characters. A longer text ends with its digest
DEPTH = 4  # of containers in containers
MEMBERS_MAX = 256
ROUND = 10_000  # a large multiple of this is a setting, such as a number of tokens
_CANDIDATE = re.compile(r"[0-9a-f][0-9a-f-]{15,}|version_\d+|\d[\d_:.T-]{4,}\d")
_OF_DATA = re.compile(r"0000\d*|000\d\d\d|\d{1,7}\.\d+")  # the number of a shard, or a decimal
_DIGITS = re.compile(r"[\d_:.T-]+")


def read() -> list[Item]:
    """Return the items around the present call, the outermost first."""
    return [item_of(name, value) for name, value in outer_items()]


def item_of(variable: str, value: object) -> Item:
    """Return what a record keeps of the value of a loop's variable."""
    digest = fingerprints.digest(_describe(value, DEPTH, is_masked=False))
    return Item(variable, describe(value), digest, _is_given(value))


def describe(item: object) -> str:
    """Return the text for people. Times, long ids and drawn seeds are a `*` in it."""
    text = _describe(item, DEPTH, is_masked=True)
    return text if len(text) <= TEXT_MAX else f"{text[:TEXT_MAX]}… ({fingerprints.digest(text)})"


def without_stamps(text: str) -> str:
    """Return a text with a `*` for each part that a new start may take from the clock, or draw."""
    return _CANDIDATE.sub(lambda found: "*" if _is_stamp(found[0]) else found[0], text)


def _without_new_stamps(text: str) -> str:
    """The same, but the numbers and dates by which a sweep may name its runs stay."""
    return _CANDIDATE.sub(lambda found: _masked(found[0]), text)


def _is_stamp(text: str) -> bool:
    return bool(STAMP.search(text)) and not _OF_DATA.fullmatch(text)


def _masked(candidate: str) -> str:
    """Replace a long id, a version, or the digits that this process may have taken from the clock."""
    if not _DIGITS.fullmatch(candidate):
        return "*" if _is_stamp(candidate) else candidate
    start = clock.start_of_stamp(candidate)
    return candidate if start is None else f"{candidate[:start]}*"


def _is_given(value: object) -> bool:
    """Return whether this is an integer that is small, or that the script's text or its command line has."""
    if not issubclass(type(value), numbers.Integral):
        return False
    source = " ".join(sys.argv)
    with suppress(OSError, AttributeError):
        source += " " + Path(sys.modules["__main__"].__file__ or "").read_text(errors="replace")
    return str(value) in {*map(str, range(COUNTED)), *re.findall(r"\d+", source)}


def _describe(item: Any, depth: int, *, is_masked: bool) -> str:
    kind = type(item)
    if issubclass(kind, str | bytes | PurePath | os.DirEntry):
        text = os.fsdecode(item).removeprefix(os.path.join(os.getcwd(), ""))
        return repr(_without_new_stamps(text) if is_masked else text)
    is_large = issubclass(kind, numbers.Real) and fingerprints.TIME_STAMP <= abs(item) < float("inf")
    if is_masked and is_large and item % ROUND and not _is_given(item):
        return "*"
    if item is None or issubclass(kind, numbers.Number):
        return str(item)
    if issubclass(kind, tuple) and depth:
        return f"({', '.join(_describe(part, depth - 1, is_masked=is_masked) for part in item)})"
    if issubclass(kind, type | FunctionType | BuiltinFunctionType | MethodType):
        return str(getattr(item, "__name__", "a method"))
    return f"a {kind.__name__}{_mark_of_members(item, depth)}"


def _mark_of_members(item: Any, depth: int) -> str:
    """Return a digest of the public members of a dictionary, a list or another object, in the form of `MEMBERS`."""
    with suppress(Exception):  # a configuration resolves its values when they are read
        members = dict(enumerate(item[:MEMBERS_MAX])) if type(item) is list else fingerprints.members_of(item)
        pairs = islice((vars(item) if members is None else members).items() if depth else (), MEMBERS_MAX)
        public = [(name, value) for name, value in pairs if type(name) in (str, int) and str(name)[:1] != "_"]
        if public and (members is not None or depth == DEPTH):
            return f" #{fingerprints.digest([(name, _describe(it, depth - 1, is_masked=True)) for name, it in public])}"
    return ""
