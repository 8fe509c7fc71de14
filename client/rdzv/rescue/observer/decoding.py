"""Make the values of rdzv.rescue.observer.codec again. This imports no module that the data names, and calls no
function that it names, except the makers of tables in rdzv.rescue.observer.tables."""

from __future__ import annotations

import array
import io
import logging
import pickle
import random
import sys
import types
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import Parameter

from rdzv.compat import torch_private
from rdzv.rescue.observer import codec, reach, spans, tables
from rdzv.rescue.observer.codec import (
    BASES,
    PROCESS_LOCAL,
    SHARES_MEMORY,
    VALUES,
    Uncarried,
    find,
    may_be_bound,
    name_of,
)
from rdzv.state import policy, shards, tensors, values
from rdzv.state.tensors import CONSTANT


class Decoder:
    """Turns the data of an `Encoder` into values again.

    Large tensors are made without their elements, and collected in `large`. It takes those of `reused` that fit.
    It adds each moment that an alias needs to `reused`. `follow` returns a `Positioned` for an iterable.
    """

    def __init__(
        self,
        named: Mapping[str, Any],
        table: Mapping[str, Any],
        reused: MutableMapping[str, Tensor],
        follow: Callable[[Any, str], reach.Positioned],
    ) -> None:
        self._named, self._table, self._reused, self._follow = named, table, reused, follow
        self._made: dict[str, Any] = {}
        self.large: dict[str, Tensor] = {}
        self.placed: dict[str, Tensor] = {}  # the memory that new tensors must have, by key

    def decode(self, data: Any) -> Any:
        """Raises Uncarried."""
        if type(data) is not tuple:
            return data
        match data:
            case "new", key:
                if key not in self._made:
                    self._made[key] = self._define(key, self._table[key])
                return self._made[key]
            case "moment", key, definition:
                self._reused[key] = Decoder(self._named, {}, self._reused, self._follow)._tensor(key, definition)
                return self._reused[key]
            case codec.GUARD, flag:
                return flag
            case "item", owner, mark, number:
                return self.decode(("named", owner)).rows.find(mark)[number]
            case ("named" | "id") as tag, name:
                if name not in self._named:
                    raise Uncarried(f"the script has not made {name}")
                return id(self._named[name]) if tag == "id" else self._named[name]
            case _:
                return self._immutable(data)

    def taken(self) -> set[str]:
        """Return the keys whose objects or memory are already chosen."""
        return {*self._made, *self.placed}

    def keep(self, present: Mapping[str, Any]) -> None:
        """Let these objects stand for their keys."""
        self._made.update(present)

    def memory_of(self, reference: Any) -> Tensor:
        """Return this rank's elements of the owner that `Encoder.reference` has described. Raises Uncarried."""
        target, layout = reference
        local = tensors.plain_alias(shards.local_of(self._owner(target)))
        if not spans.has_memory(local) or spans.layout_of(local, local.data_ptr()) != layout:
            raise Uncarried(SHARES_MEMORY)
        return local

    def _owner(self, target: Any) -> Tensor:
        if (owner := reach.as_tensor(self.decode(target), as_bytes=True)) is None:
            raise Uncarried(SHARES_MEMORY)
        return owner

    def _alias(self, reference: Any, layout: list[Any] | None, *, counts_writes: bool) -> Tensor:
        if layout is None:  # this also fits an owner that is sharded for another size
            owner = self._owner(reference[0])
            return owner.detach() if counts_writes else owner.data
        memory = self.memory_of(reference)
        try:
            view = spans.view_in(memory, spans.Layout(*layout))
        except ValueError:
            raise Uncarried(SHARES_MEMORY) from None
        if counts_writes and view.dtype == memory.dtype:
            return memory.detach().as_strided(view.shape, view.stride(), view.storage_offset())
        return view

    def knows(self, name: str) -> bool:
        return name in self._named

    def items(self, found: list[Any]) -> list[Any]:
        if CONSTANT.issuperset(map(type, found)):
            return found
        made = []
        for it in found:
            if type(it) is tuple and it[0] == "chunk":
                items, table = unpacked(zlib.decompress(it[1]))
                made += Decoder(self._named, table, self._reused, self._follow).items(items)
            else:
                made.append(self.decode(it))
        return made

    def pairs(self, found: Any) -> Iterable[tuple[Any, Any]]:
        """Return the keys and values of a dictionary."""
        if type(found) is list:
            return [(self.decode(name), self.decode(it)) for name, it in found]
        items = self.items(found[1])
        return zip(items[::2], items[1::2], strict=True)

    def _immutable(self, data: tuple[Any, ...]) -> Any:
        match data:
            case "value", name, parts:
                return VALUES[name](*self.items(parts))
            case "member", kind, name:
                return _class(kind)[name]
            case "tuple", kind, items:
                base: Any = tuple if issubclass(kind := _class(kind), tuple) else frozenset
                return base.__new__(kind if hasattr(kind, "_make") else base, self.items(items))
            case "torch", name:
                return _dtype(name) if name.startswith("torch.") else torch.empty(0, device=name).device
            case ("global" | "class") as tag, name:
                return _class(name) if tag == "class" else _function(name)
            case "inner", name, at, count:
                return _inner_function(name, at, count)
            case "logger", name:
                return logging.getLogger(name)
            case "scalar", kind, content:
                return _numpy().frombuffer(content, kind)[0]
            case _:
                return None

    def _define(self, key: str, data: tuple[Any, ...]) -> Any:
        match data:
            case ("dict" | "list") as name, content:
                return self._object(key, dict if name == "dict" else list, [], content, None)
            case "object", kind, attributes, content, more:
                return self._object(key, _class(kind), attributes, content, self.decode(more))
            case "generator", detail, state:
                return values.fill_content(_generator(self.decode(detail)), self.decode(state))
            case "partial", parts:
                function, more, named = self.items(parts)
                return partial(_bindable(function), *more, **named)
            case "method", owner, name:
                return _bindable(getattr(self.decode(owner), name, None))
            case "over", sequence, at:
                (made := iter(self.decode(sequence))).__setstate__(at)
                return made
            case "iterator", source, state:
                (made := self._follow(self.decode(source), "")).load_state_dict(self.decode(state))
                return made
            case _:
                return self._array(key, data)

    def _array(self, key: str, data: tuple[Any, ...]) -> Any:
        match data:
            case "moment", _, _:
                return self.decode(data)
            case "alias", reference, layout, is_parameter, learns, counts_writes:
                alias = self._alias(reference, layout, counts_writes=counts_writes)
                return Parameter(alias, learns) if is_parameter else alias.requires_grad_(learns)
            case "memmap", path, kind, offset, shape:
                return _numpy().memmap(path, kind, "r", offset, tuple(shape))
            case "array", elements:
                return self.decode(elements).numpy()
            case "array", elements, reversed_axes, is_writable:
                view = _numpy().flip(self.decode(elements).numpy(), reversed_axes)
                view.flags.writeable = is_writable
                return view
            case "listed", kind, elements:
                return _numpy().array(self.decode(elements), kind)
            case "packed", kind, content:
                return array.array(kind, content)
            case "cells", shape, items:
                return _numpy().fromiter(self.items(items), object).reshape(shape)
            case "table", content, others:
                return tables.unpacked(content, self.items(others))
            case _:
                return self._tensor(key, data)

    def _object(self, key: str, kind: Any, attributes: list[Any], content: Any, more: Any) -> Any:
        base: Any = next((it for it in BASES if issubclass(kind, it)), object)
        if policy.is_foreign(kind.__module__) and not issubclass(kind, (*BASES, Mapping)):
            raise Uncarried(f"a rescue cannot have a {kind.__name__}")
        made: Any = kind() if kind is types.SimpleNamespace else base.__new__(kind)
        self._made[key] = made
        if base in (deque, defaultdict):
            base.__init__(made, *[()] * (base is deque), more)
        if isinstance(made, dict):
            for name, it in self.pairs(content):
                base.__setitem__(made, name, it)
        elif content is not None:
            (base.update if base is set else base.extend)(made, self.items(content))
        for name, it in attributes:
            if it != PROCESS_LOCAL or not hasattr(
                kind, name
            ):  # a scheduler replaces the method `step` of its optimizer
                if isinstance(getattr(kind, name, None), types.MemberDescriptorType):
                    object.__setattr__(made, name, self.decode(it))
                else:
                    vars(made)[name] = self.decode(it)
        if isinstance(made, torch.optim.Optimizer):
            torch.optim.Optimizer.__setstate__(made, {})  # lets its class call hooks
        return made

    def _tensor(self, key: str, data: tuple[Any, ...]) -> Any:
        match data:
            case "tensor", kind, shape, strides, device, is_parameter, learns, content:
                made = self.placed.get(key, self._reused.get(key) if content is None else None)
                if made is None or (made.dtype, list(made.shape)) != (_dtype(kind), shape):
                    made = torch.empty_strided(shape, strides, dtype=_dtype(kind), device=device).zero_()
                self.large |= {key: made} if content is None else {}
                if content is not None:
                    tensors.put_elements(made, content)
                return Parameter(made, learns) if is_parameter else made.requires_grad_(learns)
            case "shard", like, form, kind, is_parameter:
                if (made := self._reused.get(key)) is None or made.dtype != _dtype(kind):
                    made = torch_private.distributed_like(self.decode(("named", like)), _dtype(kind), form)
                if key in self.placed:
                    _move(shards.local_of(made), self.placed[key])
                self.large[key] = made
                return Parameter(made) if is_parameter else made
            case "view", base, shape, strides, at:
                whole = self.decode(base)
                with torch.enable_grad():  # a view of a weight passes its gradient on
                    return whole.as_strided(shape, strides, whole.storage_offset() + at)
            case "wrapper", kind, parts, shape, strides:
                return _class(kind).__tensor_unflatten__(*self.decode(parts), torch.Size(shape), tuple(strides))
            case "sparse", indexes, elements, shape, device:
                return torch.sparse_coo_tensor(indexes, elements, shape, device=device, check_invariants=True)
            case _:
                return None


