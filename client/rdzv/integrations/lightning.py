"""Report the progress of a Lightning trainer, and stop it between two steps, as `import rdzv` does.

from rdzv.integrations.lightning import RendezvousCallback

trainer = Trainer(callbacks=[ModelCheckpoint("saved"), RendezvousCallback(checkpoint="saved/stopped.ckpt")])
trainer.fit(model, ckpt_path=rdzv.latest_checkpoint("saved"))
"""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

from rdzv.integrations import lightning_loader
from rdzv.integrations.global_batch import Batch, describe, kept
from rdzv.integrations.phases import CurrentPhase
from rdzv.reporting import progress
from rdzv.stopping import leave, should_stop

# Both names are in use, and a trainer of one package accepts only its own callbacks.
if TYPE_CHECKING or "lightning.pytorch" in sys.modules or "pytorch_lightning" not in sys.modules:
    from lightning.pytorch.callbacks import Callback
else:
    from pytorch_lightning.callbacks import Callback

log = logging.getLogger(__name__)


class RendezvousCallback(Callback):  # type: ignore[misc]  # it has no types here
    """Reports batches, evaluations and checkpoints, saves and stops in a drain, and keeps the global batch."""

    def __init__(self, checkpoint: str | None = None) -> None:
        """`checkpoint`: where the state is saved when this node or another one is drained. All nodes must see this
        path. None: the workers do not save their state then, and are stopped at once."""
        self._checkpoint = checkpoint
        self._phase = CurrentPhase()
        self._total: dict[str, Any] = {}
        self._step = 0  # before the present batch
        self._batch: Batch | None = None  # of this training, or of the checkpoint that it resumes
        self._is_resumed = self._has_counted_steps = self._has_saved = False

    def state_dict(self) -> dict[str, Any]:
        return {} if self._batch is None else {"batch": asdict(self._batch)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        if "batch" in state_dict:
            self._batch, self._is_resumed = Batch(**state_dict["batch"]), True

    def on_fit_start(self, trainer: Any, *_: Any) -> None:
        # Only `estimated_stepping_batches` loads the data this early. A schedule then depends on the accumulation.
        self._has_counted_steps = trainer.train_dataloader is not None

    def on_train_start(self, trainer: Any, *_: Any) -> None:
        before, accumulated = self._batch if self._is_resumed else None, trainer.accumulate_grad_batches
        per_worker = getattr(trainer.train_dataloader, "batch_size", None) or 0
        now = Batch(workers=trainer.world_size, per_worker=per_worker, asked=accumulated, accumulated=accumulated)
        if before is not None:
            is_resized = before.workers != now.workers or before.accumulated != before.asked
            if not _can_accumulate(trainer):
                before = replace(before, accumulated=accumulated)
            elif is_resized and not self._has_counted_steps:
                now = kept(before, now)
            if now.size == before.size and now.accumulated != before.accumulated:
                _scale_position(trainer, before.accumulated, now.accumulated)
            trainer.accumulate_grad_batches = now.accumulated
            if trainer.is_global_zero and (line := describe(before, now)):
                log.warning("%s", line)
        lightning_loader.skip_trained(trainer)
        if self._checkpoint and trainer.is_global_zero and (line := lightning_loader.problem(trainer.train_dataloader)):
            log.warning("%s", line)
        self._batch, self._is_resumed, self._step = now, False, trainer.global_step
        with suppress(Exception):  # it is unknown if the number of batches in a step changes, or without an end
            self._total = {"total": int(trainer.estimated_stepping_batches)}

    def on_train_epoch_start(self, *_: Any) -> None:
        if self._has_saved:
            leave()

    def on_train_batch_start(self, *_: Any, **__: Any) -> None:
        self._phase.end()  # a checkpoint has no callback at its end
        if self._has_saved:
            leave()  # `trainer.should_stop` would close the epoch, and `min_epochs` overrides it

    def on_train_batch_end(self, trainer: Any, *_: Any, **__: Any) -> None:
        progress(step=trainer.global_step, **self._total)
        has_stepped, self._step = trainer.global_step != self._step, trainer.global_step
        if self._checkpoint is not None and should_stop() and has_stepped:  # a checkpoint has no gradients
            self._has_saved = True
            trainer.save_checkpoint(self._checkpoint)  # on all ranks, because some strategies save together

    def on_validation_start(self, *_: Any, **__: Any) -> None:
        self._phase.begin("evaluation")

    def on_validation_end(self, *_: Any, **__: Any) -> None:
        self._phase.end()

    def on_save_checkpoint(self, *_: Any, **__: Any) -> None:
        self._phase.begin("checkpoint")

    def on_fit_end(self, *_: Any, **__: Any) -> None:
        self._phase.end()
        progress(done=True)
        leave()


def _can_accumulate(trainer: Any) -> bool:
    """Return whether nothing else controls the accumulation."""
    is_scheduled = any(hasattr(it, "get_accumulate_grad_batches") for it in trainer.callbacks)
    is_automatic = trainer.lightning_module.automatic_optimization
    return bool(is_automatic and not is_scheduled and not trainer.strategy.handles_gradient_accumulation)


def _scale_position(trainer: Any, before: int, now: int) -> None:
    """Count the batches of the resumed epoch by the new accumulation, so that its steps and its end stay in place."""
    done = trainer.fit_loop.epoch_loop.batch_progress
    ready = trainer.num_training_batches if done.is_last_batch else done.current.ready // before * now
    if ready != float("inf"):
        more = ready - done.current.ready
        for name in ("ready", "started", "processed", "completed"):
            setattr(done.current, name, getattr(done.current, name) + more)
