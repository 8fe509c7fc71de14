"""Report the progress of a Lightning trainer, and stop it between two steps, as `import rdzv` does.

from rdzv.integrations.lightning import RendezvousCallback

trainer = Trainer(callbacks=[ModelCheckpoint("saved"), RendezvousCallback(checkpoint="saved/stopped.ckpt")])
trainer.fit(model, ckpt_path=rdzv.latest_checkpoint("saved"))
"""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from rdzv.integrations.phases import CurrentPhase
from rdzv.reporting import progress
from rdzv.stopping import leave, should_stop

# Both names are in use, and a trainer of one package accepts only its own callbacks.
if TYPE_CHECKING or "lightning.pytorch" in sys.modules or "pytorch_lightning" not in sys.modules:
    from lightning.pytorch.callbacks import Callback
else:
    from pytorch_lightning.callbacks import Callback


class RendezvousCallback(Callback):  # type: ignore[misc]  # it has no types here
    """Reports each batch. Evaluations and checkpoints are phases."""

    def __init__(self, checkpoint: str | None = None) -> None:
        """`checkpoint`: where the state is saved when this node or another one is drained. All nodes must see this
        path. None: the workers do not save their state then, and are stopped at once."""
        self._checkpoint = checkpoint
        self._phase = CurrentPhase()
        self._total: dict[str, Any] = {}

    def on_train_start(self, trainer: Any, *_: Any) -> None:
        with suppress(Exception):  # it is unknown if the number of batches in a step changes, or without an end
            self._total = {"total": int(trainer.estimated_stepping_batches)}

    def on_train_batch_start(self, *_: Any, **__: Any) -> None:
        self._phase.end()  # a checkpoint has no callback at its end

    def on_train_batch_end(self, trainer: Any, *_: Any, **__: Any) -> None:
        progress(step=trainer.global_step, **self._total)
        if self._checkpoint is not None and should_stop():
            trainer.save_checkpoint(self._checkpoint)  # on all ranks, because some strategies save together
            trainer.should_stop = True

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
