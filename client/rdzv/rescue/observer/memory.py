"""Read the elements of tensors in slices, and recognise those that are in mapped files."""

from __future__ import annotations

import zlib
from bisect import bisect
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from rdzv.compat import torch_private
from rdzv.compat.swallowed import suppress
from rdzv.state import changes, tensors

_COLUMNS = 509  # a prime, so that a checksum shows elements that have only moved
_HOST_BYTES, _GPU_BYTES = 2 << 20, 1 << 30  # of a slice
SLICE_S = 0.0004  # about the time of one


class MappedFiles:
    """The files that this process has mapped when one is first asked for. Shared memory is no file."""

    def __contains__(self, value: Any) -> bool:
        return self.place_of(value) is not None

    def place_of(self, value: Any) -> tuple[str, int] | None:
        """Return the path and the offset of a tensor or an array. None: it is something else, or in no file."""
        if not (address := _borrowed_address(value)) or not (at := bisect(self._ranges, (address + 1,))):
            return None
        start, end, offset, path = self._ranges[at - 1]
        return (path, offset + address - start) if address < end else None

    def unchanged_place_of(self, value: Any) -> tuple[str, int] | None:
        """The same, unless torch has counted a change."""
        place = self.place_of(value)
        return None if place and isinstance(value, Tensor) and torch_private.version(value) else place

    @cached_property
    def _ranges(self) -> list[tuple[int, int, int, str]]:
        found = []
        with suppress(OSError):
            for line in Path("/proc/self/maps").read_text(errors="replace").split("\n"):
                if (path := line[line.find(" /") + 1 :]).startswith("/") and not path.startswith("/dev/"):
                    span, mode, offset, _ = line.split(" ", 3)
                    start, end = span.split("-")
                    if not (mode == "rw-s" and path.endswith(" (deleted)")):
                        found.append((int(start, 16), int(end, 16), int(offset, 16), path))
        return found


def _borrowed_address(value: Any) -> int:
    """Return 0 unless the elements are in host memory that neither torch nor numpy is known to have allocated."""
    if isinstance(value, Tensor):
        is_own = not (tensors.is_plain(value) and value.is_cpu) or value.untyped_storage().resizable()
        return 0 if is_own else int(value.data_ptr())
    if not is_array(value) or value.base is None or (is_array(value.base) and value.base.base is None):
        return 0
    return int(value.__array_interface__["data"][0])


def is_array(value: object) -> bool:
    return type(value).__name__ in ("ndarray", "memmap")


def slices_in(tensor: Tensor) -> int:
    return max(1, -(-int(tensor.nbytes) // (_HOST_BYTES if tensor.is_cpu else _GPU_BYTES)))


def slice_checksum(tensor: Tensor, at: int) -> int:
    """Return a checksum of one of the `slices_in` a plain tensor. It waits for a GPU."""
    if (count := slices_in(tensor)) > 1:
        tensor = tensor.detach().permute(sorted(range(tensor.ndim), key=tensor.stride, reverse=True))
        tensor = tensor.view(-1) if tensor.is_contiguous() else tensor
        axis = max(range(tensor.ndim), key=tensor.size)
        start, end = (tensor.size(axis) * it // count for it in (at, at + 1))
        tensor = tensor.narrow(axis, start, end - start)
    return tensor_checksum(tensor)


def tensor_checksum(tensor: Tensor) -> int:
    if not tensor.is_cpu or not tensor.numel():
        return int(changes.checksums([tensor])[0])
    block = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return checksum(tensors.memory_of(block))


def checksum(memory: memoryview) -> int:
    """Return a checksum of bytes. Sums of 64-bit words keep up with the memory, and a CRC does not."""
    if (rows := len(memory) // (8 * _COLUMNS)) < 16 or memory.readonly:
        return zlib.crc32(memory)
    sums = torch.frombuffer(memory, dtype=torch.int64, count=rows * _COLUMNS).view(rows, _COLUMNS).sum(0)
    return zlib.crc32(memory[rows * 8 * _COLUMNS :], zlib.crc32(tensors.memory_of(sums)))
