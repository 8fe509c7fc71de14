"""Which members of an object belong to the training, and which to its process.

All members belong to the training, except those that a framework, a logger or Python itself assigns. An adapter saves
what matters of these. Modules, optimizers and their helpers are followed wherever they are.
"""

from __future__ import annotations

import functools
import inspect
import io
import re
import socket
import sys
import threading
import types
import weakref
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, MutableMapping
from enum import Enum
from itertools import chain, filterfalse, islice
from operator import attrgetter, is_
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from rdzv.compat import bytecode, dict_versions, frames, fsdp, native, torch_private
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.state import generators, policy, shards
from rdzv.state.policy import (
    ADDED,
    FOREIGN,
    OF_LOADER,
    OF_MODULE,
    STAMPED_MIN,
    STATE_OF,
    is_foreign,
    is_inert,
    is_library,
)

CONTAINERS = (dict, list, tuple, deque, set)
_FOLLOWED = (Module, Optimizer, torch.optim.lr_scheduler.LRScheduler, torch.amp.GradScaler)
_HOOKS = frozenset(vars(Module())) - OF_MODULE
_HANDLES = (threading.Thread, socket.socket, type(threading.Lock()), type(threading.RLock()))
_COMPILED_METHODS = (types.MethodDescriptorType, types.WrapperDescriptorType, types.BuiltinFunctionType)


class Positioned(ABC):
    """Stands for an iterator, and knows its position."""

    source: object = None  # `iter()` of this has made the iterator. None: it cannot be made again

    @abstractmethod
    def state_dict(self) -> dict[str, Any]: ...

    @abstractmethod
    def load_state_dict(self, saved: dict[str, Any]) -> None: ...


class Members(NamedTuple):
    """The container that has the members of an object. `counts` is None if the object is that container."""

    place: Any
    counts: Callable[[str, object], bool] | None  # whether an attribute belongs to the training


class IdentityCheck:
    """The members that some containers have at one moment.

    A model and its optimizer have thousands of dictionaries. Their members are compared only if their stamp is new.
    """

    def __init__(self, places: Iterable[Any]) -> None:
        others = list(places)
        stamped = list(filter(dict_versions.has_version, others)) if len(others) >= STAMPED_MIN else []
        self._versions = dict_versions.DictVersions(stamped) if stamped else None
        self.work = 0  # of a comparison of all members, in comparisons of two references
        if self._versions is not None:
            self._stamp = self._versions.read()
            self._stamped = _Identities(stamped)
            self.work = self._stamped.work
            others = list(filterfalse(dict_versions.has_version, others))
        self._others = _Identities(others)
        self.work += self._others.work

    def is_unchanged(self) -> bool:
        if self._versions is not None and (stamp := self._versions.read()) != self._stamp:
            if not self._stamped.is_unchanged():
                return False
            self._stamp = stamp
        return self._others.is_unchanged()


class _Identities:
    """Compares each member of some containers with the one that it had at first."""

    def __init__(self, places: Iterable[Any]) -> None:
        self._places = list(places)
        self._views = [it.values() if isinstance(it, dict | Mapping) else it for it in self._places if it]
        # A new key may have the same value as one that is gone.
        self._views += [it for it in self._places if isinstance(it, dict) and it and not _is_of_layer(it)]
        self._sizes, self._members = list(map(len, self._places)), list(chain.from_iterable(self._views))

    @property
    def work(self) -> int:
        """Of `is_unchanged`, in comparisons of two references."""
        return len(self._members) + len(self._places) + 2 * len(self._views)

    def is_unchanged(self) -> bool:
        has_sizes = self._sizes == list(map(len, self._places))
        return has_sizes and all(map(is_, chain.from_iterable(self._views), self._members))


def _is_of_layer(place: dict[Any, Any]) -> bool:
    return torch_private.CHILDREN in place or issubclass(type(next(iter(place.values()))), Module | torch.nn.Parameter)


class _Fields(MutableMapping[str, Any]):
    """Attributes that are in no dictionary, such as slots."""

    def __init__(self, owner: object, names: tuple[str, ...]) -> None:
        self._owner, self._names, self._has_dict = owner, names, hasattr(owner, "__dict__")
        self._read = attrgetter(*names, names[0])  # of one name it would return no tuple

    def __getitem__(self, name: str) -> Any:
        try:
            return getattr(self._owner, name)
        except (AttributeError, ValueError):  # an empty cell raises the second one
            raise KeyError(name) from None

    def __setitem__(self, name: str, value: Any) -> None:
        object.__setattr__(self._owner, name, value)

    def __delitem__(self, name: str) -> None:
        object.__delattr__(self._owner, name)

    def __iter__(self) -> Iterator[str]:
        return iter(self.present())

    def __len__(self) -> int:
        return len(self.present())

    def values(self) -> Any:
        return _FieldValues(self)

    def present(self) -> dict[str, Any]:
        try:
            found = dict(zip(self._names, self._read(self._owner), strict=False))
        except (AttributeError, ValueError):
            log_swallowed()
            found = {it: self[it] for it in self._names if it in self}
        return found | vars(self._owner) if self._has_dict else found


