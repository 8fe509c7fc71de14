"""The state that a script's callbacks, module and trainer keep in attributes, such as a counter or an average.

No checkpoint of a framework has it, but the training depends on it. A rescue carries numbers, strings, flags, tensors
and modules, also those one object further down. It names what else has changed, as far as that can be seen.
"""

from __future__ import annotations

import copy
import functools
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.nn import Module

from rdzv.rescue.tensors import PLAIN, SMALL, ModuleTensors, leaves, snapshot

# What these packages keep in attributes belongs to the process, or is saved by other means.
_FRAMEWORKS = {"torch", "transformers", "accelerate", "lightning", "lightning_fabric", "pytorch_lightning", "rdzv"}
_CONTAINERS = (list, dict, set)
_ABSENT = object()
T = TypeVar("T")


class Attributes:
    """Follows the attributes of `holders` from the beginning of a training."""

    def __init__(self, model: ModuleTensors, holders: Iterable[tuple[str, object]]) -> None:
        self._model = model
        self._holders: dict[str, object] = {}
        for name, holder in holders:
            while name in self._holders:
                name += "'"
            self._holders[name] = holder
        self._of_model = set(map(id, model.parameters.values()))
        self._modules: dict[int, ModuleTensors | None] = {}  # by id; None: it wraps the model, or is a part of it
        self._first = {name: snapshot(it) if _is_small(it) else it for name, it in self._items()}
        self._first_uncarried = self._uncarried()

    def small(self) -> dict[str, Any]:
        """Return the numbers, strings, flags and small tensors that may have changed."""
        found, made = {}, set()
        for name, value in self._items():
            first = self._first.get(name, _ABSENT)
            if isinstance(value, Tensor) and _is_small(value) and id(value) not in self._of_model:
                found[name] = value
            elif _is_small(value):
                if not (type(first) is type(value) and first == value):
                    found[name] = snapshot(value)
            elif value is not first and not isinstance(value, (*_CONTAINERS, Tensor, Module)):
                made.add(name.rpartition(".")[0])
        # A flag beside a new file or connection probably says that this exists, and the next process must make its own.
        return {name: it for name, it in found.items() if type(it) is not bool or name.rpartition(".")[0] not in made}

    def modules(self) -> dict[str, ModuleTensors]:
        """Return the model, by the name "", and the other modules."""
        found = {"": self._model}
        for name, value in self._items():
            if isinstance(value, Module):
                if id(value) not in self._modules:
                    tensors = ModuleTensors(value)
                    is_apart = self._of_model.isdisjoint(map(id, tensors.parameters.values()))
                    self._modules[id(value)] = tensors if is_apart else None
                if (known := self._modules[id(value)]) is not None and known.module is value:
                    found[name] = known
        return found

    def tensors(self) -> dict[str, Any]:
        """Return the large tensors, and the lists and dictionaries of tensors. The tensors are not copied."""
        found = {}
        for name, value in self._items():
            first = None if _is_small(value) else _first_tensor(value)
            if first is not None and id(first) not in self._of_model:
                found[name] = value if isinstance(value, Tensor) else copy.copy(value)
        return found

    def has_large_state(self, holder: object) -> bool:
        prefixes = tuple(f"{name}." for name, it in self._holders.items() if it is holder)
        return any(name.startswith(prefixes) for name in (*self.modules(), *self.tensors()))

    def put(self, saved: Mapping[str, Any]) -> set[str]:
        """Set attributes to results of `small` or `tensors`. Return the names whose objects do not exist yet."""
        places = dict(self._places())
        device = next(iter(self._model.parameters.values())).device
        for name, value in saved.items():
            holder, _, key = name.rpartition(".")
            if holder in places:
                places[holder][key] = _filled(places[holder].get(key), value, device)
        return {name for name in saved if name.rpartition(".")[0] not in places}

    def changed(self) -> dict[str, Any]:
        """Return what has changed and is not carried: lengths of containers, and settings of the model's parts."""
        return {name: it for name, it in self._uncarried().items() if self._first_uncarried.get(name, it) != it}

    def differing(self, changed: Mapping[str, Any]) -> set[str]:
        """Return the names in a result of `changed` that have another value in this process."""
        now = self._uncarried()
        return {name for name, it in changed.items() if now.get(name, it) != it}

    def _uncarried(self) -> dict[str, Any]:
        items = [(name, it) for name, it in self._items() if isinstance(it, _CONTAINERS)]
        found: dict[str, Any] = {name: len(it) for name, it in items if _first_tensor(it) is None}
        for prefix, part in list(self._model.module.named_modules())[1:]:
            settings = [(key, it) for key, it in list(vars(part).items()) if key[0] != "_" and key != "training"]
            found |= {f"model.{prefix}.{key}": it for key, it in settings if type(it) in (bool, int, float, str)}
        return found

    def _places(self) -> Iterator[tuple[str, dict[str, Any]]]:
        for name, holder in self._holders.items():
            yield name, vars(holder)
            stock = _stock_names(type(holder))
            for key, value in list(vars(holder).items()):
                if (
                    key not in stock
                    and _is_helper(type(value))
                    and all(value is not it for it in self._holders.values())
                ):
                    yield f"{name}.{key}", vars(value)

    def _items(self) -> Iterator[tuple[str, Any]]:
        for name, place in self._places():
            stock = _stock_names(type(self._holders.get(name)))
            for key, value in list(place.items()):
                if key not in stock or isinstance(value, Module):
                    yield f"{name}.{key}", value


