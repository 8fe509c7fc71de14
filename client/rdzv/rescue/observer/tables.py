"""The values of pandas as bytes, which name no code except the types of tables and what makes them."""

from __future__ import annotations

import io
import pickle
import sys
import weakref
from collections.abc import Sequence
from types import BuiltinFunctionType, FunctionType
from typing import Any

from rdzv.compat import library_private
from rdzv.state.policy import TABLE_MAKERS, TABLE_PARTS, TABLE_SCALARS, TABLE_TYPES

PROTOCOL = 4


def is_table(value: Any) -> bool:
    """Return whether a value that is no tensor has cells that can be assigned."""
    kind = type(value)
    if kind.__name__ == "ndarray":
        return bool(value.flags.writeable)
    return kind.__name__ in ("DataFrame", "Series") and kind.__module__.startswith("pandas")


def is_of_pandas(value: object) -> bool:
    kind = type(value)
    is_theirs = kind.__module__.startswith(("pandas", "numpy.dtypes"))
    return is_theirs and (kind.__name__ in TABLE_SCALARS or _is_allowed(kind.__module__, "", kind))


def is_dataset(value: object) -> bool:
    """Return whether this is a table of `datasets`, which has the indexes of its rows beside its data."""
    return any(it.__module__ == "datasets.arrow_dataset" and it.__name__ == "Dataset" for it in type(value).__mro__)


def is_image(value: object) -> bool:
    """Return whether this is an image of Pillow, whose attributes do not have its pixels."""
    return type(value).__module__.startswith("PIL.") and hasattr(value, "tobytes")


def bytes_in(table: Any) -> int:
    return int(table.memory_usage().sum() if type(table).__name__ == "DataFrame" else table.nbytes)


def packed(value: object) -> tuple[bytes, list[object]]:
    """Return the bytes, and the parts that they leave out, such as arrays of objects. Raises PicklingError."""
    (writer := _TableWriter(file := io.BytesIO(), PROTOCOL)).others = []
    writer.dump(value)
    return file.getvalue(), writer.others


def unpacked(data: bytes, others: list[object]) -> Any:
    if any(map(callable, others)):
        raise pickle.UnpicklingError("it has code, which is no data")
    (reader := _TableReader(io.BytesIO(data))).others = others
    return reader.load()


def arrays_of(table: Any) -> list[weakref.ref[Any]]:
    """Return the arrays with the columns of a table. Python has one such reference to each while that is kept."""
    return [weakref.ref(it.values) for it in library_private.blocks_of(table)]


def memory_of(column: Any) -> list[Any]:
    """Return what has the cells of one of pandas' own arrays, without its caches. Empty: this is something else."""
    if not any(it.__name__ == "ExtensionArray" for it in type(column).__mro__):
        return []
    found = [getattr(column, it) for it in TABLE_PARTS if hasattr(column, it)]
    return found or [column.to_numpy()]


def overwrite(table: Any, other: Any, kept: Sequence[Any] = ()) -> None:
    """`kept`: for each of the `arrays_of` the other table, one to fill in its place. The script may have views."""
    if type(table).__name__ == "ndarray":
        table[...] = other
        return
    for block, old in zip(library_private.blocks_of(other), kept, strict=False):
        if is_table(old) and (old.shape, old.dtype) == (block.values.shape, block.values.dtype):
            old[...], block.values = block.values, old
    table.__setstate__(other.__getstate__())


class _TableWriter(pickle.Pickler):
    """`next` stands for the list of the other parts."""

    others: list[object]

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if isinstance(obj, type | FunctionType | BuiltinFunctionType) or "cython_func" in kind.__name__:
            if obj is not next and not _is_allowed(str(obj.__module__), obj.__name__, obj):
                raise pickle.PicklingError(f"a table with {obj.__qualname__}")
        elif kind.__name__ == "ZoneInfo":
            return kind, (obj.key,)
        elif kind.__module__.partition(".")[0] not in TABLE_MAKERS or (
            kind.__name__ == "ndarray" and obj.dtype.kind == "O"
        ):
            self.others.append(obj)
            return next, (len(self.others) - 1,)
        return NotImplemented


class _TableReader(pickle.Unpickler):
    others: list[object]

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("builtins", "next"):
            return self.others.__getitem__
        if not _is_allowed(module, name, found := getattr(sys.modules.get(module), name, None)):
            raise pickle.UnpicklingError(f"it has {module}.{name}, which is no data")
        return found


def _is_allowed(module: str, name: str, found: object) -> bool:
    package = module.partition(".")[0]
    is_type = isinstance(found, type) and any(it.__name__ in TABLE_TYPES for it in found.__mro__)
    is_own = package in ("pandas", "numpy") and (is_type or library_private.is_unpickler(name))
    return found is not None and (is_own or name in TABLE_MAKERS.get(package, ()))
