"""Keep what the top of an epoch has computed, for the round that runs those lines again with other weights.

Such results are a threshold, a mask, or the samples that the epoch trains. They stay as they are during the pass, so
they are recorded once. Each one has a definition, or a digest of all its content if it is too large or the codec cannot
make it. The next round fills the objects that its own run of those lines has made, and then compares the digests.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Mapping
from enum import Enum
from types import FunctionType, ModuleType
from typing import Any, Protocol

import torch

from rdzv.compat import fsdp, heap, library_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer import codec, decoding, reach, spans, tables
from rdzv.rescue.observer.codec import PROCESS_LOCAL, Uncarried
from rdzv.rescue.observer.columns import Columns
from rdzv.rescue.observer.equals import is_same
from rdzv.rescue.observer.graph import ObjectGraph
from rdzv.rescue.observer.nodes import Node
from rdzv.rescue.observer.results_codec import TopDecoder, TopEncoder, moved_folders, paths_in, size_of
from rdzv.rescue.observer.rows import ContentDigests
from rdzv.rescue.observer.visits import GraphPart
from rdzv.state import policy, shards, tensors, values
from rdzv.state.policy import LONG, RECORD_BYTES, ROW_DEPTH
from rdzv.state.tensors import CONSTANT

ITERABLE = "the iterable of batches()"


class File(Protocol):
    def read_bytes(self) -> bytes: ...
    def write_bytes(self, content: bytes, /) -> object: ...


class EpochTop:
    """What the lines between `for epoch` and `for batch` have computed.

    The objects with these `names`. `assigned` has the keys of the loop's `variables` that the top has assigned,
    with their earlier values. The iterable has the objects in `held`. A boundary has the `early` tensors too, but
    the skip to it needs their present elements.
    """

    ITERABLE = ITERABLE  # the name of `held`

    def __init__(
        self,
        graph: ObjectGraph,
        names: Collection[str],
        variables: dict[str, Any],
        assigned: Mapping[str, Any],
        held: tuple[object, ...],
        *,
        early: Collection[str],
    ) -> None:
        self._graph, self._variables, self._assigned, self._held, own = graph, variables, assigned, held, set(names)
        names = [name for name in names if name not in graph.unreadable and not reach.is_proxy(graph.named.get(name))]
        own.intersection_update(names)
        older = {at: it for at, it in graph.names.items() if it not in own}
        self._encoder = encoder = TopEncoder(graph, older)
        new = {name: it for name in names if name in graph.named and not _is_value(it := graph.named[name], graph)}
        chosen = tuple(name[:-1] + end for name, it in new.items() if encoder.owner_of(it) for end in ".[")
        self._new = {name: it for name, it in new.items() if not (encoder.owner_of(it) or name.startswith(chosen))}
        encoder.others = {id(it): name for name, it in self._new.items()}
        self._names = older | encoder.others
        self._keys: dict[str, Collection[Any]] = {graph.names[id(variables)]: assigned}  # the only ones that count
        for node in (it for it in graph.section(GraphPart.OBJECTS).awake() if it.name not in own):
            keys = node.changed() if len(node.place) <= LONG and type(node.place) is not Columns else []
            members = [(it, node.place.get(it)) for it in keys] if node.is_mapping else node.pairs() if keys else []
            if keys := [key for key, it in members if graph.names.get(id(it)) in own]:  # it refers to these by name
                self._new[node.name] = graph.named[node.name]
                self._keys |= {node.name: set(keys)} if node.is_mapping and CONSTANT.issuperset(map(type, keys)) else {}
        self._entries: dict[str, bytes] = {}  # by name: its class, and a table with its definition
        self._parts: dict[str, dict[str, Any]] = {}  # by the same name: the objects of that table
        self._compared: list[tuple[str, Any]] = [(ITERABLE, None)]  # a name, and a key or None
        self._paths: dict[str, str] = {}
        self._read({it: graph.named[it] for it in sorted(early)})

    def record(self, file: File) -> bytes | int:
        """Return the record, or its checksum if it is written to this file."""
        if len(data := self._packed()) <= RECORD_BYTES:
            return data
        file.write_bytes(data)
        return zlib.crc32(data)

    def put(self, record: bytes | int, file: File, again: Callable[[], EpochTop], *, may_resize: bool) -> list[str]:
        """Return the results that differ, and are not put back. `again` gives all objects their names again."""
        data = record if isinstance(record, bytes) else b""
        with suppress(OSError):
            data = data or file.read_bytes()
        if record not in (data, zlib.crc32(data)):
            return [] if record == zlib.crc32(self._packed()) else ["its results"]
        entries, digests, paths = decoding.unpacked(data)
        other, now = list[str](), self
        # This round has yet to change the early tensors that only steps, or the end of an epoch, write to.
        self._new |= {it: self._graph.named[it] for it in entries if it in self._graph.tensors.all}
        if not entries.items() <= self._entries.items():
            other, fresh = self._put(entries, moved_folders(paths, self._paths), may_resize=may_resize)
            now = again()
            # A holder that no record has, such as the iterable, may have kept an object that was replaced.
            other += [name for name, it in fresh.items() if now._new.get(name, it) is not it]
        present = now._digests(digests)
        present |= now._digests([place for place, it in digests.items() if present[place] != it], reads_all=True)
        other += [_name_of(*place) for place, it in digests.items() if present[place] != it]
        return other

    # ------------------------------------------------------------------------------------------------------ reading

    def _read(self, early: dict[str, Any]) -> None:
        watch = self._graph.tensors
        self._encoder.bytes_left += sum(map(size_of, early.values()))
        of_large = {*map(_memory_of, watch.large.values()), None} - {0}
        self._new |= early
        for name, it in sorted(self._new.items(), key=lambda it: size_of(it[1])):
            if name in early or name not in watch.all or _memory_of(watch.all[name]) not in of_large:
                self._read_one(name, it)

    def _read_one(self, name: str, value: Any) -> None:
        encoder, node, table, parts = self._encoder, self._node_of(value), dict[str, Any](), dict[str, Any]()

        def attempt(encode: Callable[..., Any], member: Any, key: Any = None) -> Any:
            place = _name_of(name, key)
            self._paths.update(paths_in(member, place))
            with suppress(Uncarried, RecursionError):
                found = encode(member, place)
                if (size := len(values.encode((found, encoder.result.table)))) <= max(encoder.bytes_left, LONG):
                    result, encoder.bytes_left = encoder.take(), encoder.bytes_left - size
                    table.update(result.table)
                    parts.update((result.keys[id(it)], it) for it in result.alive)
                    return found
            encoder.drop()
            self._compared.append((name, key))
            return PROCESS_LOCAL

        if tables.is_dataset(value):
            self._compared.append((name, None))
            table[name] = (
                "indexes",
                attempt(encoder.encode, library_private.indexes_of(value)),
                library_private.fingerprint_of(value),
            )
        elif tables.is_image(value):
            self._compared.append((name, None))
            return
        elif self._is_handle(value):
            table[name] = PROCESS_LOCAL
        elif node is None or (node.place is value and name not in self._keys):
            if (
                found := attempt(encoder.define, shards.local_of(value) if torch.is_tensor(value) else value)
            ) is PROCESS_LOCAL:
                return
            table[name] = found
        else:
            pairs = [it for it in node.pairs() if name not in self._keys or it[0] in self._keys[name]]
            found = [
                (key, PROCESS_LOCAL if self._is_handle(it) else attempt(encoder.encode, it, key)) for key, it in pairs
            ]
            has_all = len(found) == len(node.place) and all(it is not PROCESS_LOCAL for _, it in found)
            is_whole = has_all and name not in self._keys
            table[name] = "object" if is_whole else "members", codec.name_of(type(value)), found, None, None
        self._entries[name], self._parts[name] = values.encode((codec.name_of(type(value)), table)), parts

    def _node_of(self, value: object) -> Node | None:
        """The attributes of a tensor or a table do not have its cells."""
        return None if _has_cells(value) else self._graph.node_of(value)

    def _is_handle(self, value: Any) -> bool:
        """Return whether this belongs to the process, or has a state that the boundary restores."""
        kind, node = type(value), self._node_of(value)
        if issubclass(kind, torch.Tensor):
            return reach.is_view_of_weight(value) or fsdp.is_borrowed(value)
        if kind.__name__ == "memmap":  # it stands for its file, unless it is a choice from that
            return bool(value.flags.writeable or type(value.base) is not kind)
        if kind in CONSTANT or _has_cells(value) or tables.is_dataset(value) or _is_value(value, self._graph):
            return False
        if (members := reach.members_of(value)) is not None and type(members.place) is tuple:  # such as a function
            return False
        if node is None:
            return kind is not FunctionType and (members is None or id(value) in self._graph.names)
        return policy.is_foreign(kind.__module__) and node.place is not value and not node.pairs()

    def _packed(self) -> bytes:
        return values.encode((self._entries, self._digests(self._compared), self._paths))

    def _digests(self, places: Collection[tuple[str, Any]], *, reads_all: bool = False) -> dict[tuple[str, Any], bytes]:
        def find(name: str, key: Any) -> Any:
            value = self._held if name == ITERABLE else self._new.get(name)
            return value if key is None or (node := self._graph.node_of(value)) is None else node.place.get(key)

        contents = ContentDigests(self._names, reads_all=reads_all)
        return {it: contents.of(find(*it)) for it in places}

    # ------------------------------------------------------------------------------------------------------ putting

    def _put(
        self, entries: dict[str, bytes], moved: dict[str, str], *, may_resize: bool
    ) -> tuple[list[str], dict[str, Any]]:
        """Return the names that do not fit, and the objects that had to be made."""
        saved = {name: decoding.unpacked(it) for name, it in entries.items()}
        table = {key: it for _, found in saved.values() for key, it in found.items()}
        of_older, differing = self._parts_of_older_rows(), self._differing(entries, saved)
        fits = (it for it in differing & self._new.keys() if codec.name_of(type(self._new[it])) == saved[it][0])
        unfit = differing - {it for it in fits if id(self._new[it]) not in of_older}
        made = {name: it for name, it in self._new.items() if name not in unfit}
        arrays = TopDecoder(self._graph, table, dict(made), moved)
        other, later = list[str](), list[str]()
        overlapping = self._overlapping([name for name in entries if name in made and not arrays.is_alias(name)])
        due = (name for name in entries if name in made and (name in differing or arrays.is_alias(name)))
        for name in sorted(due, key=arrays.is_alias):  # their owners may get other memory first
            if self._node_of(made[name]) is not None:
                later.append(name)
            elif _succeeds(self._put_cells, name, arrays, may_resize):
                made[name] = self._graph.named[name]
                arrays.keep({name: made[name]})
            elif may_resize:
                del made[name]
                differing.add(name)
            else:
                other.append(name)
        other += [name for name, address in overlapping.items() if self._graph.tensors.all[name].data_ptr() != address]
        if fresh := [
            it for it in differing if it not in made and table[it] != PROCESS_LOCAL
        ]:  # any object may refer to these
            later = [name for name, it in made.items() if name in entries and self._node_of(it) is not None]
        for name in entries.keys() - {*differing, *later}:
            made |= self._parts[name]
        decoder = TopDecoder(self._graph, table, made, moved)
        other += [it for it in later if not _succeeds(self._put_members, it, table[it], decoder, may_resize)]
        return other, {it: made.get(it) for it in fresh}

    def _overlapping(self, names: list[str]) -> dict[str, int]:
        """Return the addresses of those results that have elements in common. New memory would part them."""
        known = self._graph.tensors.all
        plain = (name for name in names if name in known and tensors.is_plain(known[name]))
        dense = {name: known[name] for name in plain if known[name].is_contiguous()}
        return {name: dense[name].data_ptr() for group in spans.SpanIndex(dense).groups for name in group}

    def _differing(self, entries: dict[str, bytes], saved: dict[str, Any]) -> set[str]:
        """An entry with the same bytes counts too if it refers to an unnamed part of one that differs."""
        found, stems = set[str](), list[bytes]()
        for name, it in entries.items():
            if self._entries.get(name) != it or any(stem in it for stem in stems):
                found.add(name)
                stems += [f"{name}{end}".encode() for end in ".[" if len(saved[name][1]) > 1]
        return found

    def _parts_of_older_rows(self) -> set[int]:
        """These have no names, so they look like results if the top has chosen them. They must not be filled."""
        level, found = [row for it in self._encoder.columns.values() for row in it.rows.items], set[int]()
        for _ in range(ROW_DEPTH):
            parts = {id(it): it for it in heap.referents(*level) if type(it) not in CONSTANT}
            unseen = ((at, it) for at, it in parts.items() if at not in found)
            is_new = (it for at, it in unseen if at in self._encoder.others or at not in self._names)
            level = [it for it in is_new if not issubclass(type(it), type | ModuleType | FunctionType)]
            found.update(map(id, level))
        return found

    def _put_members(self, name: str, data: Any, decoder: TopDecoder, may_resize: bool) -> bool:
        value = self._new[name]
        if data == PROCESS_LOCAL or (node := self._graph.node_of(value)) is None:
            return True
        if data[0] == "indexes":
            if data[1] != PROCESS_LOCAL and may_resize:  # its digest shows whether it has the same data
                library_private.put_indexes(value, decoder.decode(data[1]), data[2])
        elif node.place is value and data[0] != "members":
            if len(new := decoder.another(name)) != len(value) and not may_resize:
                return False
            _fill(value, new)
        else:
            found = {key: it if it == PROCESS_LOCAL else decoder.decode(it) for key, it in data[2]}
            if value is self._variables:  # each process opens its own log file when it first needs one
                found = {key: it for key, it in self._assigned.items() if not self._is_handle(value[key])} | found
            for key, it in node.pairs() if name not in self._keys and may_resize else ():
                if key not in found and not self._is_handle(it):
                    del node.place[key]
            _assign(node.place, found)
        return True

    def _put_cells(self, name: str, decoder: TopDecoder, may_resize: bool) -> bool:
        value, new = self._new[name], decoder.another(name)
        if name not in self._graph.tensors.all:
            return _put_table(value, new, is_alias=decoder.is_alias(name), may_resize=may_resize)
        tensor, saved = shards.local_of(self._graph.tensors.all[name]), reach.as_tensor(new, as_bytes=True)
        if saved is None or new.dtype != value.dtype:
            return False
        if decoder.is_alias(name):
            if spans.is_same_view(saved, tensor):
                return True
            return (saved.shape == tensor.shape or may_resize) and self._graph.rebind(name, saved.detach())
        if tensors.same_bits(saved := saved.detach().to(tensor.device), tensor):
            return True
        fits = saved.shape == tensor.shape
        whole = tensor.untyped_storage().nbytes() if torch.is_tensor(value) else getattr(value.base, "nbytes", 0)
        owner = self._graph.tensors.owners.find(tensor)
        is_own = owner is None or owner.name in self._new
        if fits and is_own and whole <= tensor.nbytes:  # otherwise it may be a slice of the data
            tensors.put_elements(tensor, saved)
            return True
        return (fits or may_resize) and self._graph.rebind(name, saved)


def _name_of(name: str, key: Any) -> str:
    return name if key is None else f"{name}.{key}"


def _put_table(value: Any, new: Any, *, is_alias: bool, may_resize: bool) -> bool:
    """Give a table, or an array that is no tensor, the cells of another. Return False if it must be replaced."""
    if type(value).__name__ == "ndarray":  # it may be read-only or reversed
        if is_alias:
            return bool(value.__array_interface__ == new.__array_interface__)
        if (value.shape, value.dtype, value.tobytes()) == (new.shape, new.dtype, new.tobytes()):
            return True
    fits = (value.shape, getattr(value, "dtype", 0)) == (new.shape, getattr(new, "dtype", 0))
    if can := tables.is_table(value) and (fits or (may_resize and tables.is_of_pandas(new))):
        tables.overwrite(value, new)
    return can


def _fill(value: Any, new: Any) -> None:
    """A subclass may refuse its container's methods, as the output of a model of Transformers does."""
    base: Any = next(it for it in codec.BASES if isinstance(value, it))
    if not hasattr(value, "__dict__") and is_same(_items_of(value), _items_of(new)):
        return
    base.clear(value)
    if isinstance(value, dict):
        for key, it in base.items(new):
            base.__setitem__(value, key, it)
        getattr(value, "__dict__", {}).update(getattr(new, "__dict__", {}))
    else:
        (base.update if base is set else base.extend)(value, new)


