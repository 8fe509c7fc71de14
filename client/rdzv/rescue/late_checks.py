"""Let an update begin before the GPU has checked its gradients, if a snapshot has the state before it.

The weights on the GPU are then only a draft. The result is read before they are copied, and before the script takes
their `state_dict()` or replaces a file. The exchange before each copy has waited for the GPU already.
"""

from __future__ import annotations

import atexit
import builtins
import io
import os
import shutil
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress

import torch
from torch.nn import Module

from rdzv.rescue import numbers
from rdzv.rescue.torch_hooks import TorchHooks

_SAVING = ((Module, "state_dict"), (torch, "save"), (shutil, "rmtree"), (os, "remove"), (os, "unlink"))


class LateChecks:
    """The checks whose results are not read yet. Any thread may call `settle`."""

    def __init__(self, stack: ExitStack) -> None:
        self._open: dict[numbers.GpuCheck, Callable[[], None]] = {}
        self._hooks = TorchHooks(stack)
        stack.callback(self._close)
        stack.callback(atexit.unregister, atexit.register(stack.close))  # rescue points have no end

    def add(self, check: numbers.GpuCheck, refuse: Callable[[], None]) -> None:
        """`refuse` is called if the check fails, and never returns."""
        self._open[check] = refuse
        for owner, name in _SAVING:
            self._hooks.before(owner, name, self.settle)
        for owner in builtins, io:
            self._hooks.before(owner, "open", self._before_open)
        if hasattr(safetensors := sys.modules.get("safetensors.torch"), "serialize_file"):
            self._hooks.before(safetensors, "serialize_file", self.settle)

    def settle(self, /, *_: object, **__: object) -> None:
        """Return only if all updates so far had finite gradients."""
        if self._open and not numbers.is_capturing():
            for check, refuse in self._open.copy().items():
                if not check.is_finite():
                    refuse()
                self._open.pop(check, None)

    def _before_open(self, file: object = None, mode: object = "r", *_: object, **__: object) -> None:
        if "w" in str(mode) or "x" in str(mode):
            self.settle()

    def _close(self) -> None:
        with suppress(RuntimeError):  # an error of CUDA has ended the training, and nothing can be saved
            self.settle()
