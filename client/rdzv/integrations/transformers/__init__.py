"""Report the progress of a trainer of Hugging Face Transformers, and stop it between two steps, as `import rdzv` does.

from rdzv.integrations.transformers import RendezvousCallback

trainer = Trainer(..., callbacks=[RendezvousCallback()])
trainer.train(resume_from_checkpoint=rdzv.latest_checkpoint(output_dir))
"""

from __future__ import annotations

import functools
import logging
import signal
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

from transformers import Trainer, TrainerCallback
from transformers.trainer_utils import get_last_checkpoint

from rdzv.api.reporting import progress
from rdzv.api.stopping import leave, should_stop
from rdzv.compat import patching
from rdzv.compat.swallowed import suppress
from rdzv.integrations.phases import CurrentPhase
from rdzv.integrations.transformers.batch import RECORD, RECORD_VERSION, GlobalBatch, keeping
from rdzv.page import mine, sigterm
from rdzv.page.layout import Word

__all__ = ["RECORD", "RECORD_VERSION", "RendezvousCallback"]


log = logging.getLogger(__name__)


class RendezvousCallback(TrainerCallback):  # type: ignore[misc]  # it has no types here
    """Reports steps, evaluations and checkpoints, saves and stops in a drain, and keeps the global batch."""

    def __init__(self) -> None:
        self.numbers_steps = True  # False: --rescue repeats the last step of a training that had ended
        self.puts_off_stop: Callable[[], bool] = bool  # True: --rescue needs one more step before a stop
        self._phase = CurrentPhase()
        self._has_steps = False  # a training runs, and has made a step
        self._evaluated = 0  # batches of the present evaluation
        self._drained: Any = None  # the trainer's control, from the step at which it must stop
        self._ends_epoch = self._has_saved = self._was_due = False  # at this step
        self._batch: GlobalBatch | None = None  # during `train()`
        _wrap_train()

    def on_init_end(self, args: Any, *_: Any, **__: Any) -> None:
        _wrap_train()  # for a callback that was made in another process

    def on_train_begin(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        if self._batch is not None:
            self._batch.begin(state)
        if getattr(args, "enable_jit_checkpoint", False) and args.world_size > 1:
            _replace_save_on_sigterm(args)

    def on_epoch_begin(self, *_: Any, **__: Any) -> None:
        if self._has_saved:
            leave()

    def on_substep_end(self, *_: Any, **__: Any) -> None:
        if self._has_steps:
            progress()

    def on_step_end(self, _: Any, state: Any, control: Any, **__: Any) -> None:
        self._has_steps = True
        if self._phase.is_open:
            self._phase.end()
        progress(step=state.global_step if self.numbers_steps else None)
        if should_stop() and not self.puts_off_stop():
            self._was_due, control.should_save, self._drained = control.should_save, True, control
            self._ends_epoch = float(state.epoch).is_integer() or state.global_step >= state.max_steps
        if control.should_evaluate or control.should_save:
            self._begin_next_phase(control)

    def go_on(self) -> None:
        """Take back the stop of this step. A rescue calls this if the script handles the stop by itself."""
        self._drained.should_save, self._drained = self._was_due, None

    def on_save(self, *_: Any, **__: Any) -> None:
        self._phase.end()
        if self._drained is not None:
            self._has_saved = self._drained.should_epoch_stop = True

    def on_epoch_end(self, _: Any, __: Any, control: Any, **___: Any) -> None:
        if self._has_saved and not self._ends_epoch:
            leave()  # the trainer would treat the epoch as complete, and then remove the checkpoint of the drain
        self._begin_next_phase(control)

    def on_prediction_step(self, *_: Any, eval_dataloader: Any = None, **__: Any) -> None:
        self._evaluated += 1
        if self._has_steps:
            progress()
        batches = 0
        with suppress(TypeError):
            batches = len(eval_dataloader)
        if self._evaluated in (1, batches):  # metrics are computed after the last batch, without any progress
            self._phase.begin("evaluation", is_paced=self._has_steps and self._evaluated != batches)

    def on_evaluate(self, _: Any, __: Any, control: Any, **___: Any) -> None:
        self._evaluated = 0
        if self._has_steps:  # with save_strategy="best", the trainer decides about a checkpoint after this
            self._phase.begin("checkpoint")
        else:
            self._phase.end()

    def on_predict(self, *_: Any, **__: Any) -> None:
        self._evaluated = 0
        self._phase.end()

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        if self._phase.is_open:  # the trainer has decided against a checkpoint
            self._phase.end()

    def on_log(self, *_: Any, logs: dict[str, Any] | None = None, **__: Any) -> None:
        if logs is not None and "train_runtime" in logs:  # then it loads the best model, and removes other checkpoints
            leave()
            progress(done=True)

    def on_train_end(self, *_: Any, **__: Any) -> None:
        self._has_steps = False
        self._phase.end()
        progress(done=True)
        leave()

    def _begin_next_phase(self, control: Any) -> None:
        """The trainer evaluates first, if it does both."""
        if control.should_evaluate:
            self._phase.begin("evaluation", is_paced=self._has_steps)
        elif control.should_save:
            self._phase.begin("checkpoint")


def _replace_save_on_sigterm(args: Any) -> None:
    """With `enable_jit_checkpoint`, each rank saves 3 s after its own SIGTERM. Ranks that are at different steps by
    then deadlock, and nothing is saved. A drain saves at an agreed step."""
    if (page := mine.page()) is None:
        return
    if not page.words[Word.SIGTERM]:
        if args.process_index == 0:
            log.warning("rdzv: with enable_jit_checkpoint, ranks can deadlock and save nothing. Add --drain-grace=60")
    elif type(getattr(signal.getsignal(signal.SIGTERM), "__self__", None)).__name__ == "CheckpointManager":
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        sigterm.protect_worker(page)


def callback_of(trainer: Any) -> RendezvousCallback | None:
    return next((it for it in trainer.callback_handler.callbacks if isinstance(it, RendezvousCallback)), None)


def train_with_callback(
    train: Callable[..., Any], trainer: Any, resume_from_checkpoint: Any = None, *more: Any, **named: Any
) -> Any:
    """Call `Trainer.train`, and let a trainer that has the callback keep its global batch. Others run as before."""
    if (ours := callback_of(trainer)) is None:
        return train(trainer, resume_from_checkpoint, *more, **named)
    is_trial = named.get("trial", more[0] if more else None) is not None  # it gets its model and its batch later
    with nullcontext() if is_trial else keeping(trainer, checkpoint_of(trainer, resume_from_checkpoint)) as ours._batch:
        return train(trainer, resume_from_checkpoint, *more, **named)


def checkpoint_of(trainer: Any, resume_from_checkpoint: Any) -> str | None:
    """Return the checkpoint that this argument of `Trainer.train` names."""
    found = get_last_checkpoint(trainer.args.output_dir) if resume_from_checkpoint is True else resume_from_checkpoint
    return found or None


@functools.cache
def _wrap_train() -> None:
    if not hasattr(Trainer.train, "rdzv_hook"):  # that wrapper calls `train_with_callback` once it knows the checkpoint
        patching.wrap(Trainer, "train", train_with_callback)
