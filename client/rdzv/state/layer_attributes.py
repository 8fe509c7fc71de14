"""The state that the layers of a model keep in attributes, for `rdzv.rounds()` and `state.save()`: a dropout rate.

An attribute is carried by its `state_dict()`, or if rdzv.state.plain can read it, or if it is a small tensor. It is
carried only once the script has changed it. What it has set before may belong to its process, like the name of its GPU.
"""

from __future__ import annotations

import functools
import numbers
from collections import deque
from collections.abc import Hashable, Iterator, Mapping
from enum import Enum
from itertools import islice
from operator import is_
from typing import Any, Generic, TypeVar, cast

import torch
from torch import Tensor
from torch.nn import Module

from rdzv.compat import torch_private
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.state import plain, policy, tensors, values

Owner = TypeVar("Owner", bound=Hashable)

DEPTH = 3  # of the containers and objects in an attribute that are compared
DECLARED = "state_dict"  # in the place of a type's name, in plain data
_WRAPPERS = ("torch.nn.parallel.", "torch.distributed.", torch_private.OF_COMPILER)
_OF_EVERY_MODULE = frozenset(vars(Module()))
_CONTAINERS = (list, dict, set, deque, tuple)
_ABSENT = object()


class Attributes(Generic[Owner]):
    """Follows the attributes of some objects. A key is the name of an object, and that of its attribute.

    A model has thousands of attributes, and few of them ever change. Each step reads only the *active* ones. For the
    others, a few comparisons of whole lists show that they are still the same.
    """

    def __init__(self) -> None:
        self._owners: dict[Owner, object] = {}
        self._first: dict[tuple[Owner, str], Any] = {}  # as plain data
        self._active: dict[tuple[Owner, str], dict[str, Any]] = {}  # with the attributes of their object
        self._quiet: dict[tuple[Owner, str], _Quiet] = {}
        self._index()

    def follow(self, owners: Mapping[Owner, object]) -> None:
        """Record the attributes of those objects that are new."""
        new = {name: it for name, it in owners.items() if self._owners.get(name) is not it}
        if not new:
            return
        for known in (self._first, self._active, self._quiet):
            for key in [key for key in known if key[0] in new]:
                del known[key]
        self._owners |= new
        for key, place in self._places(new):
            first = self._read(value := place[key[1]])
            self._first[key] = first.clone() if isinstance(first, Tensor) else first
            if (quiet := self._as_quiet(place, key[1], value, first)) is None:
                self._active[key] = place
            else:
                self._quiet[key] = quiet
        self._index()

    def small(self) -> dict[tuple[Owner, str], Any]:
        """Return the small values that have changed, as plain data. Tensors are not copied."""
        found = {}
        for key, value in self._active_items():
            first, now = self._first.get(key, _ABSENT), self._read(value)
            if now is not _ABSENT and (isinstance(now, Tensor) or type(first) is not type(now) or first != now):
                found[key] = now
        return found

    def restore_small(
        self, saved: Mapping[tuple[Owner, str], Any], device: torch.device | None = None
    ) -> set[tuple[Owner, str]]:
        """Set attributes to a result of `small`, and undo all other changes. Return those that could not be set."""
        first = {}
        for key in self.small().keys() - saved.keys():
            if key not in self._first:
                del self._active[key][key[1]]
            elif self._first[key] is not _ABSENT:
                first[key] = self._first[key]
        return self.put(first | dict(saved), device)

    def put(self, saved: Mapping[tuple[Owner, str], Any], device: torch.device | None = None) -> set[tuple[Owner, str]]:
        """Set these attributes. Return those that could not be set. `device`: for tensors that are new."""
        lost = set(saved)
        for (name, attribute), value in saved.items():
            owner = self._owners.get(name)
            # An attribute that has become a parameter or a module is no longer in `vars`, and must not be hidden.
            if owner is not None and (attribute in vars(owner) or not _is_registered(owner, attribute)):
                with suppress(plain.Unfit):
                    vars(owner)[attribute] = fill(vars(owner).get(attribute), value, device)
                    lost.remove((name, attribute))
        return lost

    def items(self) -> Iterator[tuple[tuple[Owner, str], Any]]:
        """Yield all attributes with their values."""
        return ((key, place.get(key[1])) for key, place in self._places(self._owners))

    def _places(self, owners: Mapping[Owner, object]) -> Iterator[tuple[tuple[Owner, str], dict[str, Any]]]:
        for name, owner in owners.items():
            place = vars(owner)
            for attribute in _names_of_layer(owner):
                yield (name, attribute), place

    def _read(self, value: Any) -> Any:
        if isinstance(value, Tensor):
            is_carried = _is_small(value) and not _is_activation(value)
            return value.detach() if is_carried else _ABSENT
        return _as_plain(value)

    def _as_quiet(self, place: dict[str, Any], name: str, value: Any, first: Any) -> _Quiet | None:
        """None: no quick comparison would show its changes."""
        if isinstance(value, Tensor):
            is_stamped = tensors.is_plain(value) and not _is_activation(value)
            return _Quiet(place, name, value, stamp=torch_private.stamp(value)) if is_stamped else None
        if is_constant(value):
            return _Quiet(place, name, value)
        if first is _ABSENT:
            may_be_carried = isinstance(value, (*_CONTAINERS, Module)) or _declares(value)
            return None if may_be_carried else _Quiet(place, name, value)
        if isinstance(value, _CONTAINERS):
            with suppress(Exception):  # it has an object that cannot be copied
                if _are_equal(copy := values.mapped(value, torch.clone), value):
                    return _Quiet(place, name, value, copy=copy)
        return None

    def _index(self) -> None:
        self._namespaces = [vars(it) for it in self._owners.values()]
        self._sizes = list(map(len, self._namespaces))
        quiet = list(self._quiet.values())
        self._slots = [it.place for it in quiet], [it.name for it in quiet], [it.value for it in quiet]
        copied = [it for it in quiet if it.copy is not None]
        self._containers = [it.value for it in copied], [it.copy for it in copied]
        self._tensors = [it.value for it in quiet if it.stamp is not None]
        self._stamps = torch_private.stamps(self._tensors)

    def _active_items(self) -> list[tuple[tuple[Owner, str], Any]]:
        places, names, seen = self._slots
        if not (
            self._sizes == list(map(len, self._namespaces))
            and all(map(is_, map(dict.get, places, names), seen))
            and _are_equal(*self._containers)
            and self._stamps == torch_private.stamps(self._tensors)
        ):
            self._quiet = {key: it for key, it in self._quiet.items() if it.is_unchanged()}
            self._active |= {key: place for key, place in self._places(self._owners) if key not in self._quiet}
            self._index()
        found = ((key, place.get(key[1], _ABSENT)) for key, place in self._active.items())
        return [(key, it) for key, it in found if it is not _ABSENT]


