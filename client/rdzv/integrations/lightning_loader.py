"""Continue an epoch of Lightning with the batches that it has not trained.

Lightning keeps only their number. By itself it would repeat the epoch's first batches in place of the last ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, SequentialSampler

_CANNOT = (
    "rdzv: after a stop within an epoch, {} would begin the epoch again, and Lightning would end it early. "
    "Use torchdata's StatefulDataLoader, or a DataLoader with a DistributedSampler."
)


class _Rest:
    """A batch sampler whose first epoch begins later. Loaders with persistent workers keep it."""

    def __init__(self, whole: BatchSampler, start: int) -> None:
        self._whole, self._start = whole, start

    def __len__(self) -> int:
        return len(self._whole)

    def __iter__(self) -> Iterator[list[int]]:
        start, self._start = self._start, 0  # at the first batch, because a loader also makes unused iterators
        yield from islice(self._whole, start, None)


def problem(loader: Any) -> str:
    """Return a warning if this loader cannot continue an epoch; empty: it can."""
    if _has_fixed_order(loader) or _resumes_itself(loader):
        return ""
    is_mapped = isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)
    has_sampler = is_mapped and type(loader.batch_sampler) is BatchSampler
    detail = f" with its {type(loader.batch_sampler.sampler).__name__}" if has_sampler else ""
    return _CANNOT.format(f"the training's {type(loader).__name__}{detail}")


def skip_trained(trainer: Any) -> None:
    """Let the loader of a resumed trainer begin after the trained batches, without reading them."""
    loader, loop = trainer.train_dataloader, trainer.fit_loop.epoch_loop
    trained = loop.batch_progress.current.processed
    is_within = loop.restarting and 0 < trained < trainer.num_training_batches
    if not (is_within or trainer.current_epoch) or not _has_fixed_order(loader) or _resumes_itself(loader):
        return
    whole = loader.batch_sampler
    if type(whole.sampler) is DistributedSampler:  # loader processes have begun with the order of epoch 0
        whole.sampler.set_epoch(trainer.current_epoch)
    # A loader refuses a new sampler by assignment, and would reuse the iterator that Lightning has made.
    vars(loader).update(batch_sampler=_Rest(whole, trained if is_within else 0), _iterator=None)
    try:
        iter(trainer.fit_loop._data_fetcher)
    finally:
        vars(loader)["batch_sampler"] = whole


def _has_fixed_order(loader: Any) -> bool:
    """Return whether its order depends only on the epoch. A subclass may resume by itself."""
    is_plain = type(loader) is DataLoader and type(loader.batch_sampler) is BatchSampler
    return is_plain and type(loader.batch_sampler.sampler) in (SequentialSampler, DistributedSampler)


def _resumes_itself(loader: Any) -> bool:
    """Return whether the loader, or each of several, has a part with a state."""
    if isinstance(loader, list | tuple | dict):
        return all(map(_resumes_itself, loader.values() if isinstance(loader, dict) else loader))
    parts = (loader, *(getattr(loader, name, None) for name in ("dataset", "sampler", "batch_sampler")))
    return any(hasattr(part, "load_state_dict") for part in parts)