def _by_class(function: Callable[[type], T]) -> Callable[[type], T]:
    return functools.cache(function)


@_by_class
def _stock_names(kind: type) -> frozenset[str]:
    """Return the names that the framework's base classes of this class use."""
    bases = [it for it in kind.__mro__ if it.__module__.partition(".")[0] in _FRAMEWORKS]
    names = {name for base in bases for name in (*vars(base), *vars(base).get("__annotations__", ()))}
    for member in (it for base in bases for it in vars(base).values()):
        for function in (member, getattr(member, "fset", None), getattr(member, "__wrapped__", None)):
            names.update(getattr(getattr(function, "__code__", None), "co_names", ()))
    return frozenset(names)


@_by_class
def _is_helper(kind: type) -> bool:
    """Return whether the attributes of such an object are followed too: the script's own classes, and those with a
    state. Data sets and connections are left alone."""
    packages = {it.__module__.partition(".")[0] for it in kind.__mro__[:-1]}
    file = getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
    is_own = kind.__module__ == "__main__" or (bool(file) and "-packages/" not in file)
    is_foreign = not packages.isdisjoint({*_FRAMEWORKS, *sys.stdlib_module_names} - {"abc", "typing"})
    is_data = any(hasattr(kind, name) for name in ("__getitem__", "__iter__", "__slots__"))
    return (is_own or hasattr(kind, "load_state_dict")) and not is_foreign and not is_data


def _is_small(value: Any) -> bool:
    if isinstance(value, Tensor):
        return value.numel() <= SMALL and not isinstance(value, torch.nn.Parameter)
    return type(value) in PLAIN or (type(value).__module__ == "numpy" and getattr(value, "ndim", 1) == 0)


def _first_tensor(value: Any) -> Tensor | None:
    """Return the value if it is a tensor, or its first item if all are."""
    if type(value) in (list, tuple) or isinstance(value, dict):
        items = value.values() if isinstance(value, dict) else value
        return next(leaves(value), None) if all(isinstance(it, Tensor) for it in items) else None
    return value if isinstance(value, Tensor) else None


def _filled(present: Any, saved: Any, device: torch.device) -> Any:
    """Return the saved value. Tensors that exist are filled in place, because others may refer to them."""
    if isinstance(saved, Tensor):
        is_there = isinstance(present, Tensor)
        if is_there and (present.shape, present.dtype) == (saved.shape, saved.dtype) and not present.is_inference():
            with torch.no_grad():
                return present.copy_(saved) if present.is_leaf else saved.to(present.device, copy=True)
        return saved.detach().to(present.device if is_there else device, copy=True)
    if isinstance(saved, dict):
        old = present if isinstance(present, dict) else {}
        filled = copy.copy(saved)
        filled.update({key: _filled(old.get(key), it, device) for key, it in saved.items()})
        return filled
    if isinstance(saved, list | tuple):
        fits = isinstance(present, list | tuple) and len(present) == len(saved)
        return type(saved)(_filled(present[at] if fits else None, it, device) for at, it in enumerate(saved))
    return saved
