"""Find the moment at which an optimizer begins to change parameters, also if it computes the gradients itself."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

import torch

from rdzv.compat import torch_private
from rdzv.state import modules

Arguments: TypeAlias = tuple[tuple[Any, ...], dict[str, Any]]


def before_step(
    begin: Callable[[], None], optimizer: torch.optim.Optimizer, args: tuple[Any, ...], options: dict[str, Any]
) -> Arguments | None:
    """A hook before `optimizer.step()`. It calls `begin` now, or returns arguments that do so after the gradients."""
    if callable(closure := options.get("closure")):
        return args, {**options, "closure": _Closure(closure, optimizer, begin)}
    if len(args) > 1 and callable(args[1]):
        return (args[0], _Closure(args[1], optimizer, begin), *args[2:]), options
    begin()
    return None


def after_step(args: tuple[Any, ...], options: dict[str, Any]) -> None:
    """Call the `begin` of `before_step` if the optimizer has not called its closure."""
    for closure in (*args, *options.values()):
        if isinstance(closure, _Closure):
            closure.begin()


class _Closure:
    """The function with which some scripts compute the gradients inside `optimizer.step()`. Parameters change after its
    first call."""

    def __init__(self, compute: Callable[[], Any], optimizer: torch.optim.Optimizer, begin: Callable[[], None]) -> None:
        self._compute = compute
        self._parameters = modules.optimized([optimizer])
        self._versions = self._present_versions()
        self._begin = begin
        self._has_begun = False

    def __call__(self) -> Any:
        if self._present_versions() != self._versions:  # SAM has changed them already
            self.begin()
        loss = self._compute()
        self.begin()
        return loss

    def begin(self) -> None:
        if not self._has_begun:
            self._has_begun = True
            self._begin()

    def _present_versions(self) -> list[int]:
        return torch_private.versions(self._parameters)