class _FieldValues:
    """An `IdentityCheck` reads these in each step, and the view of a Mapping is ten times as slow."""

    def __init__(self, fields: _Fields) -> None:
        self._fields = fields

    def __iter__(self) -> Iterator[Any]:
        return iter(self._fields.present().values())


def members_of(value: Any) -> Members | None:
    """Return the members of a value that is no tensor. None: it is opaque."""
    kind: Any = type(value)
    if kind is Members:
        return Members(*value)
    if issubclass(kind, (type, types.ModuleType, Enum, Positioned, io.IOBase)) or is_iterator(value) or is_proxy(value):
        return None
    if issubclass(kind, CONTAINERS):  # a library's own kind may compute its members, and import modules for that
        is_lazy = any(type(getattr(kind, it, None)) is types.FunctionType for it in ("items", "values", "__iter__"))
        return None if is_lazy and is_library(kind.__module__) else Members(value, None)
    if kind is types.FunctionType:
        is_open = value.__closure__ and not is_library(value.__globals__.get("__name__"))
        inner = value.__closure__ if is_open else (vars(value).get("__wrapped__"),)
        return Members(inner, None) if inner[0] is not None else None
    if kind is types.MethodType:
        return Members((value.__self__,), None)
    if kind is functools.partial:
        return Members((value.func, value.args, value.keywords), None)
    slots, counts = _rule_of(kind)
    if slots:
        return Members(_Fields(value, slots), counts)
    with suppress(AttributeError):
        place = object.__getattribute__(value, "__dict__")
        has_handle = any(issubclass(type(it), _HANDLES) for it in list(place.values()))
        is_service = has_handle and not issubclass(kind, _FOLLOWED) and is_library(kind.__module__)
        if type(place) is dict and not is_service:
            return Members(place, counts)
    return None


class Added:
    """The `Members.counts` of `added_to`."""

    def __init__(self, stock: frozenset[str], hidden: str) -> None:
        self._stock = stock
        self._hidden = hidden

    def __call__(self, name: str, _: object) -> bool:
        return name not in self._stock and not name.startswith(self._hidden)


def added_to(owner: object, stock: Iterable[str] = (), *, with_private: bool = True) -> Members:
    """Return the attributes that a script puts on an object of a framework, as a root.

    `stock`: those that the framework assigns outside of the object's class.
    """
    bases = [base for base in type(owner).__mro__ if is_foreign(base.__module__)]
    names = frozenset(stock).union(*map(_assigned_by, bases))
    return Members(vars(owner), Added(names, "__" if with_private else "_"))


def is_proxy(value: object) -> bool:
    """Return whether this is a `weakref.proxy`. Its type has all special methods, whatever it refers to."""
    return issubclass(type(value), weakref.ProxyTypes)


def behind_proxy(proxy: Any) -> object:
    """Return the object of a `weakref.proxy`. None: it has been freed, or is a class."""
    with suppress(ReferenceError, AttributeError):
        return proxy.__sizeof__.__self__
    return None


def is_iterator(value: object) -> bool:
    """Return whether this has a position that its attributes do not show."""
    kind = type(value)
    if not hasattr(kind, "__next__") or issubclass(kind, Positioned | io.IOBase) or is_proxy(value):
        return False
    if isinstance(value, types.GeneratorType):  # not one that has ended, or that runs the loop itself
        frame = frames.of_generator(value)
        is_ours = frame is None or frames.module_of(frame, "").startswith("rdzv.rescue.worker.drivers.loop")
        return not (is_ours or inspect.getgeneratorstate(value) == inspect.GEN_RUNNING)
    if issubclass(kind, threading.Thread):  # its next items are in a queue
        return True
    return kind.__module__.partition(".")[0] in ("builtins", "torchdata", *FOREIGN)


def is_generator(value: object) -> bool:
    """Return whether this is a generator of random numbers that has a state."""
    with suppress(Exception):  # `isinstance` runs the code of a proxy
        return generators.generator_functions(value) is not None and type(value).__name__ != "SystemRandom"
    return False


def is_native_data(value: object) -> bool:
    """Return whether this is a result in the memory of an extension, such as a tree of neighbours, and no file."""
    return has_compiled_state(cast(Hashable, type(value))) and not hasattr(type(value), "close")


def is_input_file(value: Any) -> bool:
    return issubclass(type(value), io.IOBase) and not value.closed and value.seekable() and not value.writable()


def is_view_of_weight(tensor: Tensor) -> bool:
    """Return whether torch knows this as a view of a weight."""
    return (base := torch_private.base_of(tensor)) is not None and (
        (base.is_leaf and base.requires_grad) or fsdp.is_flat(base)
    )


