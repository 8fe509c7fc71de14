"""New values of a training as data. Rescues have this data, so its tags must keep their meaning.

A number, a string, a flag and None stand for themselves. All else is a tuple that begins with a tag. An object with an
identity is defined once, in a table, so two names for it stay two names for one object.
"""

from __future__ import annotations

import array
import copyreg
import datetime
import decimal
import fractions
import inspect
import logging
import pathlib
import pickle
import types
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Container, Iterable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module, Parameter
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from rdzv.compat import bytecode, fsdp, torch_private
from rdzv.rescue.observer import array_views, former_names, reach, spans, tables
from rdzv.rescue.observer.aliases import Links, Owner, Owners
from rdzv.rescue.observer.growth import Chunk, Logs
from rdzv.state import generators, policy, shards, tensors
from rdzv.state.errors import reason
from rdzv.state.policy import CHUNK, INLINE_BYTES
from rdzv.state.tensors import CONSTANT

PROCESS_LOCAL = ("kept",)  # it belongs to the process, like a log file
GUARD = "guard"  # the tag of a flag that may belong to the process; see setups.py
PAIRS = "pairs"  # the tag of the `items` of a dictionary
TOO_LARGE = "too many changes"
SHARES_MEMORY = "it shares memory with another tensor, and a rescue cannot join them again"
NEW = "*"  # in the key of a new object, which may stand where a named one was
ADDRESS = 1 << 32  # a greater key may be the `id()` of an object
_REDUCED = (complex, range, slice, bytearray, decimal.Decimal, fractions.Fraction, pathlib.PosixPath, torch.Size)
_TIMES = (datetime.date, datetime.datetime, datetime.timedelta, datetime.timezone)
VALUES = {it.__name__: it for it in (*_REDUCED, *_TIMES)}
BASES = (OrderedDict, defaultdict, dict, list, deque, set)
_SEALED = ("dict", "list", "object", "tensor", "array", "view", "alias", "kept")  # a chunk notices their changes
OVER_SEQUENCES: tuple[type, ...] = (type(iter([])), type(iter(())), type(iter(range(0))))


class Uncarried(Exception):
    """A value cannot be made in another process. The text says what it is."""


@dataclass
class Encoded:
    """The objects that some values have brought along."""

    table: dict[str, Any] = field(default_factory=dict)
    large: dict[str, Tensor] = field(default_factory=dict)  # their elements are not in the table
    keys: dict[int, str] = field(default_factory=dict)  # by id
    alive: list[object] = field(default_factory=list)  # so that no id is used again
    places: list[Any] = field(default_factory=list)  # it stays valid while these containers have the same members
    is_volatile: bool = False  # unless this is set
    has_code: bool = False  # a class, a function, or something of the process
    modules: set[str] = field(default_factory=set)  # that the other process must have imported
    names: set[str] = field(default_factory=set)  # of the objects that it refers to
    chunk_bytes: int = 0
    tensors: dict[str, Tensor] = field(default_factory=dict)  # the memory of those that carry their elements, by key
    links: Links | None = None  # of its aliases


