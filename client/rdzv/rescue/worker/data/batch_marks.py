"""Some elements of a batch, which show whether the next round gets the same one."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.worker.data.ways import Mark
from rdzv.state import tensors

ELEMENTS = 256  # of a tensor
LEAVES = 32  # of a batch
DEPTH = 32  # of its containers, which may form a cycle
_END = object()
_KIND = attrgetter("layout", "is_quantized", "is_meta", "is_nested", "requires_grad")
_USUAL = torch.strided, False, False, False, False  # such a tensor needs no further look


@dataclass(eq=False)
class Fetched:
    """A batch that a pass has returned. Most need no mark, so that is computed on demand."""

    sample: list[Any]
    indexes: object = None
    known_mark: Mark | None = None

    @property
    def mark(self) -> Mark:
        if self.known_mark is None:
            is_at_hand = self.sample and all(leaf.is_cpu for leaf in self.sample if isinstance(leaf, Tensor))
            self.known_mark = Mark(zlib.crc32(bytes_of(self.sample)) if is_at_hand else None, checksum_of(self.indexes))
        return self.known_mark


def checksum_of(indexes: object) -> int | None:
    """Return that of the first indexes of a batch. None: they are no numbers or texts."""
    found = indexes[:LEAVES] if type(indexes) is list else [indexes]
    is_plain = all(type(index) in (int, str) or type(index).__module__ == "numpy" for index in found)
    return zlib.crc32(repr(found).encode()) if is_plain else None


def sample_of(batch: Any, *, only_tensors: bool = False) -> list[Any]:
    """Return some elements of the first tensors and values of a batch. It does not wait for a GPU.

    `only_tensors`: leave out texts and numbers, which may be times or temporary paths.
    """
    found: list[Any] = []
    containers = [iter((batch,))]
    passed = 0  # leaves
    while containers and len(found) < tensors.SPREAD and passed + len(found) < LEAVES:
        try:
            part: Any = next(containers[-1], _END)
            if part is _END:
                containers.pop()
            elif (kind := type(part)) is Tensor and _KIND(part) == _USUAL and part.is_contiguous():
                found.append(part.as_strided(*tensors.spacing(part.numel(), ELEMENTS)).clone())
            elif (only_tensors and kind in tensors.CONSTANT) or len(containers) > DEPTH:
                passed += 1
            elif kind in tensors.CONSTANT:
                found.append(part)
            elif isinstance(part, dict | list | tuple | Mapping):
                containers.append(iter(part.values() if isinstance(part, dict | Mapping) else part))
            else:
                found += _sample_of_array(part)
        except Exception:  # noqa: BLE001  a mapping of the script may compute its values
            log_swallowed()
            containers.pop()
    return found


def is_sample_of(sample: list[Any], batch: Any) -> bool:
    return are_equal(sample, sample_of(batch))


def has_other_tensors(sample: list[Any], batch: Any) -> bool:
    """Texts and numbers do not count, because they may be times or temporary paths."""
    saved, present = ([leaf for leaf in leaves if isinstance(leaf, Tensor)] for leaves in (sample, sample_of(batch)))
    return not are_equal(saved, present)


def are_equal(sample: list[Any], other: list[Any]) -> bool:
    return bytes_of(sample) == bytes_of(other)


def bytes_of(sample: list[Any]) -> bytes:
    return b"".join(tensors.bytes_of(it) if isinstance(it, Tensor) else repr(it).encode() for it in sample)


def _sample_of_array(value: Any) -> list[Tensor]:
    """Return no sample if this is no plain tensor, and no array of numbers that torch knows."""
    value = tensors.without_subclass(value)
    if tensors.is_plain(value):
        return [tensors.sample(value, ELEMENTS).clone()]
    if type(value).__module__ == "numpy":
        with suppress(AttributeError, TypeError, ValueError):
            return [torch.from_numpy(value.flat[:: 1 + value.size // ELEMENTS].copy())]
    return []