def is_of_forward_pass(tensor: Tensor) -> bool:
    """Return whether this is a view of a weight that autograd or FSDP1 has made, so that no copy can stand for it."""
    return is_view_of_weight(tensor) and (has_graph(tensor) or fsdp.is_flat(torch_private.base_of(tensor)))


def has_graph(tensor: Tensor) -> bool:
    """Return whether a backward pass would go on from this tensor to others."""
    try:
        return tensor.grad_fn is not None
    except RuntimeError:  # it is a view that was made without gradients, and its base has changed since
        log_swallowed()
        return False


def as_tensor(value: Any, *, as_bytes: bool = False) -> Tensor | None:
    """Return a tensor that has the memory of a tensor or an array. None: this is something else, or cannot change.
    `as_bytes`: also for an array of records or texts, and for a shared value of multiprocessing."""
    if issubclass(type(value), Tensor):
        return value if shards.is_distributed(value) else shards.local_of(value)
    if type(value).__name__ == "ndarray" and value.flags.writeable:
        with suppress(TypeError, ValueError):  # torch lacks its type or its strides
            return torch.from_numpy(value)
        with suppress(TypeError, ValueError):
            return torch.from_numpy(value.view("u1")) if as_bytes else None
    return torch.frombuffer(value, dtype=torch.uint8) if as_bytes and native.is_shared_value(value) else None


def leads_to_extension(value: object) -> bool:
    """Return whether one of the nearest parts of a value has a compiled state."""
    found, seen = [value], {id(value)}
    for members in filter(None, map(members_of, islice(found, policy.LONG))):
        parts = members.place.values() if isinstance(members.place, Mapping) else members.place
        found += (it for it in islice(parts, policy.SAMPLED) if id(it) not in seen)
        seen.update(map(id, found[-policy.SAMPLED :]))
    return any(map(has_compiled_state, set(map(type, found))))


@functools.cache
def has_compiled_state(kind: type) -> bool:
    """Return whether the objects of this class keep memory in an extension, where a step may change it unseen."""

    def is_compiled(it: type) -> bool:
        methods = (part for part in vars(it).values() if isinstance(part, _COMPILED_METHODS))
        is_bound = it.__base__ is not None and it.__base__.__name__ == "pybind11_object"
        return is_bound or any(getattr(part, "__objclass__", getattr(part, "__self__", None)) is it for part in methods)

    is_code = issubclass(kind, type | Enum) or hasattr(kind, "__get__") or hasattr(kind, "__members__")
    found = (it for it in kind.__mro__ if is_compiled(it) or it is native.Library)
    return not is_code and not is_inert(kind.__module__) and any(not is_inert(it.__module__) for it in found)


@functools.cache
def _rule_of(kind: type) -> tuple[tuple[str, ...], Callable[[str, object], bool]]:
    """Return the slots of a class, and `Members.counts`."""
    if kind is types.CellType:
        return ("cell_contents",), lambda *_: True
    if issubclass(kind, DataLoader):
        return (), lambda name, _: name in OF_LOADER
    if kind.__bases__[:1] and kind.__bases__[0].__name__ == "FSDPModule":  # `fully_shard` derives it from the layer's
        kind = kind.__bases__[-1]
    bases = [it for it in kind.__mro__ if is_foreign(it.__module__)]
    is_closed = kind in bases
    own = [it for it in kind.__mro__ if it not in bases and "__slots__" in vars(it)]
    slots = tuple(name for it in own for name, slot in vars(it).items() if type(slot) is types.MemberDescriptorType)
    wanted = {name for it in kind.__mro__ for name in STATE_OF.get(it.__name__, ())}
    stock = frozenset() if is_closed else _HOOKS.union(*map(_assigned_by, bases))
    hidden = "_" if kind.__module__ == "rdzv.declared" else "__"
    added = re.compile("|".join(ADDED[base.__name__] for base in kind.__mro__ if base.__name__ in ADDED))

    def counts(name: str, value: object) -> bool:
        if type(name) is not str or name.startswith(hidden):
            return False
        if name.startswith(policy.NAMED_LAST) and (is_closed or added.fullmatch(name)):
            return False
        return name in wanted or not (is_closed or name in stock) or issubclass(type(value), _FOLLOWED)

    return tuple(it for it in slots if not it.startswith("__")), counts


@functools.cache
def _assigned_by(kind: type) -> frozenset[str]:
    """Return the attributes that a class defines, or that its methods assign."""
    names = {*vars(kind), *vars(kind).get("__annotations__", ())}
    if sys.version_info >= (3, 14):  # it computes them on demand
        import annotationlib

        names.update(annotationlib.get_annotations(kind, format=annotationlib.Format.STRING))
    for member in vars(kind).values():
        function = getattr(member, "fset", None) or getattr(member, "fget", member)
        while (code := bytecode.code_of(function)) is not None:
            names.update(bytecode.attributes_assigned_in(code))
            function = getattr(function, "__wrapped__", None)
    return frozenset(names)
