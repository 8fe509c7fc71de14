"""State beside an object: in its class, in the variables of its module, or in the attributes of a function or a weight.

Only the script's own code is looked at. Each assignment there is noticed. A walk goes on into tensors and containers;
see uses.py for other objects.
"""

from __future__ import annotations

import functools
import re
import sys
import types
from collections.abc import Iterator, MutableMapping
from itertools import islice
from typing import Any

from torch import Tensor
from torch.nn import Parameter

from rdzv.compat import frames, heap, library_private
from rdzv.rescue.observer import reach
from rdzv.state import policy

_OF_PYTHON = re.compile(r"__|\w*_\d+_c\d+$")  # or of torch.compile, which keeps objects in the modules that it compiles


class _ClassAttributes(MutableMapping[str, Any]):
    def __init__(self, kind: type) -> None:
        self.kind, self._found = kind, vars(kind)

    def __getitem__(self, name: str) -> Any:
        return self._found[name]

    def __setitem__(self, name: str, value: Any) -> None:
        type.__setattr__(self.kind, name, value)

    def __delitem__(self, name: str) -> None:
        type.__delattr__(self.kind, name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._found)

    def __len__(self) -> int:
        return len(self._found)

    def values(self) -> Any:
        return self._found.values()


def beside(value: Any, name: str) -> list[tuple[str, Any]]:
    """Return the further places that the code of this value can change, with their names."""
    kind: Any = type(value)
    if kind is types.ModuleType:
        return _of_module(value.__name__)
    if kind is types.FunctionType:
        own = [(f"{name}.attributes", vars(value)), (f"{name}.defaults", value.__defaults__)]
        return (module := _of_module(value.__globals__.get("__name__"))) and module + own
    found = _of_class(value if issubclass(kind, type) else kind)
    has_both = found and issubclass(kind, reach.CONTAINERS) and heap.has_dict(kind)
    return [*found, (f"{name}.attributes", vars(value))] if has_both else found


def of_weight(value: object) -> reach.Members | None:
    """Return the attributes of a parameter, such as its average. Frameworks keep gradients and shards there."""

    def counts(name: str, it: object) -> bool:
        return type(it) is Tensor and policy.is_state_of_weight(name)

    return reach.Members(vars(value), counts) if type(value) is Parameter else None


def of_main() -> list[object]:
    """Return the place of the script's global variables."""
    return [it for _, it in _of_module("__main__")]


def owner_of(value: object) -> type | str:
    """Return the class, or the name of the module, whose code uses the members of a value or a result of `beside`."""
    if type(value) is not reach.Members:
        return type(value)
    return value.place.kind if is_of_class(value) else str(value.place.get("__name__"))


def is_of_class(members: reach.Members) -> bool:
    return type(members.place) is _ClassAttributes


def is_entered(value: object) -> bool:
    """Return whether a walk goes into this value of a variable, even if no code that it has found reads it."""
    kind = type(value)
    is_data = kind.__name__ == "ndarray" or issubclass(kind, (Tensor, *reach.CONTAINERS))
    return is_data or reach.is_generator(value)


def is_own(module: str | None) -> bool:
    """Return whether this module is a part of the script."""
    return bool(_of_module(module))


@functools.cache
def _of_module(name: str | None) -> list[tuple[str, Any]]:
    module = sys.modules.get(name or "")
    is_found = hasattr(module, "__file__") and not policy.is_library(name)
    return [(str(name), reach.Members(vars(module), functools.partial(_is_state_of, str(name))))] if is_found else []


@functools.cache
def _of_class(kind: type) -> list[tuple[str, Any]]:
    if not (module := _of_module(getattr(kind, "__module__", None))) or library_private.is_enum(kind):
        return []
    if kind.__module__ == "__mp_main__":  # a spawned process has only a copy of the script's variables in that module
        places = (it.__globals__ for it in vars(kind).values() if type(it) is types.FunctionType)
        module = [("__main__", reach.Members(it, _is_variable)) for it in islice(places, 1)]
    bases = [it for base in kind.__bases__ for it in _of_class(base)]
    attributes = reach.Members(_ClassAttributes(kind), functools.partial(_is_state_of, kind.__module__))
    return [*module, (kind.__qualname__, attributes), *bases]


def is_cache(module: str, name: str) -> bool:
    """Return whether this variable of a module or its classes is the cache of a library, which each process fills."""
    return "cache" in name.lower() and _is_only_used(module)


@functools.cache
def _is_only_used(module: str) -> bool:
    """The training's own code may be installed too, and its cache of features may be a state."""
    package = module.partition(".")[0]
    for frame in frames.stack():
        running = frames.globals_of(frame).get("__package__") or frames.module_of(frame, "")
        if running.partition(".")[0] == package:
            return False
    return policy.is_installed(module)


def _is_state_of(module: str, name: str, value: object) -> bool:
    return _is_variable(name, value) and not is_cache(module, name)


def _is_variable(name: str, _: object) -> bool:
    return not _OF_PYTHON.match(name)
