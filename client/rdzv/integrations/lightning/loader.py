"""Continue an epoch of Lightning with the samples that it has not trained, also with another number of workers.

Lightning keeps only the number of batches. By itself it would repeat the epoch's first batches in place of the last
ones. It also shuffles with several workers, and may not with one.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Iterator
from itertools import islice
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from rdzv.bare.wire import RESCUE_SOCKET

_CANNOT = "rdzv: after a stop within an epoch, {} would begin the epoch again, and Lightning would end it early. {}."


class Batches(BatchSampler):  # type: ignore[misc]  # it has no types here
    """The batches that torch's samplers would make. One number describes the order of an epoch, so a checkpoint can
    have it, and workers with another sampler can finish this epoch."""

    def __init__(self, sampler: Any, batch_size: int, drop_last: bool) -> None:
        super().__init__(sampler, batch_size, drop_last)
        self.limit: int | None = None  # batches of an epoch
        self.seed: int | None = None  # of the present epoch; None: it is not shuffled
        self.skip_batches = 0  # of the present iteration; see `LoaderProcesses.skipped`
        self._resumed: tuple[int | None, int] | None = None

    def resume(self, seed: int | None, trained: int) -> None:
        """Let the next iteration finish the epoch with this seed, after `trained` batches."""
        self.seed, self._resumed = seed, (seed, trained)

    def next_seed(self) -> int | None:
        """Return the seed that the sampler would use now."""
        if type(self.sampler) is RandomSampler:
            return int(torch.empty((), dtype=torch.int64).random_().item())
        is_shuffled = type(self.sampler) is DistributedSampler and self.sampler.shuffle
        return self.sampler.seed + self.sampler.epoch if is_shuffled else None

    def __len__(self) -> int:
        whole: int = super().__len__()
        return whole if self.limit is None else min(whole, self.limit)

    def __iter__(self) -> Iterator[list[int]]:
        # This runs at the first batch, which matters because a loader also makes iterators that it does not use.
        (self.seed, self.skip_batches), self._resumed = self._resumed or (self.next_seed(), 0), None
        is_distributed = type(self.sampler) is DistributedSampler
        rank, workers = (self.sampler.rank, self.sampler.num_replicas) if is_distributed else (0, 1)
        samples = len(self.sampler.dataset if is_distributed else self.sampler)
        mine = torch.arange(rank, len(self.sampler) * workers, workers) % max(1, samples)  # the first ones fill up
        if self.seed is not None:
            mine = torch.randperm(samples, generator=torch.Generator().manual_seed(self.seed))[mine]
        yield from islice(BatchSampler(mine.tolist(), self.batch_size, self.drop_last), self.skip_batches, len(self))


def with_batches(loader: Any, batch_size: int) -> Any:
    """Return a copy of a loader with a known order that uses `Batches`."""
    whole, ours = loader.batch_sampler, copy.copy(loader)
    # A loader refuses these by assignment.
    vars(ours).update(batch_sampler=Batches(whole.sampler, batch_size, whole.drop_last), _iterator=None)
    if loader.batch_size is not None:
        vars(ours)["batch_size"] = batch_size
    return ours


def problem(loader: Any) -> str:
    """Return a warning if this loader cannot continue an epoch; empty: it can."""
    if has_known_order(loader) or resumes_itself(loader):
        return ""
    has_sampler = is_mapped(loader) and type(loader.batch_sampler) is BatchSampler
    detail = f" with its {type(loader.batch_sampler.sampler).__name__}" if has_sampler else ""
    return _CANNOT.format(f"the training's {type(loader).__name__}{detail}", cure(loader))


def cure(loader: Any) -> str:
    """Return a sentence about how a loader with a `problem` could continue an epoch."""
    if isinstance(loader, list | tuple | dict):
        return "Make each of its loaders a StatefulDataLoader of torchdata"
    return "Use a DataLoader with torch's own samplers, or torchdata's StatefulDataLoader"


def is_mapped(loader: Any) -> bool:
    """Return whether this is one loader whose data set has indexes."""
    return isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)


def has_known_order(loader: Any) -> bool:
    """Return whether `Batches` can stand for its batch sampler."""
    if not is_mapped(loader) or type(loader).__iter__ is not DataLoader.__iter__ or resumes_itself(loader):
        return False
    if type(loader.batch_sampler) not in (BatchSampler, Batches):
        return False
    sampler = loader.batch_sampler.sampler
    if type(sampler) is RandomSampler:
        return not sampler.replacement and sampler.generator is None and len(sampler) == len(sampler.data_source)
    return type(sampler) in (SequentialSampler, DistributedSampler)


def resumes_itself(loader: Any) -> bool:
    """Return whether the loader, or each of several, has a part with a state."""
    if isinstance(loader, list | tuple | dict):
        return all(map(resumes_itself, loader.values() if isinstance(loader, dict) else loader))
    names = ["sampler", "batch_sampler"]
    if not (is_mapped(loader) and RESCUE_SOCKET in os.environ):  # a rescue has the state of such a data set
        names.append("dataset")
    return any(hasattr(part, "load_state_dict") for part in (loader, *(getattr(loader, it, None) for it in names)))


def correct_unread_states(found: list[Any], states: list[Any]) -> None:
    """Correct the states of the stateful ones among these loaders, which were read before an epoch's first batch.

    torchdata's distributed sampler resets its count only in the first fetch. Its state would skip the new epoch.
    """
    stateful = [loader for loader in found if hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")]
    for at, loader in enumerate(stateful[: len(states)]):
        if any(
            kind.__name__ == "StatefulDistributedSampler" for kind in type(getattr(loader, "sampler", None)).__mro__
        ):
            states[at] = _without_old_count(states[at])


def _without_old_count(state: Any) -> Any:
    if type(state) is not dict:
        return state
    if state.get("samples_yielded") == 0 and "sampler_state" in state:
        return state | {"sampler_state": state["sampler_state"] | {"yielded": 0}}
    return {key: _without_old_count(part) for key, part in state.items()}


def unsaved_parts(loader: Any) -> tuple[str, ...]:
    """Return the attributes of a loader that have nothing to do with its position."""
    return ("dataset", "collate_fn") if is_mapped(loader) else ("collate_fn",)
