"""The state that a script's callbacks, module and trainer keep in attributes, such as a counter or an average.

No checkpoint of a framework has it, but the training depends on it. A rescue carries tensors, modules and what
rdzv.rescue.values reads, also one object further down. It names what else has changed, as far as that can be seen.
"""

from __future__ import annotations

import copy
import functools
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.nn import Module

from rdzv.rescue import values
from rdzv.rescue.tensors import ModuleTensors, fingerprint, is_small, leaves, spread

# What these packages keep in attributes belongs to the process, or is saved by other means.
_FRAMEWORKS = {"torch", "transformers", "accelerate", "lightning", "lightning_fabric", "pytorch_lightning", "rdzv"}
_CONTAINERS = (list, dict, set, deque)
MARKED = 16  # tensors of a container that is not carried, such as the completions that GRPO uses again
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
        self._left_out = {  # a framework's own attributes, apart from modules such as an average
            name: _stock_names(type(holder)) - {key for key, it in vars(holder).items() if isinstance(it, Module)}
            for name, holder in self._holders.items()
        }
        self._of_model = set(map(id, model.parameters.values()))
        self._modules: dict[int, ModuleTensors | None] = {}  # by id; None: it wraps the model, or is a part of it
        self._objects = dict(self._items())
        self._first = {name: _read(it) for name, it in self._objects.items()}
        self._first_uncarried = self._uncarried()

    def small(self) -> dict[str, Any]:
        """Return the small tensors, and the small values that have changed."""
        found, made = {}, set()
        for name, value in self._items():
            if isinstance(value, Tensor):
                if _is_small(value):
                    found[name] = value
            elif (now := _read(value)) is not _ABSENT:
                if not (type(first := self._first.get(name, _ABSENT)) is type(now) and first == now):
                    found[name] = now
            elif value is not self._objects.get(name) and not isinstance(value, (*_CONTAINERS, Module)):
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

    def fingerprints(self) -> dict[str, list[int]]:
        """Return marks of the large state, which the writer alone saves."""
        found = {name: it.probed() for name, it in self.modules().items() if name}
        found |= {name: spread(list(leaves(it))) for name, it in self.tensors().items()}
        return {name: list(map(fingerprint, it)) for name, it in found.items()}

    def has_large_state(self, holder: object) -> bool:
        prefixes = tuple(f"{name}." for name, it in self._holders.items() if it is holder)
        return any(name.startswith(prefixes) for name in (*self.modules(), *self.tensors()))

    def put_small(self, saved: Mapping[str, Any]) -> set[str]:
        """Set attributes to a result of `small`, and the others to their first values, which the blank step may have
        changed. Return the names of those that could not be set."""
        first = {name: it for name in self.small() if (it := self._first.get(name, _ABSENT)) is not _ABSENT}
        return self._put(first | dict(saved), lambda it: isinstance(it, Tensor))

    def put_tensors(self, saved: Mapping[str, Any]) -> set[str]:
        """The same for a result of `tensors`."""
        return self._put(saved, lambda _: True)

    def _put(self, saved: Mapping[str, Any], has_tensors: Callable[[Any], bool]) -> set[str]:
        places, lost = {name: place for name, place, _ in self._places()}, set(saved)
        device = next(iter(self._model.parameters.values())).device
        for name, value in saved.items():
            holder, _, key = name.rpartition(".")
            if (place := places.get(holder)) is not None:
                with suppress(values.Unfit):
                    present = place.get(key)
                    place[key] = _filled(present, value, device) if has_tensors(value) else values.fill(present, value)
                    lost.remove(name)
        return lost

    def changed(self) -> dict[str, Any]:
        """Return what has changed and is not carried: marks of containers, attributes of the model's layers, and
        buffers that no checkpoint has."""
        carried = {name for name, it in self._items() if _read(it) is not _ABSENT}
        now = {name: it for name, it in self._uncarried().items() if name not in carried}
        return {
            name: it
            for name, it in now.items()
            if self._first_uncarried.get(name, None if name in self._first else it) != it
        }

    def differing(self, changed: Mapping[str, Any]) -> set[str]:
        """Return the names in a result of `changed` that have another value in this process."""
        now = self._uncarried()
        return {name for name, it in changed.items() if now.get(name, it) != it}

    def _uncarried(self) -> dict[str, Any]:
        items = [(name, it) for name, it in self._items() if isinstance(it, _CONTAINERS)]
        found: dict[str, Any] = {name: _marks(it) for name, it in items if _first_tensor(it) is None}
        for prefix, part in list(self._model.module.named_modules())[1:]:
            found |= {f"model.{prefix}.{key}": it for key, it in _of_layer(part)}
        return found | {f"model.{name}": fingerprint(it) for name, it in self._model.transient_buffers().items()}

    def _places(self) -> Iterator[tuple[str, dict[str, Any], list[str]]]:
        """Yield the name of each followed object, its attributes, and the keys of those that are followed."""
        for name, holder in self._holders.items():
            place, left_out = vars(holder), self._left_out[name]
            yield name, place, (keys := sorted(place.keys() - left_out))
            for key in keys:
                if _is_helper(type(value := place.get(key))) and all(value is not it for it in self._holders.values()):
                    yield f"{name}.{key}", vars(value), list(vars(value))

    def _items(self) -> list[tuple[str, Any]]:
        return [(f"{name}.{key}", place.get(key)) for name, place, keys in self._places() for key in keys]


def _marks(container: Any) -> list[int]:
    return [len(container), *map(fingerprint, islice(leaves(container), MARKED))]


def _of_layer(layer: Module) -> Iterator[tuple[str, Any]]:
    """Yield the settings of a layer, and marks of the tensors and lists that it has outside of its buffers."""
    sums = getattr(layer, "_defaults", ())  # of a torchmetrics.Metric, which rdzv.rescue.lightning carries
    for key, it in list(vars(layer).items()):
        if key[0] == "_" or key == "training":
            continue
        if type(it) in (bool, int, float, str):
            yield key, it
        elif type(it) is list:
            yield key, len(it)
        elif isinstance(it, Tensor) and key not in sums and it.grad_fn is None:
            yield key, fingerprint(it)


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
    return isinstance(value, Tensor) and is_small(value) and not isinstance(value, torch.nn.Parameter)


def _read(value: Any) -> Any:
    try:
        return values.read(value)
    except values.Unfit:
        return _ABSENT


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
        fits = is_there and (present.shape, present.dtype, present.layout) == (saved.shape, saved.dtype, torch.strided)
        if fits and saved.layout == torch.strided and not present.is_inference():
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
