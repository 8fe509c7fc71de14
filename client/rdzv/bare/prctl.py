"""Linux's prctl(2), which the standard library lacks."""

from __future__ import annotations

import ctypes

SET_PDEATHSIG, SET_NAME, SET_MM, SET_CHILD_SUBREAPER, GET_CHILD_SUBREAPER = 1, 15, 35, 36, 37
SET_PTRACER = 0x59616D61

_prctl = ctypes.CDLL(None, use_errno=True).prctl


def prctl(option: int, *arguments: object) -> bool:
    """Set an option of this process, and return whether the kernel has accepted it. Safe between fork and exec."""
    return bool(_prctl(option, *arguments, *[0] * (4 - len(arguments))) == 0)
