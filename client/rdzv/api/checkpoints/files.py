"""Check that a file of a checkpoint was written to its end.

Each function raises Incomplete or FileNotFoundError if it was not. Any other OSError is no evidence about the file.
"""

from __future__ import annotations

import json
import os
import pickle
import zipfile
from pathlib import Path
from typing import IO, Any

from rdzv.api.checkpoints.content import Content, Outlined, describe

ZIP_START = b"PK\x03\x04"
_OLD_MAGIC = (0x1950A86A20F9469CFC6C).to_bytes(10, "little")  # begins the first pickle of torch's old format
_ITEM_BYTES = {"Double": 8, "Long": 8, "Float": 4, "Int": 4, "Half": 2, "BFloat16": 2, "Short": 2}  # or else at least 1


class Incomplete(Exception):
    """A checkpoint cannot be loaded. The text is the reason."""


class _BadPickle(Incomplete):
    """Its outline cannot be read. With the script's own classes, it may still load."""


def _truncated(path: Path, kind: type[Incomplete] = Incomplete) -> Incomplete:
    return kind(f"{path.name} is truncated or damaged")


class _Inert(Outlined):
    """Stands for every class and function that a pickle names. It keeps the attributes of the object."""

    def __init__(self, *_: object, **__: object) -> None:
        pass

    def __call__(self, *_: object) -> _Inert:
        return _Inert()

    def __setstate__(self, state: object) -> None:
        both = isinstance(state, dict) and isinstance(self.state, dict)
        self.state = self.state | state if both else state

    def __setitem__(self, key: object, value: object) -> None:
        """A script may save its own kind of dictionary."""
        if not isinstance(self.state, dict):
            self.state = {}
        self.state[key] = value

    append = extend = __call__


_STORAGES = {f"{name}Storage": type(name, (_Inert,), {"item_bytes": size}) for name, size in _ITEM_BYTES.items()}


class _InertMapping(dict[Any, Any]):
    """Stands for an OrderedDict, which a state dict is. It has attributes too."""


class _Outline(pickle.Unpickler):
    """Reads the plain values of a pickle. It imports and calls nothing that the pickle names."""

    def __init__(self, file: IO[bytes]) -> None:
        super().__init__(file)
        self.storages: dict[str, int] = {}  # the least number of bytes of each

    def find_class(self, module: str, name: str) -> Any:
        if name == "getattr":  # torch's protocol names a nested class with this call
            return lambda *_: _Inert
        return _InertMapping if (module, name) == ("collections", "OrderedDict") else _STORAGES.get(name, _Inert)

    def persistent_load(self, pid: Any) -> object:
        if pid[0] == "module":  # the old format has the source of a model's class
            return _Inert
        _, kind, key, _, items, *_ = pid
        self.storages[key] = items * getattr(kind, "item_bytes", 1)
        return None


def attribute(outline: object, name: str) -> Any:
    """Return an attribute of a pickled object or an item of a dictionary, or None."""
    values = outline.state if isinstance(outline, _Inert) else outline
    return values.get(name) if isinstance(values, dict) else None


def _unpickle(reader: _Outline, path: Path) -> object:
    try:
        return reader.load()
    except OSError:
        raise
    except Exception as error:  # a damaged pickle can raise nearly any exception
        raise _truncated(path, _BadPickle) from error


def read_json(path: Path) -> object:
    """Return the value of a JSON file."""
    try:
        return json.loads(path.read_bytes())
    except ValueError as error:
        raise _truncated(path) from error


def read_torch(path: Path) -> object:
    """Return the outline of what torch.save wrote, or None for a file of another format, which cannot be checked."""
    with path.open("rb") as file:
        if _OLD_MAGIC in (head := file.read(32)):
            return _read_old_format(file, path)
        start = head[: len(ZIP_START)]
        if any(start) and not ZIP_START.startswith(start):  # a host that loses power can leave zeros
            return None
        try:
            with zipfile.ZipFile(file) as archive:
                records = {name.partition("/")[2]: name for name in archive.namelist()}
                record = archive.getinfo(records["data.pkl"])
                if not record.CRC:  # torch.serialization.set_crc32_options(False)
                    del record.CRC
                with archive.open(record) as pickled:
                    reader = _Outline(pickled)
                    outline = _unpickle(reader, path)
        except (zipfile.BadZipFile, KeyError, ValueError, NotImplementedError) as error:
            if isinstance(error.__context__, OSError):  # zipfile reports a failed read as a bad archive
                raise error.__context__ from None
            raise _truncated(path) from error
    # An exception in torch.save, such as that of a signal handler, leaves a valid archive without the last tensors.
    if any(f"data/{key}" not in records for key in reader.storages):
        raise _truncated(path)
    return outline


def is_torn(path: Path) -> bool:
    """Return whether a file of torch.save certainly lacks a part, so that it may be removed. Raises only OSError."""
    try:
        read_torch(path)
    except Incomplete as error:
        return not isinstance(error, _BadPickle)
    return False


def _read_old_format(file: IO[bytes], path: Path) -> object:
    """It has three pickles as its header, the value, a list of the storages, and then each of those with its length."""
    file.seek(0)
    values, size = [], 0
    for _ in range(5):
        values.append(_unpickle(reader := _Outline(file), path))
        size += sum(8 + least for least in reader.storages.values())
    if file.tell() + size > os.fstat(file.fileno()).st_size:
        raise _truncated(path)
    return values[3]


def read_content(path: Path) -> Content:
    """Return what a file of torch or of safetensors holds."""
    outline = read_safetensors(path) if path.suffix == ".safetensors" else read_torch(path)
    return Content() if outline is None else describe(outline)


def read_safetensors(path: Path) -> object:
    """Return the header, after a check that the file is as long as that states."""
    size = path.stat().st_size
    with path.open("rb") as file:
        length = int.from_bytes(file.read(8), "little")
        if 8 + length > size:
            raise _truncated(path)
        try:
            header = json.loads(file.read(length))
            end = max((it["data_offsets"][1] for name, it in header.items() if name != "__metadata__"), default=0)
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise _truncated(path) from error
    if size - 8 - length != end:
        raise _truncated(path)
    return header


def check_shards(metadata: Path) -> None:
    """Check that each file of a distributed checkpoint is as long as its `.metadata` states."""
    with metadata.open("rb") as file:
        items = attribute(_unpickle(_Outline(file), metadata), "storage_data")
    ends: dict[str, int] = {}
    try:
        for item in items.values():
            name = attribute(item, "relative_path")
            ends[name] = max(ends.get(name, 0), attribute(item, "offset") + attribute(item, "length"))
    except (TypeError, AttributeError) as error:
        raise _truncated(metadata) from error
    for name, end in ends.items():
        if (metadata.parent / name).stat().st_size < end:
            raise _truncated(metadata.parent / name)


def check(path: Path) -> None:
    """Check a file by its type. Files of other types pass."""
    if path.name == ".metadata" or (path.suffix == ".metadata" and path.name.startswith("__")):
        check_shards(path)
    elif path.suffix == ".safetensors":
        read_safetensors(path)
    elif path.suffix in (".pt", ".pth", ".bin", ".pkl"):
        read_torch(path)
    elif path.name.endswith(".index.json"):
        for shard in set((attribute(read_json(path), "weight_map") or {}).values()):
            (path.parent / shard).stat()
    elif path.name.endswith("config.json"):
        read_json(path)
