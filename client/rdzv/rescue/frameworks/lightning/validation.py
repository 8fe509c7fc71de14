"""Carry the changes of a validation's data sets, because its metrics may steer the training."""

from __future__ import annotations

from typing import Any

from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from rdzv.rescue.frameworks.lightning.datamodule import parts_of
from rdzv.rescue.observer import DataState, Watch
from rdzv.rescue.worker.data.trainer_data import PARTS
from rdzv.rescue.worker.drivers.trainer import Observed
from rdzv.state import policy
from rdzv.state.exchange import Exchange


class ValidationData:
    """The loaders that a trainer keeps for all its validations, without their streams."""

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._has_loaded = trainer, False
        self._state: DataState | None = None

    def follow(self, loaders: list[Any], of_training: list[Any], graph: Watch) -> None:
        """Leave out the objects that the graph or the loaders of the training carry."""
        shared = {id(it): it for it in (self._trainer.datamodule, *parts_of(of_training).values())}
        loaders = [it for it in loaders if isinstance(it, DataLoader) and not isinstance(it.dataset, IterableDataset)]
        sources = {f"val_{name}{at or ''}": getattr(it, name) for at, it in enumerate(loaders) for name in PARTS}
        shared |= {id(it): it for it in sources.values() if type(it) is DistributedSampler}  # Lightning sets its epoch
        if sources:
            names, limit = graph.names, policy.PROCESS_BYTES_MAX
            self._state = DataState(sources, is_foreign=lambda it: id(it) in shared or id(it) in names, bytes_max=limit)

    def note_validation(self) -> None:
        self._has_loaded = True

    def read(self, observed: Observed) -> bytes:
        if (state := self._state) is None:
            return b""
        is_audit, self._has_loaded = self._has_loaded, False
        # A resumed trainer makes no sanity check, so its generators begin elsewhere.
        found = state.read(is_audit=is_audit, may_be_late=True) or state.first
        observed.name_left_out(state.left_out)
        return found

    def put(self, saved: bytes | None) -> None:
        """All ranks call this, because they make their loaders together."""
        loop = self._trainer.fit_loop.epoch_loop.val_loop
        if loop._combined_loader is None and Exchange().any(saved):
            loop.setup_data()
        if saved and self._state is not None:
            self._state.put(saved)
