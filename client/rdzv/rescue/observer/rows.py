"""Recognise data by its content, in any process.

A rescue does not have the rows of a long container, only their numbers. The next process may have made other rows, or
have loaded them in another order. So each number comes with a *mark*, which says how the rows were numbered.
"""

from __future__ import annotations

import array
import io
import marshal
import pickle
import zlib
from collections.abc import Collection, Iterable, Mapping
from enum import Enum
from hashlib import blake2b
from pathlib import Path
from types import FunctionType
from typing import Any

from torch import Tensor

from rdzv.compat import bytecode, library_private, torch_private
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.observer import codec, memory, reach, tables
from rdzv.rescue.observer.digests import is_of_script
from rdzv.state import changes, shards, tensors
from rdzv.state.policy import DIGEST_DEPTH, HASHED_BYTES, KEPT_BYTES, SAMPLED
from rdzv.state.tensors import CONSTANT

WHOLE = ("whole",)  # the key of an item that is no record
OTHER_ROWS = "the script has made other rows than before, or has them in another order"
Mark = tuple[Any, ...]  # the checksum of all rows; whether they are sorted; the keys that it leaves out


class ContentDigests:
    """Makes digests of values with all their parts. An object with one of these `names`, by id, counts as its name.

    Data in a mapped file counts as its place there, and huge data as some slices of it."""

    def __init__(self, names: Mapping[int, object], *, reads_all: bool = False) -> None:
        """`reads_all`: read these too, because a stored digest may be of all their data."""
        self._names, self._depth = names, 0
        self._files = None if reads_all else memory.MappedFiles()
        self._are_records: dict[type, bool] = {}
        self._known: dict[int, tuple[bytes, object]] = {}  # they live on, so no other object gets their ids

    def of(self, value: Any) -> bytes:
        if _is_flat(value):  # five times as fast. This version has no references between equal parts
            return blake2b(marshal.dumps(value, 2), digest_size=12).digest()
        return self._hashed(self._parts(value))

    def _hashed(self, value: Any) -> bytes:
        def dumped(*, has_memo: bool) -> bytes:
            writer = _Writer(file := io.BytesIO(), 4)
            writer.fast, writer.names, writer.stand_in = not has_memo, self._names, self._stand_in
            writer.dump(value)
            return blake2b(file.getbuffer(), digest_size=12).digest()

        try:
            return dumped(has_memo=False)  # its entries depend on which objects are the same
        except (ValueError, RecursionError):  # it contains itself
            log_swallowed()
            return dumped(has_memo=True)

    def _stand_in(self, value: Any) -> object:
        if id(value) in self._names:
            return repr(self._names[id(value)]).encode()
        if (kind := type(value)) not in self._are_records:
            self._are_records[kind] = _is_record(value)
        if self._are_records[kind] and _is_flat(vars(value)):
            return kind.__name__, marshal.dumps(vars(value), 2)
        if id(value) not in self._known and self._depth < DIGEST_DEPTH:
            self._known[id(value)], self._depth = (b"", value), self._depth + 1
            self._known[id(value)], self._depth = (self.of(value), value), self._depth - 1
        return self._known.get(id(value), (b"",))[0]

    def _parts(self, value: Any) -> Any:
        if (kind := type(value)) in CONSTANT:
            return value
        if kind in (dict, list, tuple):
            return value if kind is tuple else value.copy()  # the value itself may have a name
        if issubclass(kind, set | frozenset):  # their order depends on the process
            return sorted(value) if set(map(type, value)) in ({int}, {str}) else sorted(map(self.of, value))
        if self._files is not None and (found := _excerpt_of(value, self._files)):
            return found
        if found := _elements_of(value) or _cells_of(value) or _constants_of(value):
            return found
        if (members := reach.members_of(value)) is None:
            return kind.__name__
        place, counts = members
        if not isinstance(place, Mapping):
            return kind.__name__, list(place)
        return kind.__name__, [it for it in place.items() if counts is None or counts(*it)]


def digest_of(value: Any, names: Mapping[int, object]) -> bytes:
    """Return a digest that is the same in each process; see `ContentDigests`."""
    return ContentDigests(names).of(value)


def has_digest(value: Any, names: Mapping[int, object], saved: bytes) -> bool:
    """Return whether a value has a result of `digest_of` from another process."""
    return any(ContentDigests(names, reads_all=it).of(value) == saved for it in (False, True))


