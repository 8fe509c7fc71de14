"""Read the epoch of a trainer again if the state of its loader has led to a wrong position."""

from __future__ import annotations

from typing import Any

from rdzv.api import reporting
from rdzv.compat import torch_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.check.differences import Part
from rdzv.rescue.worker.check.steps import checksum_of
from rdzv.rescue.worker.data import batch_marks
from rdzv.rescue.worker.data.trainer_data import TrainerData
from rdzv.rescue.worker.data.way_back import REPAIRS
from rdzv.rescue.worker.data.ways import RecordedBatches, Way
from rdzv.rescue.worker.drivers.trainer.extensions import Source
from rdzv.rescue.worker.resumption import go_back
from rdzv.state import exchange, generators

NAME = "the trainer's loader"


class PositionRepair:
    """Fetches the batches of a resumed trainer, up to the first one that it trains with."""

    def __init__(self, recorded: RecordedBatches, data: TrainerData) -> None:
        self._recorded = recorded
        self._data = data

    def fetch_replayed(self, source: Source, index: int) -> Any:
        """Any batch will do, because the saved state overwrites the results of its step."""
        batch = source.take()
        if batch_marks.has_rows(batch):
            self._recorded.note_replayed(checksum_of(batch), index)
        return batch

    def fetch(self, source: Source, index: int) -> Any:
        """Return the first batch after the replayed step, or end the worker."""
        random = generators.read()
        before = self._data.state.read(is_audit=False)
        collectives = torch_private.collectives()
        batch = source.take()
        # A shuffle without a seed may repeat a single sample by chance.
        if not batch_marks.has_rows(batch) or not self._recorded.is_misplaced(checksum_of(batch)):
            return batch
        tried = Way.STATE.value
        if collectives == torch_private.collectives():  # the other ranks would not make them again
            launcher_link.log.warning(REPAIRS, NAME, exchange.rank(), tried, index)
            batch = self._read_again(source, index, before, random)
            tried = f"{tried}, and then {Way.READING.value}"
        if batch is None or checksum_of(batch) != self._recorded.expected:
            finding = f"{NAME} on rank {exchange.rank()} is not at its batch {index}. It was restored {tried}"
            go_back(f"the resume differs in {Part.POSITION.value}: {finding}")
        return batch

    def _read_again(self, source: Source, index: int, before: bytes, random: generators.States) -> Any:
        """Return the batch with this index. None: the epoch has ended before it."""
        with suppress(StopIteration):
            with self._data.reading_again(before):
                source.begin_again()
                for _ in range(index):
                    source.take()
                    reporting.note_skip()
                    reporting.report_step(None)
            generators.put(random)
            source.arrive()
            return source.take()
        return None
