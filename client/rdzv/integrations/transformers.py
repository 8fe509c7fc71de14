"""Report the progress of a trainer of Hugging Face Transformers, and stop it between two steps, as `import rdzv` does.

from rdzv.integrations.transformers import RendezvousCallback

trainer = Trainer(..., callbacks=[RendezvousCallback()])
trainer.train(resume_from_checkpoint=rdzv.latest_checkpoint(output_dir))
"""

from __future__ import annotations

from typing import Any

from transformers import TrainerCallback

from rdzv.integrations.phases import CurrentPhase
from rdzv.reporting import progress
from rdzv.stopping import leave, should_stop


class RendezvousCallback(TrainerCallback):  # type: ignore[misc]  # it has no types here
    """Reports each step. Checkpoints are phases; evaluations report each batch."""

    def __init__(self) -> None:
        self._phase = CurrentPhase()

    def on_step_end(self, _: Any, state: Any, control: Any, **__: Any) -> None:
        progress(step=state.global_step)
        if should_stop():  # a node is drained
            control.should_save = control.should_training_stop = True
        self._before_save(control)

    def on_epoch_end(self, _: Any, __: Any, control: Any, **___: Any) -> None:
        self._before_save(control)

    def on_substep_end(self, *_: Any, **__: Any) -> None:
        progress()  # a batch of a step with several

    def on_prediction_step(self, *_: Any, **__: Any) -> None:
        progress()

    def on_evaluate(self, _: Any, __: Any, control: Any, **___: Any) -> None:
        self._before_save(control)

    def on_save(self, *_: Any, **__: Any) -> None:
        self._phase.end()

    def on_train_end(self, *_: Any, **__: Any) -> None:
        self._phase.end()
        progress(done=True)
        leave()

    def _before_save(self, control: Any) -> None:
        """Begin the phase of a checkpoint. The trainer evaluates first, if it does both."""
        if control.should_save and not control.should_evaluate:
            self._phase.begin("checkpoint")
