"""Notice updates, evaluations and loaders in the code of a script.

The hooks are on torch's classes. On the script's objects they would be copied and pickled with them.
"""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Protocol

import torch
from torch.nn import Module
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.data import DataLoader

from rdzv.state import torch_private, updates


class Updates(Protocol):
    def owns(self, optimizer: Any) -> bool: ...

    def before_update(self, scaler: Any, optimizer: Any) -> None:
        """`scaler`: the GradScaler that makes or skips this update, or None."""

    def after_update(self, scaler: Any, optimizer: Any) -> None: ...

    def before_scale(self, scaler: Any) -> None:
        """The script is about to read the scale of this GradScaler."""

    def after_closure(self) -> None:
        """The optimizer has run forward passes inside its update."""

    def before_backward(self) -> None: ...

    def before_read(self) -> None:
        """The script is about to evaluate or to save."""

    def before_copy(self, module: Module) -> None:
        """The script is about to call `state_dict()` of this module, or to pickle it."""


class Loaders(Protocol):
    def before_mode(self, module: Module, *, trains: bool) -> None: ...

    def iterate(self, loader: Any, begin: Callable[[], Any]) -> Any:
        """Return the iterator of a DataLoader. `begin` makes one."""

    def note_indexes(self, indexes: Any) -> None:
        """A DataLoader has asked its sampler for these."""


@functools.cache
def _stand_ins(kind: Any, name: str) -> list[Callable[..., Any]]:
    """Return a list whose last function stands for a method, and gets the original one as its first argument."""
    stock, found = getattr(kind, name), list[Callable[..., Any]]()

    @functools.wraps(stock)
    def method(*args: Any, **named: Any) -> Any:
        return found[-1](stock, *args, **named) if found else stock(*args, **named)

    setattr(kind, name, method)
    return found


class Signs:
    """Calls `steps` and `loop` from the thread that has made this object, until `stack` is closed."""

    def __init__(self, steps: Updates, loop: Loaders, stack: ExitStack, *, has_several_optimizers: bool) -> None:
        self._steps, self._loop, self._thread = steps, loop, (os.getpid(), threading.get_ident())
        self._is_inside = False  # of a method that calls itself for each layer
        self.depth = 0  # of updates: a scaler, a wrapper or a subclass calls another one
        stand_ins: tuple[tuple[Any, str, Callable[..., Any]], ...] = (
            (Module, "train", self._train),
            (Module, "state_dict", self._state_dict),
            (Module, "__getstate__", self._pickled),
            (DataLoader, "__iter__", self._iterate),
            *([(torch.autograd, "backward", self._backward)] if has_several_optimizers else []),
            (torch.amp.GradScaler, "step", self._scaled_step),
            (torch.amp.GradScaler, "get_scale", self._get_scale),
        )
        for kind, name, method in stand_ins:
            _stand_ins(kind, name).append(method)
            stack.callback(_stand_ins(kind, name).remove, method)
        stack.callback(register_optimizer_step_pre_hook(_uncompiled(self._before_step)).remove)
        stack.callback(register_optimizer_step_post_hook(_uncompiled(self._after_step)).remove)
        stack.callback(torch_private.before_each_fetch(self._fetch))

    def _is_here(self) -> bool:
        return self._thread == (os.getpid(), threading.get_ident())

    def _before_step(self, optimizer: Any, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        if not self._is_here() or not self._steps.owns(optimizer):
            return None
        self.depth += 1
        begin = functools.partial(self._steps.before_update, None, optimizer)
        return updates.before_step(begin, optimizer, args, options) if self.depth == 1 else None

    def _after_step(self, optimizer: Any, args: tuple[Any, ...], options: dict[str, Any]) -> None:
        if self.depth and self._is_here() and self._steps.owns(optimizer):
            if self.depth == 1:
                updates.after_step(args, options)
                if updates.has_computed_again(args, options):
                    self._steps.after_closure()
                self._steps.after_update(None, optimizer)
            self.depth -= 1

    def _scaled_step(self, stock: Callable[..., Any], scaler: Any, optimizer: Any, *args: Any, **named: Any) -> Any:
        if self.depth or not scaler.is_enabled() or not self._is_here() or not self._steps.owns(optimizer):
            return stock(scaler, optimizer, *args, **named)
        self.depth += 1
        self._steps.before_update(scaler, optimizer)
        result = stock(scaler, optimizer, *args, **named)
        self._steps.after_update(scaler, optimizer)
        self.depth -= 1
        return result

    def _get_scale(self, stock: Callable[..., Any], scaler: Any) -> Any:
        if not self.depth and self._is_here():
            self._steps.before_scale(scaler)
        return stock(scaler)

    def _backward(self, stock: Callable[..., Any], *args: Any, **named: Any) -> Any:
        if not self.depth and self._is_here():
            self._steps.before_backward()
        return stock(*args, **named)

    def _train(self, stock: Callable[..., Any], module: Module, mode: bool = True) -> Any:
        def notify() -> None:
            if not mode:
                self._steps.before_read()
            self._loop.before_mode(module, trains=mode)

        return self._outermost(notify, lambda: stock(module, mode))

    def _state_dict(self, stock: Callable[..., Any], module: Module, *args: Any, **named: Any) -> Any:
        def notify() -> None:
            self._steps.before_read()
            self._steps.before_copy(module)

        return self._outermost(notify, lambda: stock(module, *args, **named))

    def _pickled(self, stock: Callable[..., Any], module: Module) -> Any:
        return self._outermost(lambda: self._steps.before_copy(module), lambda: stock(module))

    def _outermost(self, notify: Callable[[], None], call: Callable[[], Any]) -> Any:
        if self._is_inside or self.depth or not self._is_here():
            return call()
        self._is_inside = True
        try:
            notify()
            return call()
        finally:
            self._is_inside = False

    def _iterate(self, stock: Callable[..., Any], loader: Any) -> Any:
        return self._loop.iterate(loader, lambda: stock(loader)) if self._is_here() else stock(loader)

    def _fetch(self, _: object, indexes: Any) -> None:
        if self._is_here():
            self._loop.note_indexes(indexes)


def _uncompiled(method: Callable[..., Any]) -> Callable[..., Any]:
    def hook(*args: Any) -> Any:
        return method(*args)

    vars(hook)["_torchdynamo_disable"] = True
    return hook
