"""Read a stream again whose loader has only counted its batches, as torchdata does for one without `state_dict()`.

That loader would read it with other random numbers, count those batches twice, and drop the one that Lightning has read
ahead. So it gets no state, and Lightning's own count is the position.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from rdzv.api import reporting
from rdzv.compat import loader_private
from rdzv.compat.swallowed import suppress
from rdzv.integrations.lightning import loader as loaders
from rdzv.rescue.frameworks.lightning.position import BeforeStep, StreamStart
from rdzv.rescue.worker.data.draws import Draws
from rdzv.state import generators

INEXACT = "{}, so this epoch may repeat or leave out some samples"


class CountedStream:
    """Follows the training's data fetcher. It stands for that during a batch, if all its loaders only count."""

    def __init__(self, trainer: Any, doubt: Callable[[str], None]) -> None:
        self._doubt = doubt
        self.start: StreamStart | None = None  # of the present iteration. None: the loaders have real states
        self._trainer = trainer
        self._saved: StreamStart | None = None
        self._is_behind = False  # the loaders have not got their counts
        self._yielded = 0  # by the furthest of those loaders
        self._counted = 0  # by Lightning, before a new size has changed the batches of a step
        self._has_arrived = False  # at a batch, so each further iteration is of a new epoch
        self._iterations = 0
        self._draws: Draws | None = None  # of the present iteration
        self._is_replayed = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._trainer.fit_loop._data_fetcher, name)

    def __next__(self) -> Any:
        if self._draws is None:
            return next(self._trainer.fit_loop._data_fetcher)
        self._draws.before_batch(is_replayed=self._is_replayed)
        batch = next(self._trainer.fit_loop._data_fetcher)
        self._draws.after_batch(is_replayed=self._is_replayed)
        return batch

    def expect(self, saved: BeforeStep, *, is_resized: bool) -> None:
        """Call this before Lightning makes its loader, if a saved step is replayed."""
        if not is_resized:
            self._saved = saved.get("stream")
        elif saved["loop"]["state_dict"].get("combined_loader"):
            self._doubt(INEXACT.format("the job has another size"))

    def load(self, stock: Callable[[dict[str, Any]], None], state: dict[str, Any], *, is_checkpoint: bool) -> None:
        """Stands for `on_load_checkpoint` of the fit loop."""
        states = state.get("combined_loader", [])
        fetches_itself = "dataloader_iter" in inspect.signature(self._trainer.lightning_module.training_step).parameters
        counts = list(filter(loader_private.is_only_count, states))
        if counts and (fetches_itself or len(counts) < len(states)):
            self._doubt(INEXACT.format("a loader has only the number of its batches"))
        elif counts and not (is_checkpoint and all(map(loader_private.has_finished, counts))):
            self._is_behind = True
            self._yielded = max(map(loader_private.count_in, counts))
            state = state | {"combined_loader": []}
        stock(state)

    def iterate(self, stock: Callable[[Any], Any], fetcher: Any) -> Any:
        """Stands for `__iter__` of all fetchers, which also reads the first batch."""
        found = fetcher.combined_loader.flattened
        if fetcher is not self._trainer.fit_loop._data_fetcher:
            return stock(fetcher)
        self.start = self._draws = None
        if not all(map(loader_private.may_only_count, found)):
            return stock(fetcher)
        for loader in found:
            if loader.next_iter_state is not None:
                loader.state_dict()  # it reads the finished epoch of a checkpoint again now
        if self._saved is not None and not self._has_arrived:
            generators.put(self._saved["random"])
        start = StreamStart(random=generators.read(), is_first=not self._iterations)
        self._iterations += 1
        self._counted = self._counted or self._trainer.fit_loop.epoch_loop.batch_progress.current.ready
        batches = stock(fetcher)
        if all(loader_private.is_only_count(loader.state_dict()) for loader in found):
            self.start = start
        return batches

    def parts_of(self, loader: Any) -> tuple[str, ...]:
        """Return the attributes of a loader that its state does not restore."""
        return loaders.unsaved_parts(loader) if self.start is None else ("dataset", "collate_fn")

    def arrive(self, new_draws: Callable[[], Draws] | None, *, is_replayed: bool) -> None:
        """Call this before each batch of such a stream. The first call of a resumed trainer reads to its position."""
        trainer = self._trainer
        progress = trainer.fit_loop.epoch_loop.batch_progress.current
        if not is_replayed:
            self._saved = None
        self._is_replayed = self._saved is not None
        if self._is_behind:
            trainer.fit_loop._data_fetcher.fetched -= progress.ready
            is_first = trainer.current_epoch == 0 if self._saved is None else self._saved["is_first"]
            if is_replayed and not is_first:
                self._begin_again()
        if self._draws is None and new_draws is not None:
            self._draws = new_draws()
            self._draws.begin_epoch(trainer.current_epoch, is_replayed=self._is_replayed)
            self._draws.record_next()
        if self._is_behind:
            self._is_behind = False
            self._read(self._position(progress.ready))
        self._has_arrived = True

    def _position(self, counted: int) -> int:
        """Return the trained batches of this epoch, given Lightning's count of them.

        After its own resume at the last batch of a stream, Lightning counts on through the next epoch. The loaders
        then have the position, with the batch that Lightning has read ahead.
        """
        return counted * (self._yielded - 1) // self._counted if 0 < self._yielded < self._counted else counted

    def _begin_again(self) -> None:
        """Lightning begins its first iteration before the hooks of the epoch, and all later ones after them."""
        fetcher = self._trainer.fit_loop._data_fetcher
        for loader in fetcher.combined_loader.flattened:
            if loader.num_workers:
                loader_private.end_processes(loader)
        iter(fetcher)

    def _read(self, count: int) -> None:
        before = generators.read()
        with suppress(StopIteration):
            for _ in range(count):
                next(self)
                reporting.note_skip()
                reporting.report_step(None)
        has_processes = any(loader.num_workers for loader in self.combined_loader.flattened)
        if count and self._saved is None and (has_processes or generators.read() != before):
            self._doubt(INEXACT.format("the stream is read again with other random numbers"))
