"""Note the first update of each optimizer, also in a script that no driver follows."""

from __future__ import annotations

import os
import weakref
from collections.abc import Hashable
from typing import Any

from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker.guards import last_weights, unseen_updates
from rdzv.state import finite

_first_weights: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
os.register_at_fork(after_in_child=_first_weights.clear)


def note_first_update(optimizer: Any) -> None:
    """Record the weights with which an optimizer begins, and whether a CUDA graph captures it.

    rdzv.bare.hooks calls this before each of its steps.
    """
    with suppress(Exception):  # a script may have any kind of optimizer or tensor, and must train on
        if finite.is_capturing():
            unseen_updates.note_captured(optimizer)
        elif optimizer not in _first_weights:
            from rdzv.rescue.worker.identity.fingerprints import of_optimizer

            _first_weights[optimizer] = ""
            last_weights.follow(optimizer)
            _first_weights[optimizer] = of_optimizer(optimizer)


def first_weights(optimizer: Any) -> str | None:
    """Return the fingerprint of the weights before the first step of an optimizer. None: it has made none."""
    inner = getattr(optimizer, "optimizer", optimizer)
    return _first_weights.get(inner) if isinstance(inner, Hashable) else None