class _Writer(pickle.Pickler):
    """Nothing loads its bytes."""

    names: Mapping[int, object]
    stand_in: Any

    def persistent_id(self, obj: Any) -> Any:
        if (kind := type(obj)) in CONSTANT or kind is tuple or (kind in (dict, list) and id(obj) not in self.names):
            return None
        return self.stand_in(obj)


def _is_flat(value: Any) -> bool:
    if type(value) is dict:
        return CONSTANT.issuperset(map(type, value.values())) and CONSTANT.issuperset(map(type, value))
    return type(value) in (list, tuple) and CONSTANT.issuperset(map(type, value))


def _excerpt_of(value: Any, files: memory.MappedFiles) -> Any:
    """Return what stands for the cells of mapped or huge data. None: this is something else."""
    if (kind := type(value)).__module__.startswith("pyarrow") and hasattr(value, "to_batches"):
        rows = range(0, len(value), 1 + len(value) // SAMPLED)
        return (len(value), [value.slice(at, 1).to_pylist() for at in rows]) if value.nbytes > KEPT_BYTES else None
    if kind.__name__ == "memmap" and value.filename and not value.flags.writeable:
        return None
    if (place := files.unchanged_place_of(value)) is not None:
        strides = value.stride() if isinstance(value, Tensor) else value.strides
        return Path(place[0]).name, place[1], str(value.dtype), tuple(value.shape), strides
    if not (tensors.is_readable(value) or memory.is_array(value)) or value.nbytes <= KEPT_BYTES:
        return None
    if isinstance(value, Tensor):
        return str(value.dtype), tuple(value.shape), tensors.bytes_of(tensors.sample(value, tensors.SMALL))
    return value.shape, value.flat[:: (value.size // tensors.SMALL) | 1]


def _elements_of(value: Any) -> Any:
    """Return what stands for the cells of a tensor or an array. None: this is something else."""
    kind = type(value)
    if issubclass(kind, Tensor):
        if value.is_sparse:
            return list(value.shape), torch_private.sparse_indices(value), torch_private.sparse_values(value)
        if not tensors.is_readable(local := tensors.plain_alias(shards.local_of(value))):
            return [value.shape]
        is_small = local.nbytes <= HASHED_BYTES
        cells = blake2b(tensors.bytes_of(local)).digest() if is_small else changes.checksums([changes.excerpt(local)])
        return str(value.dtype), list(value.shape), cells
    if kind.__name__ == "memmap" and value.filename and not value.flags.writeable:  # it may be larger than the memory
        whole = value.base if type(value.base) is kind else value
        return str(value.filename), whole.offset + value.ctypes.data - whole.ctypes.data, value.shape, value.strides
    if kind.__module__.partition(".")[0] == "numpy" and hasattr(value, "tobytes"):
        cells = value.tolist() if value.dtype.hasobject else blake2b(value.ravel().view("u1")).digest()
        return value.dtype.str, value.shape, cells
    return None


def _cells_of(value: Any) -> Any:
    """The same for a table or an image."""
    kind = type(value)
    if tables.is_table(value):
        columns = list(value.items()) if value.ndim > 1 else [(value.name, value)]
        return value.index.to_numpy(), [(name, it.to_numpy()) for name, it in columns]
    if tables.is_of_pandas(value):
        return [value.to_numpy()] if hasattr(value, "to_numpy") else repr(value)
    if tables.is_image(value):  # reading its pixels would load its file
        return str(getattr(value, "filename", "")) or (value.size, blake2b(value.tobytes()).digest())
    if tables.is_dataset(value):
        return library_private.arrow_table_of(value), library_private.indexes_of(value)
    if kind.__module__.startswith("pyarrow") and hasattr(value, "to_batches"):
        batches = value.to_batches()[:: 1 + value.nbytes // changes.SUMMED_BYTES]
        return len(value), [zlib.crc32(it.serialize()) for it in batches]
    if kind.__module__.startswith("pyarrow") and hasattr(value, "to_pylist"):
        return value.to_pylist()
    return bytes(value) if kind in (bytearray, array.array) else None


def _constants_of(value: Any) -> Any:
    if (kind := type(value)) is FunctionType:
        return value.__qualname__, bytecode.first_line_of(value), value.__defaults__, value.__closure__
    if issubclass(kind, type):
        return value.__qualname__
    is_value = codec.VALUES.get(kind.__name__) is kind or issubclass(kind, Enum | int | float | str | bytes)
    return repr(value) if is_value or kind.__name__ in ("dtype", "UUID", "builtin_function_or_method") else None


class Rows:
    """Numbers the `items` that a container has at the beginning. It reads them when a number is first needed.

    Their cells under the `changing` keys are carried, and do not identify them. If the order of the container is
    carried too, they are numbered by their digests. Otherwise the next process must have the same order.
    """

    def __init__(self, items: list[Any], keys: list[Any] | None = None) -> None:
        """`keys`: those of the items, in a dictionary."""
        self.items, self._keys = items, keys
        self.names: Mapping[int, object] = {}  # of the objects that have their own nodes
        self.basis: list[Any] = [
            False
        ]  # whether the order is carried, and the changing keys. An `IdentityCheck` can watch it
        self._last: tuple[Mark, list[Any]] = (), []
        self._numbers: dict[int, int] = {}
        self._ids: set[int] | None = None
        self._reads_all = False  # see `ContentDigests`

    @property
    def ids(self) -> set[int]:
        if self._ids is None:
            self._ids = set(map(id, self.items))
        return self._ids

    def leave_out(self, key: Any) -> None:
        self.basis[1:] = sorted({*self.basis[1:], repr(key)})

    def numbered(self, *, is_sorted: bool = False) -> tuple[Mark, list[Any]]:
        """Return the mark, and the items by their numbers."""
        return self._numbered((is_sorted or self.basis[0], *self.basis[1:]))

    def numbers(self, items: Iterable[Any], *, is_sorted: bool = False) -> tuple[Mark, list[int]]:
        mark, found = self.numbered(is_sorted=is_sorted)
        self._numbers = self._numbers or dict(zip(map(id, found), range(len(found)), strict=True))
        return mark, list(map(self._numbers.__getitem__, map(id, items)))

    def find(self, mark: Mark) -> list[Any]:
        """Return the items by the numbers of another process. Raises Uncarried."""
        own, found = self._numbered(mark[1:])
        if own != mark and not self._reads_all:
            self._reads_all, self._last = True, ((), [])
            own, found = self._numbered(mark[1:])
        if own != mark:
            raise codec.Uncarried(OTHER_ROWS)
        return found

    def _numbered(self, basis: tuple[Any, ...]) -> tuple[Mark, list[Any]]:
        if self._keys is not None and not self._last[0]:  # another process may fill a dictionary in another order
            with suppress(TypeError):
                order = sorted(range(len(self._keys)), key=self._keys.__getitem__)
                self.items, self._keys = [self.items[at] for at in order], [self._keys[at] for at in order]
        if self._last[0][1:] != basis:
            digests, found = self._digests(basis[1:]), self.items
            if basis[0]:
                order = sorted(range(len(found)), key=digests.__getitem__)
                digests, found = list(map(digests.__getitem__, order)), list(map(found.__getitem__, order))
            self._last, self._numbers = ((blake2b(b"".join(digests), digest_size=12).digest(), *basis), found), {}
        return self._last

    def _digests(self, changing: Collection[str]) -> list[bytes]:
        rows: list[Any] = as_records(self.items)
        linked = {id(it): "row" for it in self.items if type(it) not in CONSTANT}
        contents, left_out = ContentDigests(linked | dict(self.names), reads_all=self._reads_all), set(changing)
        found = (
            contents.of(item if WHOLE in row else {key: it for key, it in row.items() if repr(key) not in left_out})
            for item, row in zip(self.items, rows, strict=True)
        )
        return list(found if self._keys is None else map(bytes.__add__, map(contents.of, self._keys), found))


def as_records(items: list[Any]) -> list[dict[Any, Any]]:
    if {dict}.issuperset(map(type, items)):
        return items
    examples = dict(zip(map(type, items), items, strict=True))
    own = {kind for kind, it in examples.items() if _is_record(it)}
    return [it if isinstance(it, dict) else vars(it) if type(it) in own else {WHOLE: it} for it in items]


def _is_record(item: object) -> bool:
    """Return whether this is an object of the script that has nothing but its attributes."""
    is_plain = is_of_script(item) and not issubclass(type(item), (Tensor, int, float, str, bytes))
    members = reach.members_of(item) if is_plain else None
    return members is not None and members.place is getattr(item, "__dict__", None)
