"""Stop Lightning's loop for a drain, and let a resumed loop do all that follows the last batch of its checkpoint.

A batch is followed by the hooks of its end, a validation, the update of a plateau schedule, and maybe the end of the
epoch. Lightning has no hook between these, and a resumed loop leaves them out. So this module wraps methods of the
loop objects of one trainer.

A drain saves after the hooks and before the validation, which may take longer than the drain's grace. After the last
batch of an epoch, it then finishes the epoch and saves again: the hooks of an epoch's end often read lists that no
checkpoint has.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch

from rdzv.api.stopping import leave
from rdzv.integrations.lightning.private import NAMES

# Where the loop was when a drain saved. Checkpoints have these words.
AFTER_BATCH, AFTER_EPOCH = "batch", "epoch"
_BEFORE_STEP = "step"  # only of a resume: all that follows the last step is done


def state_of(trainer: Any, place: str) -> dict[str, Any]:
    """Return what a checkpoint must have. Schedules and callbacks may read a metric before it is logged again."""
    logged = trainer._logger_connector._callback_metrics  # the public property may start a collective
    metrics = {name: it.detach().cpu() for name, it in logged.items() if isinstance(it, torch.Tensor)}
    return {"saved_after": place, "metrics": metrics, "should_stop": bool(trainer.should_stop)}


def count_begun_epoch(fit_loop: Any) -> None:
    """Call this inside an epoch. A resume tells that from the counts of begun epochs, but Lightning leaves these one
    short after its own resume from the last batch of an epoch. The next resume would then begin its epoch again."""
    for counts in (fit_loop.epoch_progress.total, fit_loop.epoch_progress.current):
        counts.ready = counts.started = counts.processed + 1


class FitSteps:
    """The loop of one call of `fit()`."""

    def __init__(self, trainer: Any, save: Callable[[], None]) -> None:
        """`save` writes the checkpoint of a drain, on all ranks."""
        self.must_stop = False  # after the present batch
        self._trainer, self._save = trainer, save
        self._fit, self._epoch = trainer.fit_loop, trainer.fit_loop.epoch_loop
        self._saves_at = ""
        self._saved: dict[str, Any] = {}
        self._resumes_at = ""
        self._stack = ExitStack()
        NAMES.replace(self._stack, self._epoch, "on_run_start", self._begin_epoch)
        NAMES.replace(self._stack, self._epoch, "on_advance_end", self._after_batch)
        NAMES.replace(self._stack, self._fit, "on_advance_end", self._after_epoch)

    def close(self) -> None:
        self._stack.close()

    def state(self) -> dict[str, Any]:
        return state_of(self._trainer, self._saves_at)

    def load(self, state: dict[str, Any]) -> None:
        self._saved = state

    def begin_training(self, *, is_rewound: bool) -> None:
        """Continue from the checkpoint that Lightning has read, if any. `is_rewound`: it was saved within a step."""
        trainer, done, saved = self._trainer, self._epoch.batch_progress, self._saved
        self._saved, self._resumes_at = {}, saved.get("saved_after", "")
        metrics = {name: it.to(trainer.strategy.root_device) for name, it in saved.get("metrics", {}).items()}
        trainer._logger_connector._callback_metrics.update(metrics)
        if self._resumes_at:
            trainer.should_stop = saved["should_stop"]
        if getattr(self._fit, "restarted_on_epoch_end", False) and done.is_last_batch:
            # With `max_steps`, Lightning would count an empty epoch, and so leave out the order and rate of the next.
            self._fit.epoch_progress.increment_completed()
            self._resumes_at = AFTER_EPOCH
        if self._resumes_at == AFTER_EPOCH:
            self.end_restart()
        elif is_rewound:
            self._resumes_at = _BEFORE_STEP
        elif self._epoch.restarting and done.total.completed == done.total.processed - 1 and not done.is_last_batch:
            self._resumes_at = AFTER_BATCH  # ModelCheckpoint has saved at the end of a batch

    def _begin_epoch(self, fetcher: Any) -> None:
        type(self._epoch).on_run_start(self._epoch, fetcher)
        count_begun_epoch(self._fit)
        resumes_at, self._resumes_at = self._resumes_at, ""
        if resumes_at in (AFTER_BATCH, _BEFORE_STEP):
            if getattr(self._epoch, "restarted_on_train_batch_end", False):
                self._epoch._batches_that_stepped -= 1  # Lightning has made up for what follows a step
            self.end_restart()
        if resumes_at == AFTER_BATCH:
            self._after_batch(fetcher)

    def end_restart(self) -> None:
        """From here on, Lightning behaves as in a run that was not interrupted."""
        for loop in (self._fit, self._epoch, self._epoch.val_loop):
            loop._restarting = False
            getattr(loop, "on_iteration_done", lambda: None)()  # since Lightning 2.5

    def _after_batch(self, fetcher: Any) -> None:
        if self.must_stop:
            self._save_at(AFTER_BATCH)
            if not self._epoch._is_training_done:
                leave()  # `trainer.should_stop` would close the epoch, and `min_epochs` overrides it
        type(self._epoch).on_advance_end(self._epoch, fetcher)

    def _after_epoch(self) -> None:
        type(self._fit).on_advance_end(self._fit)
        if self.must_stop:
            self._save_at(AFTER_EPOCH)
            leave()

    def _save_at(self, place: str) -> None:
        self._saves_at = place
        try:
            self._save()
        finally:
            self._saves_at = ""
