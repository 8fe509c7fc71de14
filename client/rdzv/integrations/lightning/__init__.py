"""Report the progress of a Lightning trainer, and stop it between two steps, as `import rdzv` does.

from rdzv.integrations.lightning import RendezvousCallback

trainer = Trainer(callbacks=[ModelCheckpoint("saved"), RendezvousCallback(checkpoint="saved/stopped.ckpt")])
trainer.fit(model, ckpt_path=rdzv.latest_checkpoint("saved"))
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from rdzv.api.reporting import progress
from rdzv.api.stopping import leave, should_stop
from rdzv.compat.swallowed import suppress
from rdzv.integrations.lightning import loader as loaders
from rdzv.integrations.lightning.batch import FitBatch
from rdzv.integrations.lightning.loop import FitSteps
from rdzv.integrations.lightning.parts import FitParts
from rdzv.integrations.phases import CurrentPhase

# Both names are in use, and a trainer of one package accepts only its own callbacks.
if TYPE_CHECKING or "lightning.pytorch" in sys.modules or "pytorch_lightning" not in sys.modules:
    from lightning.pytorch.callbacks import Callback
else:
    from pytorch_lightning.callbacks import Callback


log = logging.getLogger(__name__)


class RendezvousCallback(FitParts, Callback):  # type: ignore[misc]  # it has no types here
    """Reports batches, evaluations and checkpoints, saves and stops in a drain, and keeps the global batch."""

    def __init__(self, checkpoint: str | None = None) -> None:
        """`checkpoint`: where the state is saved when this node or another one is drained. All nodes must see this
        path. None: the workers do not save their state then, and are stopped at once."""
        FitParts.__init__(self)
        self.checkpoint = checkpoint
        self.numbers_steps = True  # False: --rescue repeats the last step of a training that had ended
        self.puts_off_stop: Callable[[], bool] = bool  # True: --rescue needs one more step before a stop
        self._phase = CurrentPhase()
        self._total: dict[str, Any] = {}
        self._step = 0  # before the present batch

    @property
    def must_stop(self) -> bool:
        """Whether the loop stops after the present batch, for a drain."""
        return self._parts is not None and self._parts[1].must_stop

    def go_on(self) -> None:
        """Take back the stop of this batch. A rescue calls this if the script handles the stop by itself."""
        if self._parts is not None:
            self._parts[1].must_stop = False

    def end_restart(self) -> None:
        """Let Lightning go on as in a run that was not interrupted. A rescue calls this before its replayed step."""
        if self._parts is not None:
            self._parts[1].end_restart()

    def _make_parts(self, trainer: Any) -> tuple[FitBatch, FitSteps]:
        return FitBatch(trainer), FitSteps(trainer, lambda: self._save(trainer))

    def on_train_start(self, trainer: Any, *_: Any) -> None:
        FitParts.on_train_start(self, trainer)
        if self.checkpoint and trainer.is_global_zero and (line := loaders.problem(trainer.train_dataloader)):
            log.warning("%s", line)
        self._step = trainer.global_step
        with suppress(Exception):  # it is unknown if the number of batches in a step changes, or without an end
            self._total = {"total": int(trainer.estimated_stepping_batches)}

    def on_train_epoch_start(self, *_: Any) -> None:
        self._phase.end()

    def on_train_batch_start(self, *_: Any, **__: Any) -> None:
        if self._phase.is_open:  # a checkpoint has no callback at its end
            self._phase.end()

    def on_train_batch_end(self, trainer: Any, *_: Any, **__: Any) -> None:
        step = trainer.global_step
        has_stepped = step != self._step
        self._step = step
        # A batch that only accumulates would report the step before, as if a resumed job had gone back.
        progress(step=step if has_stepped and self.numbers_steps else None, **self._total)
        # A checkpoint has no gradients, so the loop stops only after an optimizer step.
        if self.checkpoint is not None and should_stop() and has_stepped and self._parts is not None:
            self._parts[1].must_stop = not self.puts_off_stop()

    def _save(self, trainer: Any) -> None:
        trainer.save_checkpoint(self.checkpoint)  # on all ranks, because some strategies save together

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