class _Quiet:
    """An attribute that has not changed so far."""

    __slots__ = ("copy", "name", "place", "stamp", "value")

    def __init__(
        self, place: dict[str, Any], name: str, value: Any, *, copy: Any = None, stamp: tuple[int, int] | None = None
    ) -> None:
        self.place, self.name, self.value, self.copy, self.stamp = place, name, value, copy, stamp

    def is_unchanged(self) -> bool:
        if self.place.get(self.name, _ABSENT) is not self.value:
            return False
        if self.stamp is not None:
            return torch_private.stamp(self.value) == self.stamp
        return self.copy is None or _are_equal(self.value, self.copy)


def _are_equal(one: Any, other: Any) -> bool:
    try:
        return bool(one == other)
    except (RuntimeError, ValueError, TypeError):  # a container has got a tensor or an array
        log_swallowed()
        return False


def _names_of_layer(layer: object) -> list[str]:
    """torch's own attributes describe the process. So does a cache, and its length is wrong without its content."""
    kind = type(layer)
    if kind.__bases__[0].__name__ == "FSDPModule":  # `fully_shard` has derived this class from that of the layer
        kind = kind.__bases__[-1]
    origin = kind.__module__
    if origin.startswith(_WRAPPERS):
        return []
    names = (it for it in list(vars(layer)) if it not in _OF_EVERY_MODULE and "cache" not in it)
    return [it for it in names if not (it.startswith("_") and origin.startswith("torch."))]