class Encoder:
    """Turns the values that a training has made into plain data.

    `named` has the objects that the other process has too, and `names` their names by id.
    """

    def __init__(self, named: Mapping[str, Any], names: Mapping[int, str], is_large: Callable[[Tensor], bool]) -> None:
        self._named, self._names, self._is_large = named, names, is_large
        self.refused: Container[int] = ()  # the ids of objects that are too large
        self.others: dict[int, str] = {}  # the keys of objects that other results define
        self.earlier: Mapping[int, str] = {}  # more of those
        self.owners: Owners | None = None  # None: it looks for no aliases
        self.logs: Logs | None = None  # the caller keeps them from step to step
        self.records: dict[str, Callable[[object], Any]] = {}  # by name: see `Columns.rows_with`
        self.dropped: dict[str, str] = {}  # the attributes of new tensors that no result has, each with one such key
        self._meshes: dict[object, dict[object, str]] = {}  # a named DTensor of each form
        self.result = Encoded()

    @property
    def _recalls_aliases(self) -> bool:
        """Moments and the results of an epoch's top have other rules for their owners."""
        return self._is_large is is_large

    def another(self) -> Encoder:
        """Return one whose results are independent of these."""
        (encoder := Encoder(self._named, self._names, self._is_large)).records = self.records
        encoder.refused = self.refused
        encoder.owners = self.owners
        encoder.dropped = self.dropped
        return encoder

    def take(self) -> Encoded:
        found, self.result = self.result, Encoded()
        self.others |= found.keys
        return found

    def encode(self, value: Any, key: str) -> Any:
        """`key` names the place of the value. Raises Uncarried."""
        if type(value) in CONSTANT:
            return value
        try:
            return self._encode(value, key)
        except Uncarried:
            raise
        except Exception as error:
            if issubclass(type(value), Tensor) or type(value) in (dict, list, tuple):  # such as an error of a GPU
                raise
            raise Uncarried(reason(error)) from error

    def _encode(self, value: Any, key: str) -> Any:
        kind = type(value)
        result = self.result
        # Which names share such a tuple, or a member of an Enum, depends on whether a checkpoint was loaded.
        is_constant = kind is tuple and len(value) <= CHUNK and CONSTANT.issuperset(map(type, value))
        is_constant = is_constant or (issubclass(kind, Enum) and _is_global_member(value))
        if (name := self._names.get(id(value))) is not None and not is_constant:
            result.names.add(name)
            return "named", name
        if reach.is_proxy(value):
            raise Uncarried("a new weakref.proxy")
        if known := result.keys.get(id(value)) or self.others.get(id(value)) or self.earlier.get(id(value)):
            result.is_volatile |= id(value) not in result.keys
            return "new", known
        if kind not in (dict, list) and (found := self._immutable(value, key)) is not None:
            return found
        if id(value) in self.refused:
            raise Uncarried(TOO_LARGE)
        for owner, rows_with in self.records.items():
            if (rows := rows_with(value)) is not None:
                result.places.append(rows.basis)
                result.names.add(owner)
                mark, (number,) = rows.numbers([value])
                return "item", owner, mark, number
        return self._new(value, key + NEW * (NEW not in key))

    def _new(self, value: Any, key: str) -> Any:
        result = self.result
        places = len(result.places)
        while key in result.table:
            key += "'"
        result.keys[id(value)], result.table[key] = key, PROCESS_LOCAL
        result.alive.append(value)
        try:
            result.table[key] = found = self._mutable(value, key)
        except Exception as error:  # its other places must not refer to a half of it
            del result.keys[id(value)]
            if not isinstance(error, Uncarried):  # a comparison of its members would raise too
                del result.places[places:]
            raise
        if found is PROCESS_LOCAL:  # so its other places keep their own value too
            result.has_code = True
            del result.keys[id(value)]
        return PROCESS_LOCAL if found is PROCESS_LOCAL else ("new", key)

    def encode_key(self, name: Any, key: str) -> Any:
        if type(name) is not int or name <= ADDRESS or name not in self._names:
            return self.encode(name, f"{key} key")
        self.result.names.add(self._names[name])
        return "id", self._names[name]

    def items(self, found: Iterable[Any], key: str) -> list[Any]:
        """The items of a dictionary are its keys and values in turns."""
        is_dict = isinstance(found, dict)
        if self.logs is None or (log := self.logs.of(found, key)) is None:
            return self._some(list(chain(*found.items()) if isinstance(found, dict) else found), key, 0, is_dict)
        head, chunks, tail = log.split(lambda it: self._chunk(it, key, is_dict))
        self.result.is_volatile |= bool(chunks)
        self.result.chunk_bytes += log.nbytes
        start = len(log.container) - len(tail)
        return [*self._some(head, key, 0, is_dict), *chunks, *self._some(tail, key, start, is_dict)]

    def _some(self, found: list[Any], key: str, start: int, is_dict: bool) -> list[Any]:
        if CONSTANT.issuperset(map(type, found)) and not (is_dict and self._names.keys() & found[::2]):
            return found
        if is_dict:
            return list(chain(*self._pairs(zip(found[::2], found[1::2], strict=True), key)))
        return [self.encode(it, f"{key}[{at}]") for at, it in enumerate(found, start)]

    def _chunk(self, found: list[Any], key: str, is_dict: bool) -> Chunk | None:
        data, result = (encoder := self.another())._some(found, key, 0, is_dict), encoder.result
        if (
            any(it is PROCESS_LOCAL for it in data)
            or result.large
            or any(it[0] not in _SEALED for it in result.table.values())
        ):
            return None
        return Chunk(found, (data, result.table), result.alive, result.places, result.names, memory=result.tensors)

    def _content(self, table: dict[Any, Any], key: str) -> Any:
        if self.logs is not None and len(table) > 2 * CHUNK and dict in self.logs.kinds:
            return PAIRS, self.items(table, key)
        pairs = list(table.items()) if type(table) is dict else _without_hooks(table)
        # A pending task ends with its process, and nothing would remove its entry in the next one.
        return self._pairs([(name, member) for name, member in pairs if type(member) is not Future], key)

    def _pairs(self, found: Iterable[tuple[Any, Any]], key: str) -> list[tuple[Any, Any]]:
        names = self._names
        return [
            (
                at if type(at) is str else self.encode_key(at, key),
                it if type(it) in CONSTANT else self.encode(it, path_of(key, at, names)),
            )
            for at, it in list(found)
        ]

    def _immutable(self, value: Any, key: str) -> Any:
        kind = type(value)
        if VALUES.get(kind.__name__) is kind:
            parts = (copyreg.dispatch_table.get(kind) or (lambda it: it.__reduce_ex__(4)))(value)[1]
            self.result.is_volatile |= kind is bytearray
            return "value", kind.__name__, self.items(parts, key)
        if isinstance(value, Enum):
            return "member", name_of(kind), value.name
        if isinstance(value, tuple | frozenset):
            return "tuple", name_of(kind), self.items(value, key)
        if kind is logging.Logger and NEW in key and not value.handlers:  # so a new object with one has no handle
            return "logger", value.name
        if kind in (torch.dtype, torch.device):
            return "torch", value.type if kind is torch.device else str(value)
        if isinstance(value, type | types.FunctionType | types.BuiltinFunctionType):
            self.result.has_code = True
            self.result.modules.add(value.__module__ or "builtins")
            return self._function(value)
        if kind.__module__ == "numpy" and kind.__name__ != "ndarray" and getattr(value, "ndim", 1) == 0:
            return "scalar", value.dtype.str, value.tobytes()
        return None

    def _function(self, value: Any) -> Any:
        """Frameworks wrap the methods of others while they run."""
        if isinstance(value, type) or find(name := name_of(value)) is value:
            return "class" if isinstance(value, type) else "global", name_of(value)
        if not isinstance(value, types.FunctionType) or hasattr(value, "__wrapped__") or policy.is_foreign(name[0]):
            return PROCESS_LOCAL
        codes = [] if value.__closure__ or value.__defaults__ or value.__kwdefaults__ else inner_codes(name)
        if (code := bytecode.code_of(value)) not in codes:
            raise Uncarried("a new function")
        return "inner", name, codes.index(code), len(codes)

    def _mutable(self, value: Any, key: str) -> Any:
        kind, result = type(value), self.result
        if kind in (dict, list):
            result.places.append(value)
            return kind.__name__, self._content(value, key) if kind is dict else self.items(value, key)
        if kind is Uncarried:  # it stands for a member
            raise Uncarried(str(value))
        if isinstance(value, Tensor):
            return self._tensor(value, key)
        if (found := self._with_position(value, key)) is not None:
            result.is_volatile = True
            return found
        return self._bound(value, key) if kind in (partial, types.MethodType) else self._object(value, key)

    def _bound(self, value: Any, key: str) -> Any:
        """Frameworks bind their own functions, and put a method back under its own name."""
        function = value.func if type(value) is partial else value.__func__
        if type(value) is partial and hasattr(value, "__wrapped__"):
            return PROCESS_LOCAL
        if not may_be_bound(function):
            module = getattr(function, "__module__", None) or "builtins"  # such as `print`
            if type(value) is partial and module != "builtins" and not policy.is_foreign(module):
                raise Uncarried("a new function")
            return PROCESS_LOCAL
        if type(value) is partial:
            return "partial", self.items([function, value.args, value.keywords], key)
        is_put_back = key.rstrip(f"{NEW}'").endswith(f".{function.__name__}")
        return (
            PROCESS_LOCAL
            if is_put_back
            else ("method", self.encode(value.__self__, f"{key} self"), _name_in_class(value))
        )

    def _object(self, value: Any, key: str) -> Any:
        kind, result = type(value), self.result
        is_container, members = isinstance(value, BASES), reach.members_of(value)
        is_foreign = policy.is_foreign(kind.__module__) and not isinstance(value, (*BASES, Mapping))
        is_data = kind.__module__.startswith(("datasets.", "pyarrow.")) and hasattr(kind, "filter")
        is_of_training = isinstance(value, DataLoader) or (is_foreign and isinstance(value, Module | Optimizer))
        if is_data or is_of_training or reach.is_native_data(value):
            raise Uncarried(f"a new {kind.__name__}")
        if members is None or is_foreign or (members.counts is None and not is_container) or _wraps_native(value):
            return PROCESS_LOCAL
        attributes = getattr(value, "__dict__", {}) if is_container else members.place
        result.places += [value, attributes] if is_container else [attributes]
        result.modules.add(kind.__module__)
        content: Any = None
        if is_container:
            content = self._content(value, key) if isinstance(value, dict) else self.items(value, key)
        more = value.maxlen if isinstance(value, deque) else value.default_factory if kind is defaultdict else None
        more = self.encode(more, f"{key} factory")
        return "object", name_of(kind), self._pairs(attributes.items(), key), content, more

    def _with_position(self, value: Any, key: str) -> Any:
        """Return the definition of a value that changes without an assignment. None: this is no such value."""
        kind = type(value)
        if kind.__name__ == "memmap" and value.filename and not value.flags.writeable and type(value.base) is not kind:
            return "memmap", str(value.filename), value.dtype.str, value.offset, list(value.shape)
        if kind.__name__ in ("ndarray", "memmap"):
            return self._array(value, key)
        if tables.is_of_pandas(value):
            try:
                data, others = tables.packed(value)
            except pickle.PicklingError as what:
                raise Uncarried(str(what)) from None
            return "table", data, [self.encode(it, f"{key}[{at}]") for at, it in enumerate(others)]
        if kind is array.array:
            return "packed", value.typecode, bytes(value)
        if (functions := generators.generator_functions(value)) is not None:
            detail = value.device.type if kind is torch.Generator else type(getattr(value, "bit_generator", value))
            return "generator", self.encode(detail, key), self.encode(functions[0](), f"{key} state")
        if kind in OVER_SEQUENCES:
            _, (sequence,), *at = value.__reduce__()
            return "over", self.encode(sequence, f"{key} items"), (at and at[0]) or 0
        if isinstance(value, reach.Positioned) and value.source is not None:
            return "iterator", self.encode(value.source, key), self.encode(value.state_dict(), f"{key} state")
        if isinstance(value, reach.Positioned) or reach.is_iterator(value) or reach.is_input_file(value):
            raise Uncarried("a newly opened file" if reach.is_input_file(value) else "a new iterator")
        return None

    def _array(self, value: Any, key: str) -> Any:
        if (tensor := reach.as_tensor(value)) is not None:
            return "array", self.encode(tensor, f"{key} elements")
        if (memory := array_views.memory_of(value)) is not None and self._may_be_shared(value, memory):
            elements = self.encode(memory, f"{key} elements")
            return "array", elements, array_views.reversed_axes(value), bool(value.flags.writeable)
        if value.dtype.kind == "O":
            return "cells", list(value.shape), self.items(value.flat, key)
        kind = value.dtype.descr if value.dtype.names else value.dtype.str
        return "listed", kind, self.encode(value.tolist(), f"{key} elements")

    def _may_be_shared(self, view: Any, memory: Tensor) -> bool:
        """Return whether a read-only or reversed array has an owner, or is small and can be a part of a block."""
        if self.owners is None or self._is_large is always:
            return False
        if self.owners.find(memory) is not None:
            return True
        is_writable = reach.as_tensor(view.base) is not None
        return self._recalls_aliases and is_writable and memory.is_contiguous() and not is_large(memory)

    def reference(self, owner: Owner) -> Any:
        """Return data that stands for an owner, with the layout that it must have in the next process."""
        if owner.is_moment:  # a restore may need its memory before the optimizer gets its state
            encoder = Encoder(self._named, self._names, always)
            encoder._meshes = self._meshes
            target = "moment", owner.name, encoder._with_elements(owner.tensor, owner.name)
        else:
            target = self.encode(self._named[owner.name], owner.name)
        return target, spans.layout_of(owner.local, owner.local.data_ptr())

    def _owner_of(self, local: Tensor, key: str) -> Owner | None:
        """Return the tensor of which a new one is an alias. Raises Uncarried if a copy would be wrong too."""
        assert self.owners is not None
        if self._is_large is always:  # a restore keeps the memory of a moment, so that owns what else is there
            owner = self.owners.find_named(local)
            return owner if owner is not None and owner.name in self.owners.weights else None
        owner = self.owners.find(local)
        if owner is None and self.owners.overlaps_state(local):
            raise Uncarried(SHARES_MEMORY)
        return owner

    def _alias(self, value: Tensor, local: Tensor, key: str) -> Any:
        """Return the definition of a tensor whose elements belong to an owner. None: it has no owner.

        Rule "Shared memory": Tensors that share memory share it after a restore, however they were made. An alias is
        saved as a place in its owner. A tensor that a restore cannot put in its place is left out and named.
        Why: A copy passes every check of values, but later writes to it no longer reach the owner.
        Checked in tests/rescue/unit/observer/test_aliases.py.
        """
        if self.owners is None:
            return None
        base = torch_private.base_of(value)
        if reach.is_view_of_weight(value) and (fsdp.is_flat(base) or id(base) not in self._names):
            return None
        if (owner := self._owner_of(local, key)) is None:
            return None
        is_whole = spans.is_same_view(local, owner.local) and _mesh_form(value) == _mesh_form(owner.tensor)
        if local.is_conj() or local.is_neg() or (shards.is_distributed(value) and not is_whole):
            if reach.has_graph(value):  # each forward pass makes it again
                return None
            raise Uncarried(SHARES_MEMORY)
        self._link(local, owner)
        definition = self._place_in(owner, value, local, key, is_whole=is_whole)
        if self._recalls_aliases and value is local:
            self.owners.remember(value, owner, definition)
        return definition

    def _link(self, local: Tensor, owner: Owner) -> None:
        """Let the result expire when an alias loses its owner."""
        assert self.owners is not None
        if self.result.links is None:
            self.result.links = Links(self.owners)
            self.result.places.append(self.result.links)
        self.result.links.add(local, owner)
        if not owner.is_moment:
            self.result.names.add(owner.name)

    def _place_in(self, owner: Owner, value: Tensor, local: Tensor, key: str, *, is_whole: bool) -> Any:
        base = torch_private.base_of(value)
        is_view = (
            base is owner.tensor and id(base) in self._names and tensors.is_plain(base) and base.dtype == value.dtype
        )
        if is_view and reach.has_graph(value) == base.requires_grad == value.requires_grad:
            return self._view(value, base, key)
        if value is owner.tensor:
            return self.reference(owner)[0]
        layout = None if is_whole else spans.layout_of(local, owner.local.data_ptr())
        learns = value.requires_grad and not reach.is_view_of_weight(value) and value.is_leaf
        return (
            "alias",
            self.reference(owner),
            layout,
            isinstance(value, Parameter),
            learns,
            _counts_writes(local, owner),
        )

    def _view(self, value: Tensor, base: Tensor, key: str) -> Any:
        at = value.storage_offset() - base.storage_offset()
        return "view", self.encode(base, f"{key} base"), list(value.shape), list(value.stride()), at

    def _tensor(self, value: Any, key: str) -> Any:
        if self._recalls_aliases and self.owners is not None and (known := self.owners.recall(value)) is not None:
            self._link(value, known.owner)
            return known.definition
        if _is_paged(value):
            return self._with_elements(value, key)
        self._note_attributes(value, key)
        local = _memory_of(value)
        if local is not None and (alias := self._alias(value, local, key)) is not None:
            return alias
        base = torch_private.base_of(value)
        if reach.is_view_of_weight(value):
            if reach.is_of_forward_pass(value) or id(base) not in self._names:
                return PROCESS_LOCAL
            value = value.detach()  # its weight has got other memory
        is_known = id(base) in self._names and self.owners is None
        if local is not None and (is_known or self._is_large is always) and _is_plain_view(value, base):
            return self._view(value, base, key)
        if local is not None:
            self.result.tensors[key] = local
        return self._with_elements(value, key)

    def _with_elements(self, value: Any, key: str) -> Any:
        if shards.is_distributed(value):
            self.result.large[key] = value
            return "shard", *self._like(value), str(value.dtype), isinstance(value, Parameter)
        if hasattr(value, "__tensor_flatten__"):
            inner, context = value.__tensor_flatten__()
            parts = self.encode(({it: getattr(value, it) for it in inner}, context), f"{key} parts")
            return "wrapper", name_of(type(value)), parts, list(value.shape), list(value.stride())
        if value.layout is torch.sparse_coo:
            self.result.is_volatile = True
            indices, elements = torch_private.sparse_indices(value), torch_private.sparse_values(value)
            return "sparse", indices.clone(), elements.clone(), list(value.shape), value.device.type
        if not tensors.is_readable(plain := tensors.plain_alias(value)):
            return PROCESS_LOCAL
        is_large = self._is_large(value)
        if is_large:
            self.result.large[key] = plain.detach() if plain.grad_fn is not None else plain
        self.result.is_volatile |= not is_large
        device = "cuda" if _is_paged(value) else value.device.type
        form = str(value.dtype), list(value.shape), tensors.dense_strides(plain), device
        tensors.await_pinned(() if is_large else [plain])
        content = None if is_large else plain.detach().clone()
        return "tensor", *form, isinstance(value, Parameter), value.requires_grad and value.is_leaf, content

    def _note_attributes(self, value: Tensor, key: str) -> None:
        """The attributes of a subclass that can be flattened are its parts."""
        for name in () if hasattr(value, "__tensor_flatten__") else vars(value):
            if policy.is_state_of_weight(name) and not name.startswith(policy.NAMED_LAST):
                self.dropped.setdefault(name, key)

    def _like(self, value: Any) -> tuple[str, Any]:
        """Return a named DTensor with the same mesh, and the form of this one if it has another."""
        if not self._meshes:
            for name, it in ((name, it) for name, it in self._named.items() if shards.is_distributed(it)):
                self._meshes.setdefault(it.device_mesh, {}).setdefault((it.shape, it.placements), name)
        forms = self._meshes.get(value.device_mesh, {})
        same = forms.get((value.shape, value.placements))
        if not forms or (same is None and any(it.is_partial() for it in value.placements)):
            raise Uncarried("a new DTensor")
        self.result.names.add(like := same or next(iter(forms.values())))
        return like, None if same else (list(value.shape), [getattr(it, "dim", None) for it in value.placements])


