"""The numbers inside an iterator that show how far it is, whatever its items are."""

from __future__ import annotations

import dis
import functools
import gc
import inspect
import itertools
import operator
from contextlib import suppress
from types import CodeType, GeneratorType
from typing import Any

from torch.utils.data import DataLoader

from rdzv.rescue.data import samplers
from rdzv.state import loader_private
from rdzv.state.objects.reach import release_locals

CLOCK = 10**9  # a greater number may be the time
DEPTH = 4  # of iterators in iterators


def cursor_of(iterator: Any, depth: int = DEPTH) -> list[object]:
    """Return its counters and the items that its sequences have left. A later start of a range changes neither."""
    kind = type(iterator)
    if kind.__module__ == "torch.utils.data.dataloader":
        return [loader_private.yielded(iterator)]
    if kind.__module__ not in ("builtins", "itertools") or not depth:
        return []
    own: list[object] = []
    with suppress(OverflowError):
        own = [repr(iterator) if kind is itertools.count else operator.length_hint(iterator)]
    frames = []
    if kind is GeneratorType and (frame := iterator.gi_frame) is not None:
        found = frame.f_locals
        counters = list(map(found.get, _assigned_in(frame.f_code)))
        own = [inspect.getgeneratorstate(iterator), *(it for it in counters if type(it) is int and it < CLOCK)]
        release_locals(found)
        frames = [frame]  # it has the variables in Python 3.10
    parts = gc.get_referents(iterator, *frames)
    if kind in (map, zip):
        parts = [it for part in parts if type(part) is tuple for it in part]
    return own + [it for part in parts if hasattr(type(part), "__next__") for it in cursor_of(part, depth - 1)]


def origin_of(iterator: Any) -> list[object]:
    """The same with the arguments of a generator, such as its first epoch or a loader without the finished samples."""
    frame = iterator.gi_frame if type(iterator) is GeneratorType else None
    parts = [] if frame is None else gc.get_referents(iterator, frame)
    lengths = [samplers.length_of(it) for it in parts if issubclass(type(it), DataLoader)]
    return [*cursor_of(iterator), *lengths, *(it for it in parts if type(it) is int and it < CLOCK)]


@functools.lru_cache(maxsize=256)
def _assigned_in(code: CodeType) -> list[str]:
    stores = (it.argval for it in dis.get_instructions(code) if it.opname.startswith(("STORE_FAST", "STORE_DEREF")))
    return sorted({it[0] if type(it) is tuple else it for it in stores})
