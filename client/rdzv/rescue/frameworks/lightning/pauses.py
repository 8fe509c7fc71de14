"""Predict the steps that a validation, a checkpoint or an end follows, so that a healthy job saves them."""

from __future__ import annotations

import math
from typing import Any

from rdzv.state import exchange


class Breaks:
    """All ranks must predict the same steps. So batches count only if the epochs are known to end together."""

    def __init__(self, trainer: Any) -> None:
        """All ranks call this when the trainer has its loader."""
        self._trainer = trainer
        periods = (getattr(saver, "_every_n_train_steps", 0) for saver in trainer.checkpoint_callbacks)
        self._periods = list(filter(None, periods))
        batches = int(trainer.num_training_batches) if math.isfinite(trainer.num_training_batches) else 0
        most, negated_fewest = exchange.Exchange().greatest([batches, -batches])
        # Lightning makes new loaders with a collective.
        is_forced = exchange.size() == 1 or bool(trainer.reload_dataloaders_every_n_epochs)
        self.are_epochs_common = is_forced or 0 < most == -negated_fewest
        self.are_validations_common = self.are_epochs_common or (
            trainer.check_val_every_n_epoch is None and type(trainer.val_check_interval) is int
        )

    def follow(self, step: int) -> bool:
        """Return whether one follows this step, which is about to take its first batch."""
        trainer = self._trainer
        if step == trainer.max_steps or 0 in map(step.__mod__, self._periods):
            return True
        progress = trainer.fit_loop.epoch_loop.batch_progress
        batches = trainer.accumulate_grad_batches
        if self.are_epochs_common and progress.current.ready + batches >= trainer.num_training_batches:
            return True
        if not (self.are_validations_common and trainer.val_check_batch):
            return False
        taken = progress.total.ready if trainer.check_val_every_n_epoch is None else progress.current.ready
        return bool((taken + batches) % trainer.val_check_batch < batches and trainer.enable_validation)