class _DataUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        found = find((module, name))
        if found is not values._on_cpu and not isinstance(found, torch.dtype):
            raise pickle.UnpicklingError(f"it has {module}.{name}, which is no data")
        return found


def unpacked(data: bytes) -> Any:
    """Return the data of which `values.encode` has made these bytes."""
    return _DataUnpickler(io.BytesIO(data)).load()


def attached(data: Any) -> Any:
    """Return the value of `detached`."""
    return Decoder({}, data[1], {}, lambda it, _: iter(it)).decode(data[0])


def _move(tensor: Tensor, memory: Tensor) -> None:
    if tensor.shape != memory.shape:
        raise Uncarried(SHARES_MEMORY)
    tensor.data = memory


def _class(name: tuple[str, str]) -> Any:
    """A class that a function defines has no name in its module."""
    if isinstance(found := find(name), type):
        return found
    kinds: list[type] = [object]
    for kind in kinds:
        if name_of(kind) == tuple(name):
            return kind
        derived: list[type] = type.__subclasses__(kind)
        kinds += [it for it in reversed(derived) if it.__base__ is kind]
    raise Uncarried(f"the script has not imported {'.'.join(name)}")


def _function(name: tuple[str, str]) -> Any:
    if (found := find(name)) is None:
        raise Uncarried(f"the script has not imported {'.'.join(name)}")
    return found


def _inner_function(name: tuple[str, str], at: int, count: int) -> types.FunctionType:
    if len(codes := codec.inner_codes(name)) != count:
        raise Uncarried(f"the script does not have {'.'.join(name)}")
    (made := types.FunctionType(codes[at], vars(sys.modules[name[0]]))).__qualname__ = name[1]
    return made


def _bindable(function: Any) -> Any:
    if not may_be_bound(function):
        raise Uncarried("the script does not have its function")
    return function


def _dtype(name: str) -> Any:
    return getattr(torch, name.removeprefix("torch."))


def _numpy() -> Any:
    import numpy

    return numpy


def _generator(detail: Any) -> Any:
    if isinstance(detail, str):
        return torch.Generator(detail)
    if issubclass(detail, random.Random):
        return random.Random()
    numpy = _numpy().random
    return numpy.Generator(detail()) if issubclass(detail, numpy.BitGenerator) else numpy.RandomState()
