"""Let the loaders of a trainer go on where they were, in the worker's process and in their own."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from torch.utils.data import DataLoader

from rdzv.rescue.observer import DataState, Members
from rdzv.rescue.worker import rehearsal
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.data import samplers
from rdzv.rescue.worker.data.processes import ProcessStates
from rdzv.rescue.worker.data.trainer_data import PARTS, TrainerData
from rdzv.rescue.worker.drivers.trainer.stream_time import StreamTime
from rdzv.rescue.worker.run import Run
from rdzv.rescue.worker.saved_step import RankRow
from rdzv.state import exchange


class TrainerLoaders:
    """Implements `extensions.Loaders`. The run calls the methods from `restore_made` on."""

    def __init__(self, run: Run, ranks: exchange.Exchange, processes: ProcessStates) -> None:
        self._run, self._ranks, self._processes = run, ranks, processes
        self._data: TrainerData | None = None
        self._streams = StreamTime(run)
        self._table: exchange.RankStates | None = None  # of the last `gather`
        self._gathered: list[Any] = []

    @meter.metered
    def follow(self, loaders: list[Any], parts_of: Callable[[Any], Iterable[str]] = lambda _: PARTS) -> None:
        run = self._run
        if not run.is_armed:
            return
        roots, names, saved = {id(it) for _, it in run.state.objects.others}, run.state.graph.names, run.resumed

        def is_foreign(it: object) -> bool:
            return id(it) in roots or (type(it) is Members and id(it) in names)  # such as the script's globals

        if self._data is None:
            is_resized = saved is not None and saved.size != exchange.size()
            state = DataState({}, is_foreign=is_foreign, carried=names)
            self._data = TrainerData(None if saved is None else saved.row.data, state, is_resized=is_resized)
            for it in (it for it in loaders if getattr(it, "persistent_workers", False)):
                self._processes.forks.watch(it, is_foreign)
        self._data.follow(loaders, parts_of)
        self._streams.follow(it for it in loaders if isinstance(it, DataLoader) and "dataset" in parts_of(it))

    def doubt(self, text: str) -> None:
        self._run.resumption.doubt(text)

    def forget(self, loaders: list[Any]) -> None:
        self._processes.forget(loaders)

    @meter.metered
    def begin_epoch(self) -> bool:
        self._run.gap.close()
        self._run.check.note_pause()
        meter.present.note_epoch()
        rehearsal.note(rehearsal.EPOCH)
        self.plan_step(is_read=True)
        return self._data is not None and self._data.begin_epoch()

    def gather(self, mine: Any) -> list[Any]:
        if not self._run.is_armed:
            return []
        self._table = self._ranks.table(mine)
        self._gathered = []
        self.note_replicas()
        return self._gathered

    def note_replicas(self) -> None:
        """Give the last result of `gather` the values of the ranks that this one now saves. In the first epoch, those
        are known only after a step."""
        if self._table is None:
            return
        saved: Iterable[int] = range(len(self._table))
        if self._run.is_copied:
            saved = [exchange.rank()] if self._run.sharing is None else self._run.sharing.replicas
        found = [None] * len(self._table)
        for rank in saved:
            found[rank] = self._table[rank]
        self._gathered[:] = found

    def restore_made(self) -> None:
        """Put the data back as it was when its loaders were made."""
        if self._data is not None:
            self._data.restore_made()

    def read(self, *, is_audit: bool) -> RankRow:
        """Return the part of this rank's row that its loaders need. Call this before each update."""
        run, found = self._run, RankRow()
        if not run.is_armed:
            self.close()
            return found
        self._processes.arrive()
        if self._data is not None:
            self._data.restore_update()
        with run.disabling_on_error():
            found = RankRow(drawn=self._processes.position())
            if self._data is not None:
                found = replace(found, data=self._data.at_update(is_audit=is_audit))
                run.left_out.note(self._data.state.left_out)
                if refused := [it for it in self._data.state.refused if id(it) in run.state.graph.names]:
                    run.state.graph.hide(refused)  # a datamodule or a callback may reach them too
        self._processes.mark()
        return found

    def plan_step(self, *, is_read: bool) -> None:
        """Call this before a step takes its first batch."""
        if self._data is not None:
            self._data.is_in_gap = not is_read

    def skip(self) -> None:
        """Call this in the place of `read` if the step is not saved."""
        if self._data is not None:
            self._data.skip_update()
        self._processes.mark()

    def take_hooks_off(self, stack: ExitStack) -> None:
        """The steps make no call of `skip` until the stack closes."""
        self.plan_step(is_read=False)
        if self._data is not None:
            self._data.take_hooks_off(stack)
        stack.callback(self.skip)

    def unread(self) -> dict[str, float]:
        """Return the data that is too large to compare at once, with the seconds that this would take."""
        return {} if self._data is None else self._data.state.unread()

    def close(self) -> None:
        self._processes.close()
        self._streams.close()
        if self._data is not None:
            self._data.close()
        self._data = None


def start_workers(loaders: Iterable[Any]) -> None:
    """Start the persistent loader processes that had been running. Their start would draw a number."""
    for loader in (getattr(it, "base_dataloader", it) for it in loaders):
        if getattr(loader, "persistent_workers", False):
            if type(loader).__iter__ is DataLoader.__iter__:
                samplers.start_processes(loader, loader.__iter__)
            else:
                iter(loader)