def _is_registered(owner: object, name: str) -> bool:
    return isinstance(owner, Module) and hasattr(owner, name) and not hasattr(type(owner), name)


@functools.cache
def _is_declaring(kind: type) -> bool:
    """The position of a data set is restored by its framework, and not in the middle of a step."""
    is_own = not any(policy.is_foreign(it.__module__) or it.__module__.startswith("torch.") for it in kind.__mro__)
    is_data = hasattr(kind, "__getitem__") or hasattr(kind, "__iter__")
    return hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict") and is_own and not is_data


def _declares(value: object) -> bool:
    return _is_declaring(cast(Hashable, type(value)))


def is_constant(value: object) -> bool:
    if type(value) is tuple:
        return all(map(is_constant, value))
    return value is None or isinstance(value, numbers.Number | str | bytes)


def _is_small(tensor: Tensor) -> bool:
    return type(tensor) is Tensor and tensors.is_plain(tensor) and tensors.is_small(tensor)


def _is_activation(value: object) -> bool:
    return isinstance(value, Tensor) and value.grad_fn is not None


def _as_plain(value: Any) -> Any:
    if type(value) in tensors.CONSTANT:
        return value
    try:
        if _declares(value):
            return DECLARED, plain.read(value.state_dict())
        return plain.read(value)
    except Exception:  # noqa: BLE001  state_dict() is code of the script, which may not expect a call yet
        log_swallowed()
        return _ABSENT


def fill(present: Any, saved: Any, device: torch.device | None) -> Any:
    if type(saved) is not tuple or not saved or type(saved[0]) is not str or saved[0] != DECLARED:
        return plain.fill(present, saved, device)
    if not _declares(present):
        raise plain.Unfit
    # Containers are copied, because load_state_dict() may clear those of its object before it reads the new ones.
    present.load_state_dict(plain.fill(values.mapped(present.state_dict(), lambda it: it), saved[1], device))
    return present


def outline(value: Any, depth: int = DEPTH) -> Any:
    """Return the part of a value that two processes can compare cheaply. Files of `state.save()` have its digest."""
    if is_constant(value) or isinstance(value, Enum):
        return repr(value)
    if type(value) is Tensor and tensors.is_plain(value):
        return tuple(value.shape), tensors.bytes_of(tensors.on_cpu(value).reshape(-1)[:: 1 + value.numel() // 1024])
    if type(value).__name__ == "ndarray":
        return value.shape, repr(value.reshape(-1)[:: 1 + value.size // 1024].tolist())
    is_container = isinstance(value, (*_CONTAINERS, frozenset))
    if not depth or callable(value) or isinstance(value, Tensor):
        return getattr(value, "__qualname__", type(value).__qualname__)
    items = value if is_container else getattr(value, "__dict__", {})
    if len(items) > plain.ITEMS_MAX:  # such as a data set or a vocabulary
        some = () if isinstance(items, set | frozenset) else islice(reversed(items), tensors.SAMPLE)
        return len(items), [outline(it, depth - 1) for it in some]
    if isinstance(items, dict):
        return {key: outline(it, depth - 1) for key, it in list(items.items()) if is_constant(key)}
    parts = [outline(it, depth - 1) for it in list(items)]
    return sorted(parts, key=repr) if isinstance(items, set | frozenset) else parts
