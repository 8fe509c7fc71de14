"""Hook into torch's methods for the time of one training. The drivers and the guards have the hooks themselves.

The hooks are on classes. On the script's objects they would be copied and pickled with them.
"""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack
from types import ModuleType
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from rdzv.compat import patching


class TorchHooks:
    """Its functions are called only in the thread that has made it, outside of compiled code, until `stack` closes."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack, self._thread = stack, (os.getpid(), threading.get_ident())
        self._replaced: set[tuple[object, str]] = set()
        self._functions: list[Callable[..., Any]] = []  # a later patch may keep ours, which must then keep no model
        stack.callback(self._functions.clear)
        stack.callback(setattr, self, "_thread", None)

    def replace(self, owner: Any, name: str, function: Callable[..., Any]) -> None:
        """Let a function stand for a method, which it gets as its first argument. A second call does nothing."""
        if (owner, name) in self._replaced:
            return
        self._replaced.add((owner, name))
        stock, at = getattr(owner, name), len(self._functions)
        self._functions.append(function)

        @functools.wraps(stock)
        def method(*args: Any, **named: Any) -> Any:
            if torch.compiler.is_compiling() or not self._is_here():
                return stock(*args, **named)
            present = self._functions[at : at + 1]  # the training may end in another thread meanwhile
            return present[0](stock, *args, **named) if present else stock(*args, **named)

        if isinstance(owner, ModuleType):
            method.__module__ = owner.__name__  # or it could not be pickled
        self._stack.callback(patching.replace(owner, name, method).undo_if_last)

    def before(self, owner: Any, name: str, function: Callable[..., object]) -> None:
        """Call a function with the arguments of each call of a method."""

        def both(stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
            function(*args, **named)
            return stock(*args, **named)

        self.replace(owner, name, both)

    def around_updates(self, before: Callable[[Any], None], after: Callable[[Any], None]) -> None:
        """Call these with the optimizer of each update, also of one that a gradient scaler skips."""

        def scaled(stock: Callable[..., Any], scaler: Any, optimizer: Any, *args: Any, **named: Any) -> Any:
            before(optimizer)
            result = stock(scaler, optimizer, *args, **named)
            after(optimizer)
            return result

        self.replace(torch.amp.GradScaler, "step", scaled)
        self._stack.callback(register_optimizer_step_pre_hook(self._uncompiled(before)).remove)
        self._stack.callback(register_optimizer_step_post_hook(self._uncompiled(after)).remove)

    def _is_here(self) -> bool:
        return self._thread == (os.getpid(), threading.get_ident())

    def _uncompiled(self, function: Callable[[Any], None]) -> Callable[..., None]:
        def hook(optimizer: Any, *_: object) -> None:
            if self._is_here():
                function(optimizer)

        found: Callable[..., None] = torch.compiler.disable(hook)
        return found


class AllThreadHooks(TorchHooks):
    """Its functions are called in all threads of the script. Ours read only steps that have been checked."""

    def _is_here(self) -> bool:
        owner = self._thread
        is_open = owner is not None and owner[0] == os.getpid()
        return super()._is_here() or (is_open and not threading.current_thread().name.startswith("rdzv-"))
