"""An audit hook that can be switched off."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache, partial
from typing import Any


@cache
def _audit_hook() -> Any:
    sys.addaudithook(hook := partial(slice))
    return hook


def audit_with(function: Callable[[str, Any], object] = slice) -> None:
    """Give all audit events to this function, in the place of an earlier one. A hook cannot be removed, and each `id()`
    calls it. So the default is an idle C function."""
    _audit_hook().__setstate__((function, (), None, None))
