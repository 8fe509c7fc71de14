"""Notice that data is computed from trained weights. A rescue has those of one moment only."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from torch import Tensor
from torch.overrides import TorchFunctionMode


class WeightReads(TorchFunctionMode):  # type: ignore[misc]  # it has no types here
    """Notices that a call uses the elements of a trained weight, and not only its shape or its device."""

    def __init__(self, weights: Iterable[Tensor]) -> None:
        super().__init__()
        self._weights, self.has_any = {id(it) for it in weights if it.requires_grad}, False

    def watch(self, call: Callable[[], object]) -> object:
        with self:
            return call()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if (name := getattr(func, "__name__", "")).startswith("new_") or name.endswith("_like"):
            args = args[1:]
        elif name == "to" or name.endswith("_as"):
            args = args[:1]
        if isinstance(result, Tensor | float | list) or type(result) is tuple:
            given = (*args, *(kwargs or {}).values())
            given = (*given, *(part for it in given if type(it) in (list, tuple) for part in it[:1]))
            self.has_any |= any(id(it) in self._weights and it is not result for it in given)
        return result