def _is_paged(tensor: Tensor) -> bool:
    """torch takes a paged moment of bitsandbytes for a view on the CPU. That library loads it as one of the GPU."""
    return vars(tensor).get("is_paged") is True and "page_deviceid" in vars(tensor)


def _is_global_member(member: Enum) -> bool:
    kind = type(member)
    return find(name_of(kind)) is kind and member.name in kind.__members__


def _memory_of(tensor: Tensor) -> Tensor | None:
    """Return a plain tensor with this rank's elements. None: there are none, or they are in several tensors."""
    if type(tensor) not in tensors.PLAIN:
        tensor = shards.local_of(tensor)
        if hasattr(tensor, "__tensor_flatten__") or tensor.layout is not torch.strided:
            return None
        tensor = tensors.plain_alias(tensor)
    return tensor if spans.has_memory(tensor) else None


def _counts_writes(alias: Tensor, owner: Owner) -> bool:
    """Return whether writes to an alias should raise the version of its owner, as after `detach()` and unlike `.data`.

    That shows the first change of an idle owner. Equal versions may be chance, and a wrongly counted write fails a
    backward pass. So an owner that learns, and is carried anyway, is left out.
    """
    version = torch_private.version(alias)
    if owner.is_moment or owner.tensor.requires_grad or version != torch_private.version(owner.local):
        return False
    return version > 0 or isinstance(owner.tensor, Parameter)


