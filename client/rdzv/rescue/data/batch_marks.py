"""The fingerprint of a step's batch, which shows whether the next round trains the same samples."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import islice
from typing import Any, TypeAlias

import torch
from torch import Tensor

from rdzv.state import generators, loader_private, tensors
from rendezvousd.common.text import listed

# A checksum of the values, one of the indexes that its loaders have asked for last, and who draws random numbers.
BatchMark: TypeAlias = tuple[int, int | None, str]
PROCESSES, DEFAULT = "loader processes", "the default generators of the worker"
_NOT_EQUAL = "The result is not bit-equal to that of a run without a failure"

ELEMENTS = 256  # of a tensor
LEAVES = 32  # of a micro-batch
DATA_SETS = 64


@cache
def _last_indexes() -> dict[int, Any]:
    """Return what a loader has asked its sampler for last, by the id of its data set."""
    found: dict[int, Any] = {}

    def note(data_set: object, indexes: Any) -> None:
        found.pop(id(data_set), None)
        found[id(data_set)] = indexes
        if len(found) > DATA_SETS:
            found.pop(next(iter(found)), None)

    loader_private.before_each_fetch(note)
    return found


class BatchMarks:
    """Collects the micro-batches of a step. Make it before the loaders' first batch."""

    def __init__(self) -> None:
        self._indexes = _last_indexes()
        self.leaves: list[Any] = []
        self._asked: list[Any] = []
        self._draws = ""
        self._before_fetch: generators.States | None = None
        self._stop_watching: Callable[[], None] | None = None

    def watch_draws(self) -> None:
        """Find out whether the next step's batches draw from the default generators. It is too slow for each step."""

        def before(*_: object) -> None:
            self._before_fetch = generators.read()

        self._stop_watching = self._stop_watching or loader_private.before_each_fetch(before)

    def note(self, batch: Any, loaders: Iterable[Any]) -> None:
        """The script may change the batch later, so this copies some elements. It does not wait for a GPU."""
        self.leaves += islice(_leaves(batch), LEAVES)
        loaders = list(loaders)
        self._asked = [self._indexes.get(id(getattr(it, "dataset", None))) for it in loaders]
        if any(getattr(it, "num_workers", 0) for it in loaders):
            self._draws = PROCESSES
        elif self._before_fetch is not None and generators.differ(self._before_fetch, generators.read()):
            self._draws = DEFAULT

    def take(self) -> BatchMark:
        """Return the mark of the batches since the last call."""
        if self._stop_watching is not None:
            self._stop_watching()
        leaves, draws = self.leaves, self._draws
        self.leaves, self._draws, self._before_fetch, self._stop_watching = [], "", None, None
        is_known = bool(self._asked) and all(_are_indexes(it) for it in self._asked)
        return zlib.crc32(_bytes(leaves)), zlib.crc32(repr(self._asked).encode()) if is_known else None, draws


def sample_of(batch: Any) -> list[Any]:
    """Return some elements of the first tensors and values of a batch. It does not wait for a GPU."""
    return list(islice(_leaves(batch, with_arrays=True), tensors.SPREAD))


def is_sample_of(sample: list[Any], batch: Any) -> bool:
    return are_equal(sample, sample_of(batch))


def are_equal(sample: list[Any], other: list[Any]) -> bool:
    return _bytes(sample) == _bytes(other)


def other_input(step: int, rank: int) -> str:
    """Return a line about the first step of a loop's round."""
    return (
        f"step {step} on rank {rank} has another input than before, so samples may be lost or repeated. Give the "
        "data a fixed seed, or give the rdzv.State its source, with state_dict() and load_state_dict()"
    )


def _bytes(leaves: list[Any]) -> bytes:
    return b"".join(tensors.bytes_of(it) if isinstance(it, Tensor) else repr(it).encode() for it in leaves)


def _are_indexes(asked: Any) -> bool:
    """A loader asks for None if its data set is a stream."""
    return (asked[0] if type(asked) is list and asked else asked) is not None


def _leaves(batch: Any, *, with_arrays: bool = False) -> Iterator[Any]:
    """The marks of released rescues have no arrays of numpy."""
    if tensors.is_plain(batch):
        yield tensors.sample(batch, ELEMENTS).clone()
    elif type(batch) in tensors.CONSTANT:
        yield batch
    elif isinstance(batch, Mapping | list | tuple):
        with suppress(Exception):  # a mapping of the script may compute its values
            for it in batch.values() if isinstance(batch, Mapping) else batch:
                yield from _leaves(it, with_arrays=with_arrays)
    elif with_arrays and type(batch).__module__ == "numpy":
        with suppress(AttributeError, TypeError, ValueError):  # it has no numbers that torch knows
            yield torch.from_numpy(batch.flat[:: 1 + batch.size // ELEMENTS].copy())


def difference(step: int, before: Sequence[Sequence[Any] | None], now: Sequence[BatchMark]) -> str:
    """Return a line about a step that an earlier round has made too, by the marks of each rank. Empty: it is the same,
    or cannot be compared."""
    if len(before) != len(now):
        return ""
    pairs = {
        rank: (old, new) for rank, (old, new) in enumerate(zip(before, now, strict=True)) if old and old[0] != new[0]
    }
    if not pairs:
        return ""
    where = f"step {step} on rank{'s' * (len(pairs) > 1)} {listed([str(it) for it in pairs])}"
    if any(None in (old[1], new[1]) for old, new in pairs.values()):
        return f"{where} has another batch than before. Its stream has changed, so it may lose or repeat samples"
    if any(old[1] != new[1] for old, new in pairs.values()):
        return f"{where} has other samples than before. Their order has changed, so some are lost or repeated"
    if all(new[2] == DEFAULT for _, new in pairs.values()):
        return ""  # the random state is restored only after the batch, whose result is overwritten
    if all(new[2] for _, new in pairs.values()):
        return (
            f"{where} has the same samples with other values, as when loader processes draw random numbers. "
            + _NOT_EQUAL
        )
    return (
        f"{where} has the same indexes with other values. The data has changed, or its data set or collator has its "
        "own generator of random numbers"
    )
