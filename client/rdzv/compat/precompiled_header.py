"""Keep Inductor from precompiling its C++ header for kernels that are compiled already.

It keeps that header outside its cache, and builds it before it looks for a kernel's library. On a new host, that is
most of the time that a cached graph takes to load. The header is in no cache key, and only speeds up the compiler.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable
from typing import Any

_LOADS_CACHED_GRAPH = "after_deserialization"  # a method of CompiledFxGraph


def unless_cached(stock: Callable[..., str], *args: Any, **named: Any) -> str | None:
    """Stand for `torch._inductor.codecache._precompile_header`. None: the compiler gets no such header."""
    if any(frame.name == _LOADS_CACHED_GRAPH for frame in traceback.extract_stack()):
        return None
    return stock(*args, **named)
