"""Let a cached graph find the tuning of its GPU kernels in this worker's cache folder.

Inductor pickles its autotuners into the graph, with the absolute paths of the folder in which they were compiled. It
would look for the best configuration there, tune again, and fail if it cannot write the result to that place.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any


def recheck_here(stock: Callable[..., None], tuner: Any, *args: Any, **named: Any) -> None:
    """Stand for `CachingAutotuner.recheck_autotune_cache`, which Inductor calls for each tuner of a cached graph."""
    if tuner.filename:
        tuner.filename = _here(tuner.filename)
    cache = getattr(tuner.save_cache_hook, "__self__", None)  # an AutotuneCache
    if local := getattr(cache, "local_cache", None):
        cache.local_cache = local[0], _here(local[1])  # type: ignore[union-attr]
    stock(tuner, *args, **named)


def _here(path: str) -> str:
    """A kernel and its tuning are in a folder that has two letters of the kernel's hash as its name."""
    return os.path.join(sys.modules["torch._inductor.runtime.runtime_utils"].cache_dir(), *path.split(os.sep)[-2:])
