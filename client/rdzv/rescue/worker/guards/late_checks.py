"""Let an update begin before the GPU has checked its gradients, if a snapshot has the state before it.

The weights on the GPU are then only a draft. The result is read before they are copied, and before the script takes
their `state_dict()`, evaluates them or replaces a file. The exchange before each copy has waited for the GPU already.
The updates of unsaved steps get their only check at the same places; see rdzv.rescue.worker.guards.unchecked.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Protocol

import torch
from torch.nn import Module

from rdzv.api.checkpoints import file_events
from rdzv.compat import torch_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker.torch_hooks import AllThreadHooks
from rdzv.state import finite


def destroys(event: str, args: tuple[Any, ...]) -> bool:
    """Return whether an audit event may replace a file."""
    return bool(args[2] & (os.O_TRUNC | os.O_EXCL)) if event == "open" else event in file_events.CHANGES


class Check(Protocol):
    def is_finite(self) -> bool: ...


class LateChecks:
    """The checks whose results are not read yet. Any thread may call `settle`."""

    def __init__(self, stack: ExitStack) -> None:
        self.open: dict[Check, Callable[[], None]] = {}  # with what refuses each
        self._hooks = AllThreadHooks(stack)
        self._thread = os.getpid(), threading.get_ident()
        self._before_write = torch.compiler.disable(self._settle_here)
        stack.callback(self._close)
        stack.callback(atexit.unregister, atexit.register(stack.close))  # rescue points have no end

    def add(self, check: Check, refuse: Callable[[], None]) -> None:
        """`refuse` is called if the check fails, and never returns."""
        self.open[check] = refuse
        self._hooks.before(Module, "eval", self._settle_here)
        self._hooks.before(Module, "state_dict", self._before_state_dict)
        self._hooks.before(torch, "save", self._before_save)
        file_events.listen(self._before_event, file_events.CHANGES)
        if hasattr(safetensors := sys.modules.get("safetensors.torch"), "serialize_file"):
            self._hooks.before(safetensors, "serialize_file", self._before_use)

    def settle(self, *, keeps_open: bool = False) -> None:
        """Return only if all updates so far had finite gradients. A compiler may write a file while it traces.

        `keeps_open`: the training goes on meanwhile, and may add an update to a check that has just passed.
        """
        if self.open and not (finite.is_capturing() or torch.jit.is_tracing()):
            if self._is_here():  # another thread could undo the next `add`
                file_events.drop(self._before_event)
            for check, refuse in self.open.copy().items():
                with torch_private.without_dispatch_modes():
                    is_finite = check.is_finite()
                if not is_finite:
                    refuse()
                if not keeps_open:
                    self.open.pop(check, None)

    def _before_use(self, /, *_: object, **__: object) -> None:
        self.settle(keeps_open=not self._is_here())

    def _before_state_dict(self, /, *_: object, **named: object) -> None:
        is_of_inner_layer = named.get("destination") is not None and named.get("prefix")
        if self._is_here() or not is_of_inner_layer:
            self._before_use()

    def _before_save(self, /, obj: object = None, f: object = None, *_: object, **__: object) -> None:
        """A thread that has opened its file must fill it. It may have a sound copy of the weights."""
        if self._is_here() or isinstance(f, str | os.PathLike):
            self._before_use()

    def _is_here(self) -> bool:
        return self._thread == (os.getpid(), threading.get_ident())

    def _before_event(self, event: str, args: tuple[Any, ...]) -> None:
        if destroys(event, args):
            self._before_write()

    def _settle_here(self, /, *_: object, **__: object) -> None:
        if self._is_here():
            self.settle()

    def _close(self) -> None:
        with suppress(RuntimeError):  # an error of CUDA has ended the training, and nothing can be saved
            self.settle()
        file_events.drop(self._before_event)  # another thread may have read the last result