def _mesh_form(tensor: Any) -> object:
    return (tensor.shape, tensor.device_mesh, tensor.placements) if shards.is_distributed(tensor) else None


def _is_plain_view(view: Tensor, base: Tensor | None) -> bool:
    """A view still refers to its base after one of them has got other memory."""
    if base is None or shards.is_distributed(view) or base.dtype != view.dtype or base.requires_grad:
        return False
    return base.is_contiguous() and spans.covers(base, view)


def _without_hooks(table: dict[Any, Any]) -> list[tuple[Any, Any]]:
    """torch numbers the hooks of an optimizer or a layer. Ours belong to the process, which adds them again."""
    found = list(table.items())
    return [(at, it) for at, it in found if type(at) is not int or not (callable(it) and _is_ours(it))]


def _is_ours(function: Any) -> bool:
    return str(getattr(getattr(function, "func", function), "__module__", "")).startswith(("rdzv.", "_rdzv_bare."))


def _wraps_native(value: object) -> bool:
    """Return whether an object stands for one of its package's compiled extension, as a file of h5py does."""
    package = type(value).__module__.partition(".")[0]
    if package in ("builtins", "torch"):
        return False
    parts = (it for it in getattr(value, "__dict__", {}).values() if type(it).__module__.partition(".")[0] == package)
    return any(not (hasattr(it, "__dict__") or hasattr(it, "__slots__") or reach.is_native_data(it)) for it in parts)


