"""Hook into torch's methods for the time of one training. The drivers and the guards have the hooks themselves.

The hooks are on classes. On the script's objects they would be copied and pickled with them.
"""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import ModuleType
from typing import Any, NamedTuple

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from rdzv.compat import patching

NO_HOOK: Callable[..., None] = ().__init__  # type: ignore[misc]  # a function in C that takes any arguments


class UpdateHooks(NamedTuple):
    before: RemovableHandle
    after: RemovableHandle


@contextmanager
def exchanged(handle: RemovableHandle, hook: Callable[..., object] = NO_HOOK) -> Iterator[None]:
    """Put another hook, or none, in the place of an optimizer's hook.

    Removing it would change the order of the hooks, and would fail while torch calls them.
    """
    hooks = handle.hooks_dict_ref() or {}
    usual = hooks.get(handle.id)
    if usual is not None:
        hooks[handle.id] = hook
    try:
        yield
    finally:
        if handle.id in hooks:
            hooks[handle.id] = usual


class TorchHooks:
    """Its functions are called only in the thread that has made it, outside of compiled code, until `stack` closes."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self._thread = (os.getpid(), threading.get_ident())
        self.is_idle = False  # its patches stay, or torch.compile would compile again, but they call no function
        self._replaced: set[tuple[object, str]] = set()
        self._functions: list[Callable[..., Any]] = []  # a later patch may keep ours, which must then keep no model
        stack.callback(self._functions.clear)
        stack.callback(setattr, self, "_thread", None)

    def replace(self, owner: Any, name: str, function: Callable[..., Any]) -> None:
        """Let a function stand for a method, which it gets as its first argument. A second call does nothing."""
        self._patch(owner, name, function, is_before=False)

    def before(self, owner: Any, name: str, function: Callable[..., object]) -> None:
        """Call a function with the arguments of each call of a method."""
        self._patch(owner, name, function, is_before=True)

    def around_updates(self, before: Callable[[Any], None], after: Callable[[Any], None]) -> UpdateHooks:
        """Call these with the optimizer of each update, also of one that a gradient scaler skips."""

        def scaled(stock: Callable[..., Any], scaler: Any, optimizer: Any, *args: Any, **named: Any) -> Any:
            before(optimizer)
            result = stock(scaler, optimizer, *args, **named)
            after(optimizer)
            return result

        self.replace(torch.amp.GradScaler, "step", scaled)
        return UpdateHooks(
            before=self.stack.enter_context(register_optimizer_step_pre_hook(self._uncompiled(before))),
            after=self.stack.enter_context(register_optimizer_step_post_hook(self._uncompiled(after))),
        )

    def _patch(self, owner: Any, name: str, function: Callable[..., Any], *, is_before: bool) -> None:
        if (owner, name) in self._replaced:
            return
        self._replaced.add((owner, name))
        stock = getattr(owner, name)
        at = len(self._functions)
        self._functions.append(function)

        @functools.wraps(stock)
        def method(*args: Any, **named: Any) -> Any:
            if torch.compiler.is_compiling() or self.is_idle:
                return stock(*args, **named)
            is_followed = self._thread == (os.getpid(), threading.get_ident()) or self._follows_other_thread()
            present = self._functions[at : at + 1] if is_followed else []  # another thread may end the training
            if present and not is_before:
                return present[0](stock, *args, **named)
            if present:
                present.pop()(*args, **named)
            return stock(*args, **named)

        if isinstance(owner, ModuleType):
            method.__module__ = owner.__name__  # or it could not be pickled
        self.stack.callback(patching.replace(owner, name, method).undo_if_last)

    def _follows_other_thread(self) -> bool:
        return False

    def _uncompiled(self, function: Callable[[Any], None]) -> Callable[..., None]:
        def hook(optimizer: Any, *_: object) -> None:
            if self._thread == (os.getpid(), threading.get_ident()):
                function(optimizer)

        found: Callable[..., None] = torch.compiler.disable(hook)
        return found


class AllThreadHooks(TorchHooks):
    """Its functions are called in all threads of the script. Ours read only steps that have been checked."""

    def _follows_other_thread(self) -> bool:
        owner = self._thread
        is_open = owner is not None and owner[0] == os.getpid()
        return is_open and not threading.current_thread().name.startswith("rdzv-")
