"""Express a read-only or reversed array of numpy as a tensor, which torch refuses to do."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any

from torch import Tensor

from rdzv.rescue.observer import reach


def reversed_axes(array: Any) -> list[int]:
    return [axis for axis, stride in enumerate(array.strides) if stride < 0]


def memory_of(array: Any) -> Tensor | None:
    """Return a tensor with the same memory, and no axis reversed. None: it is empty, or torch lacks its type.

    The memory may be mapped read-only. Keep the result only if a writable tensor or array has that memory too.
    """
    if not (array.size and array.ndim) or array.dtype.kind not in "biufc":
        return None
    numpy = sys.modules["numpy"]
    forward = numpy.flip(array, reversed_axes(array))
    interface = forward.__array_interface__ | {"data": (forward.ctypes.data, False)}
    return reach.as_tensor(numpy.asarray(SimpleNamespace(__array_interface__=interface, base=forward)))