def may_be_bound(function: Any) -> bool:
    """Return whether a rescue may give this function arguments: it is the script's, or an operation of torch."""
    function = function.__func__ if type(function) is types.MethodType else function
    if type(function) is types.BuiltinFunctionType:
        return function.__module__ in torch_private.OF_OPERATORS and function is not torch.from_file
    return type(function) is types.FunctionType and (
        function.__module__ == "torch.nn.functional" or not policy.is_library(function.__module__)
    )


def _name_in_class(method: types.MethodType) -> str:
    if getattr(method.__self__, method.__name__, None) != method:
        raise Uncarried("a new function")
    return method.__name__


def always(_: Tensor) -> bool:
    return True


def is_large(tensor: Tensor) -> bool:
    """Return whether a new tensor is saved with the weights, and not with the small state of its rank."""
    is_small = tensors.is_small(tensor) or (not tensor.is_floating_point() and tensor.nbytes <= INLINE_BYTES)
    return isinstance(tensor, Parameter) or not is_small


def path_of(parent: str, key: object, names: Mapping[int, str]) -> str:
    """Return the name of a member, which is the same in each process."""
    if type(key) is str:
        return f"{parent}.{key}" if parent else key
    if type(key) is int and key > ADDRESS:
        return f"{parent}[{names.get(key, '')}]"
    return f"{parent}[{key if type(key) in CONSTANT else names.get(id(key), '')}]"


def detached(value: Any) -> Any:
    """Return a whole value as data that needs no other object. Raises Uncarried."""
    encoder = Encoder({}, {}, lambda _: False)
    return encoder.encode(value, "value"), encoder.result.table


def name_of(value: Any) -> tuple[str, str]:
    return value.__module__, value.__name__ if type(value) is types.BuiltinFunctionType else value.__qualname__


def inner_codes(name: tuple[str, str]) -> list[types.CodeType]:
    """Return the code of the functions with this name inside their outermost function, such as all its lambdas."""
    outer = inspect.unwrap(find((name[0], name[1].partition(".<locals>.")[0])))
    return bytecode.named_in(outer, name[1].rpartition(".")[2])


def find(name: tuple[str, str]) -> Any:
    found: Any = former_names.loaded(name[0])
    for part in name[1].split("."):
        found = getattr(found, part, None)
    return found