def _assign(place: Any, members: Mapping[Any, object]) -> None:
    for key, member in members.items():
        if not (is_same(member, PROCESS_LOCAL) or is_same(member, place.get(key, PROCESS_LOCAL))):
            place[key] = member


def _items_of(container: Any) -> tuple[Any, ...]:
    return tuple(container.items() if isinstance(container, dict) else container)


def _succeeds(put: Callable[..., bool], *arguments: Any) -> bool:
    with suppress(Exception):  # it refers to an object that cannot be made here, or refuses a change
        return put(*arguments)
    return False


def _has_cells(value: object) -> bool:
    kind = type(value)
    is_array = kind.__module__.partition(".")[0] in ("numpy", "pyarrow") and not reach.is_generator(value)
    return is_array or issubclass(kind, torch.Tensor) or tables.is_of_pandas(value)


def _is_value(value: Any, graph: ObjectGraph) -> bool:
    """Return whether this has no identity that matters, so that its holders have its definition."""
    kind = type(value)
    if kind is FunctionType:
        return codec.find(codec.name_of(value)) is value
    is_scalar = kind.__module__ == "numpy" and kind.__name__ != "ndarray" and getattr(value, "ndim", 1) == 0
    is_reduced = codec.VALUES.get(kind.__name__) is kind and graph.node_of(value) is None
    return is_scalar or is_reduced or issubclass(kind, tuple | frozenset | Enum | type | torch.dtype | Columns)


def _memory_of(tensor: torch.Tensor) -> int | None:
    return int(local.untyped_storage().data_ptr()) if tensors.is_readable(local := shards.local_of(tensor)) else None
