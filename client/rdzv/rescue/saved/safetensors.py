"""Write files of safetensors as the parts of their tensors arrive. Its library would need a whole file in memory."""

from __future__ import annotations

import json
import math
import mmap
import os
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from rdzv.rescue.storage.core.manifest import Part
from rdzv.state.errors import Refused

FILE_BYTES_MAX = 4_990_000_000  # 5 GB with the header. A larger tensor has its own file
ENDING = ".safetensors"
_TYPES = {
    **{f"{kind}{bits}": f"{kind[0].upper()}{bits}" for kind in ("int", "uint", "float") for bits in (8, 16, 32, 64)},
    "bool": "BOOL",
    "bfloat16": "BF16",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "float8_e4m3fnuz": "F8_E4M3FNUZ",
    "float8_e5m2fnuz": "F8_E5M2FNUZ",
    "float8_e8m0fnu": "F8_E8M0",
    "complex64": "C64",
}


def size_of(dtype: str) -> int:
    """Return the bytes of one element of a type of torch."""
    bits = re.search(r"\d+", dtype)
    return max(1, int(bits[0]) // 8) if bits else 1


def whole_bytes(part: Part) -> int:
    return math.prod(part.whole) * size_of(part.dtype)


class Writer:
    """The files of one export, in a new folder."""

    def __init__(self, folder: Path, step: int, stack: ExitStack) -> None:
        self._folder = folder
        self._step = step
        self._stack = stack
        self._fds: list[int] = []
        self._places: dict[str, list[tuple[int, int]]] = defaultdict(list)  # a tied weight has several

    def add_model(self, name: str, entries: Mapping[str, Part]) -> None:
        """Begin its files, with the names and the index that Transformers gives them."""
        files = _divided(entries)
        if len(files) == 1:
            self._begin(name + ENDING, entries)
            return
        weight_map = {}
        for number, content in enumerate(files, 1):
            file = f"{name}-{number:05}-of-{len(files):05}{ENDING}"
            self._begin(file, content)
            weight_map.update(dict.fromkeys(content, file))
        index = {"metadata": {"total_size": sum(map(whole_bytes, entries.values()))}, "weight_map": weight_map}
        _write(self._create(f"{name}{ENDING}.index.json"), memoryview(json.dumps(index, indent=2).encode()), 0)

    def put(self, name: str, pieces: Sequence[tuple[int, memoryview]]) -> None:
        for fd, begin in self._places[name]:
            if len(pieces) > 2:
                _scatter(fd, begin, pieces)
                continue
            for at, piece in pieces:
                _write(fd, piece, begin + at)

    def flush(self) -> None:
        for fd in self._fds:
            os.fsync(fd)

    def _begin(self, file: str, entries: Mapping[str, Part]) -> None:
        header: dict[str, object] = {"__metadata__": {"format": "pt", "step": str(self._step)}}
        offsets = []
        end = 0
        for key, part in sorted(entries.items(), key=lambda entry: -size_of(entry[1].dtype)):  # keeps all aligned
            if part.dtype not in _TYPES:
                raise Refused(f"safetensors has no {part.dtype}, which {key} needs. Add --optimizer")
            span = [end, end + whole_bytes(part)]
            header[key] = {"dtype": _TYPES[part.dtype], "shape": list(part.whole), "data_offsets": span}
            offsets.append((part.name, end))
            end += whole_bytes(part)
        text = json.dumps(header, separators=(",", ":")).encode()
        text += b" " * (-len(text) % 8)
        head = len(text).to_bytes(8, "little") + text
        fd = self._create(file)
        _write(fd, memoryview(head), 0)
        for name, offset in offsets:
            self._places[name].append((fd, len(head) + offset))

    def _create(self, file: str) -> int:
        self._fds.append(self._stack.enter_context((self._folder / file).open("x+b", buffering=0)).fileno())
        return self._fds[-1]


def _divided(entries: Mapping[str, Part]) -> list[dict[str, Part]]:
    files: list[dict[str, Part]] = [{}]
    size = 0
    for key, part in entries.items():
        if size and size + whole_bytes(part) > FILE_BYTES_MAX:
            files.append({})
            size = 0
        files[-1][key] = part
        size += whole_bytes(part)
    return files


def _write(fd: int, content: memoryview, at: int) -> None:
    while content:
        count = os.pwrite(fd, content, at)
        content = content[count:]
        at += count


def _scatter(fd: int, begin: int, pieces: Sequence[tuple[int, memoryview]]) -> None:
    """Write many short runs without a system call for each."""
    (first_at, _), (last_at, last) = pieces[0], pieces[-1]
    start = (begin + first_at) // mmap.ALLOCATIONGRANULARITY * mmap.ALLOCATIONGRANULARITY
    shift = begin - start
    length = shift + last_at + len(last)
    os.posix_fallocate(fd, start, length)  # a full disk would otherwise be a SIGBUS
    with mmap.mmap(fd, length, offset=start) as mapped:
        for at, piece in pieces:
            mapped[shift + at : shift + at + len(piece)] = piece
