"""Carry the changes of a validation's data sets, because its metrics may steer the training."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from rdzv.integrations.lightning.datamodule import parts_of
from rdzv.rescue import launcher
from rdzv.rescue.data.data_state import PROCESS_BYTES_MAX, DataState
from rdzv.rescue.data.trainer_data import PARTS
from rdzv.state import loader_private
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange
from rdzv.state.objects.graph import ObjectGraph


class ValidationData:
    """The loaders that a trainer keeps for all its validations, without their streams."""

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._data_sets, self._has_loaded = trainer, set[int](), False
        self._state: DataState | None = None

    def follow(self, loaders: list[Any], of_training: list[Any], graph: ObjectGraph) -> None:
        """Leave out the objects that the graph or the loaders of the training carry."""
        shared = {id(it): it for it in (self._trainer.datamodule, *parts_of(of_training).values())}
        loaders = [it for it in loaders if isinstance(it, DataLoader) and not isinstance(it.dataset, IterableDataset)]
        sources = {f"val_{name}{at or ''}": getattr(it, name) for at, it in enumerate(loaders) for name in PARTS}
        shared |= {id(it): it for it in sources.values() if type(it) is DistributedSampler}  # Lightning sets its epoch
        if sources:
            self._data_sets |= {id(it.dataset) for it in loaders} - shared.keys()
            self._state = DataState(
                sources, is_foreign=lambda it: id(it) in shared or id(it) in graph.names, bytes_max=PROCESS_BYTES_MAX
            )

    def after_sanity_check(self) -> None:
        if self._state is not None:
            self._state.after_other_loads()

    def loading(self) -> AbstractContextManager[None]:
        """Surround a validation, to find the caches of its data. The first one may make its loaders."""
        self._has_loaded = True
        return loader_private.other_loads(
            self._data_sets, lambda load, it: load(it) if self._state is None else self._state.load(load, it)
        )

    def read(self) -> bytes:
        """Raises Refused if a change cannot be saved, and the trainer acts on metrics."""
        if (state := self._state) is None:
            return b""
        is_audit, self._has_loaded = self._has_loaded, False
        try:  # a resumed trainer makes no sanity check, so its generators begin elsewhere
            return state.read(is_audit=is_audit, may_be_late=True) or state.first
        except Refused as why:
            trainer = self._trainer
            if trainer.early_stopping_callbacks or any(it.reduce_on_plateau for it in trainer.lr_scheduler_configs):
                raise
            self._state = None
            launcher.log_on_rank_0(f"after a failure, the validation may have other results: {why}")
            return b""

    def put(self, saved: bytes | None) -> None:
        """All ranks call this, because they make their loaders together. Raises Refused."""
        loop = self._trainer.fit_loop.epoch_loop.val_loop
        if loop._combined_loader is None and any(Exchange().values(bool(saved))):
            loop.setup_data()
        if saved and self._state is not None:
            self._state.put(saved)
