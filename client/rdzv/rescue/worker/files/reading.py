"""Read the file of a rescue: check that it is whole, and bring its tensors to their devices."""

from __future__ import annotations

import codecs
import io
import os
import pickle
import re
import zipfile
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, BinaryIO

import torch
import torch.distributed as dist
from torch import Tensor

from rdzv.state import exchange, tensors
from rdzv.state.errors import Refused

READERS = 4  # threads that compute checksums
BLOCK_BYTES = 4 << 20
READING_NODES = 4  # in a larger job, only rank 0 reads the large tensors


def load(path: Path) -> dict[str, Any]:
    """Return a trainer's rescue. Its tensors are mapped."""
    saved: dict[str, Any] = read(path, mmap=True)
    return saved


def read(file: Path | BinaryIO, *, mmap: bool = False) -> Any:
    """Load tensors and plain values only. No script has named this file, so it must not be able to run code."""
    torch.serialization.add_safe_globals([codecs.encode])  # for bytes; torch 2.4 does not have it
    if isinstance(file, Path) and not str(file).isprintable():  # torch maps only a file whose name is UTF-8
        with file.open("rb") as opened:
            return read(Path(f"/proc/self/fd/{opened.fileno()}"), mmap=mmap)
    try:
        return torch.load(file, map_location="cpu", mmap=mmap, weights_only=True)
    except pickle.UnpicklingError as error:
        kind = found[1] if (found := re.search(r"GLOBAL ([\w.]+)", str(error))) else "an object"
        raise Refused(f"its state has {kind}, which torch.load(weights_only=True) refuses") from error


def verify(path: Path) -> None:
    """Compare each record of a file of `torch.save` with its CRC-32, which `torch.load` does not do. A folder stands
    for its files. Raises Refused and OSError."""

    def check(file: Path, part: int) -> None:
        try:
            with zipfile.ZipFile(file) as archive:
                records = archive.infolist()
                has_checksums = any(it.CRC for it in records)  # a script can turn them off in torch
                for record in records[part::READERS] if has_checksums else ():
                    with archive.open(record) as content:
                        while content.read(BLOCK_BYTES):
                            pass
        except (zipfile.BadZipFile, ValueError, NotImplementedError, EOFError) as error:
            raise Refused(f"it is damaged ({error})") from error

    with ThreadPoolExecutor(READERS) as pool:
        files = sorted(path.iterdir()) if path.is_dir() else [path]
        for done in [pool.submit(check, file, part) for file in files for part in range(READERS)]:
            done.result()


def check_file(path: Path) -> None:
    """Raise Refused if the next round could not read this rescue."""
    read(path, mmap=True)


def check_readable(value: Any) -> None:
    """Raise Refused if a rescue with this value could not be read."""
    torch.save(_without_tensors(value), file := io.BytesIO())
    file.seek(0)
    read(file)


def _without_tensors(value: Any) -> Any:
    if type(value) in (dict, OrderedDict):
        return {key: _without_tensors(it) for key, it in value.items()}
    if type(value) in (list, tuple):
        return list(map(_without_tensors, value))
    return None if isinstance(value, Tensor) else value


def fetch(mapped: Tensor) -> Tensor:
    """Return the elements of a tensor of the file, on any device. All ranks call this in the same order."""
    is_shared = int(os.environ.get("GROUP_WORLD_SIZE", "1")) > READING_NODES and exchange.size() > 1
    if not is_shared or tensors.is_small(mapped) or not (tensors.is_plain(mapped) and tensors.has_own_elements(mapped)):
        return mapped
    between = exchange.group_device()
    if exchange.rank() == 0:
        sent = mapped.detach().to(between, copy=True, memory_format=torch.contiguous_format)
    else:
        sent = torch.empty(mapped.shape, dtype=mapped.dtype, device=between)
    dist.broadcast(sent.view(-1).view(torch.uint8), src=0)
    return sent
