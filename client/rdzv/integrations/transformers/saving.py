"""Let an unchanged Trainer save one of its own checkpoints on request. See rdzv.integrations.requested.

It saves after the evaluation and the regular checkpoint of its step, so a resume leaves out neither. A small file in
the folder marks it as ours. The trainer's rotation does not see such folders, so it keeps those that it would have
kept.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import IterableDataset, SequentialSampler
from transformers import trainer as trainer_module
from transformers import trainer_utils

from rdzv.compat import patching
from rdzv.compat.swallowed import suppress
from rdzv.integrations import keeper, requested
from rdzv.integrations.private_names import missing
from rdzv.integrations.requested import NotSaved, Request
from rdzv.integrations.transformers.private import NAMES, OF_SAVING, OLD_LISTER

PASSING, KEPT = "rdzv_requested", "rdzv_kept"  # the marks. A later save removes only a checkpoint with the first one
_PREFIX = f"{trainer_utils.PREFIX_CHECKPOINT_DIR}-"


def attach(stack: ExitStack, trainer: Any) -> None:
    """Follow the requests during one call of `train()`."""
    if not requested.enter(stack):
        return
    listers = [(it, "sort_checkpoints") for it in (trainer_utils, trainer_module) if hasattr(it, "sort_checkpoints")]
    listers += [(type(trainer), OLD_LISTER)] if hasattr(trainer, OLD_LISTER) else []
    if path := missing(OF_SAVING, {"trainer": trainer}) or ("" if listers else "sort_checkpoints"):
        requested.allow(f"this version of Transformers has no {path}")
        return
    saves = _Saves(trainer)
    for owner, name in listers:
        stack.enter_context(patching.wrap(owner, name, _without_ours))
    NAMES.wrap(stack, trainer.callback_handler, "on_train_begin", saves.begin)
    NAMES.wrap(stack, trainer, "_maybe_log_save_evaluate", saves.after_step)
    NAMES.wrap(stack, trainer, "_save_checkpoint", saves.save_checkpoint)


def obstacle(trainer: Any) -> str:
    """Return why a checkpoint of any step would not resume exactly, or is not wanted. Empty: it would, and is."""
    args = trainer.args
    if args.save_strategy not in ("steps", "epoch"):
        return f"its Trainer has save_strategy={getattr(args.save_strategy, 'value', args.save_strategy)}"
    if option := next((name for name in ("save_only_model", "ignore_data_skip") if getattr(args, name)), ""):
        return f"its Trainer has {option}, so a resume would not continue the same training"
    if trainer.hp_search_backend is not None:
        return "its Trainer searches for hyperparameters"
    if not isinstance(trainer.train_dataset, IterableDataset) and not _repeats_order(trainer):
        return "its sampler would finish the epoch in another order after a resume"
    return requested.other_size(args.world_size)


def _repeats_order(trainer: Any) -> bool:
    """Return whether the order of an epoch follows from a seed, and not from the state of torch's generator."""
    part = trainer.callback_handler.train_dataloader
    while True:
        inner = (getattr(part, name, None) for name in ("batch_sampler", "sampler"))
        if (part := next((it for it in inner if it is not None), None)) is None:
            return False
        if type(part) is SequentialSampler or hasattr(part, "set_epoch") or getattr(part, "seed", None) is not None:
            return True


def _is_within_generation(trainer: Any) -> bool:
    """GRPO trains several steps on the completions of one generation, which no checkpoint has."""
    if not (batches := getattr(trainer.args, "steps_per_generation", None)):
        return False
    with suppress(TypeError, ZeroDivisionError):
        return bool(getattr(trainer, "_step", 0) % (batches * getattr(trainer, "num_iterations", 1)))
    return True


def is_ours(folder: str | Path) -> bool:
    """Return whether this checkpoint was saved on request."""
    return any(os.path.exists(os.path.join(folder, mark)) for mark in (PASSING, KEPT))


def _identity(folder: Path) -> bytes:
    """Return the content of a mark. A checkpoint that the user has copied or moved is not ours to remove."""
    return os.fsencode(folder.resolve())


def _without_ours(stock: Callable[..., list[str]], /, *args: Any, **named: Any) -> list[str]:
    return [folder for folder in stock(*args, **named) if not is_ours(folder)]


class _Saves:
    """The saves of one call of `train()`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._can_save = self._is_stream = self._is_requested = False
        self._step = self._saved_step = -1  # the last one, and the last one with a regular checkpoint

    def begin(self, stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        result = stock(*args, **named)
        why = "its Trainer is of an unknown kind"
        with suppress(Exception):  # these objects are the script's
            self._is_stream = not trainer_utils.has_length(self._trainer.callback_handler.train_dataloader)
            why = obstacle(self._trainer)
        self._can_save, self._step = not why, self._trainer.state.global_step
        requested.allow(why)
        if self._can_save:
            requested.survive_notice()
        return result

    def after_step(self, stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        """Stands for the method that logs, evaluates and saves after each step, and again after each epoch."""
        result = stock(*args, **named)
        if not self._can_save:
            return result
        trainer, state, control = self._trainer, self._trainer.state, self._trainer.control
        is_after_epoch, self._step = state.global_step == self._step, state.global_step
        epoch = state.epoch or 0
        if self._is_stream and (is_after_epoch or epoch >= 1 or trainer.accelerator.gradient_state.end_of_dataloader):
            self._can_save = False
            requested.allow("its stream has ended once, and a resume would skip the batches of all its passes")
        elif control.should_training_stop or _is_within_generation(trainer):
            pass
        elif is_after_epoch or not (control.should_epoch_stop or epoch % 1 == 0):  # else the epoch's end follows
            requested.after_step(self._save_on_request)
        return result

    def save_checkpoint(self, stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        """Stands for the method that writes a checkpoint."""
        trainer = self._trainer
        is_regular = not self._is_requested and trainer.hp_search_backend is None
        with suppress(OSError):
            for mark in (PASSING, KEPT) if is_regular and trainer.args.should_save else ():
                (self._target() / mark).unlink(missing_ok=True)  # the trainer writes its own one there
        with requested.timed():
            result = stock(*args, **named)
        if is_regular:
            self._saved_step = trainer.state.global_step
            if trainer.args.save_total_limit:
                self._remove_earlier()
        return result

    def _target(self) -> Path:
        return Path(self._trainer._get_output_dir(trial=None), f"{_PREFIX}{self._trainer.state.global_step}")

    def _save_on_request(self, request: Request) -> Path:
        trainer, state, target = self._trainer, self._trainer.state, self._target()
        if self._saved_step == state.global_step:
            request.begin()
            return target
        is_best = getattr(state, "best_global_step", None) == state.global_step
        hindrance = "the trainer would take this checkpoint for its best one" if is_best else ""
        request.begin(f"{target} exists already" if os.path.lexists(target) else hindrance)
        try:
            request.publish(target, lambda staged: self._write(staged, KEPT if request.keeps else PASSING), _move)
        except NotSaved:
            if trainer.args.should_save and not is_ours(target):  # a subclass has begun it, and a resume would take it
                shutil.rmtree(target, ignore_errors=True)
            raise
        self._remove_earlier()
        trainer.control = trainer.callback_handler.on_save(trainer.args, state, trainer.control)
        return target

    def _write(self, staged: Path, mark: str) -> None:
        trainer, args, folder = self._trainer, self._trainer.args, str(staged.parent)
        with ExitStack() as stack:
            stack.enter_context(patching.replace(self, "_is_requested", True))
            NAMES.replace(stack, trainer, "_get_output_dir", lambda *_, **__: folder)
            for name, value in (("output_dir", folder), ("push_to_hub", False), ("save_total_limit", None)):
                NAMES.replace(stack, args, name, value)
            trainer._save_checkpoint(trainer.model_wrapped, None)
        if args.should_save:
            if (staged / trainer_module.TRAINING_ARGS_NAME).exists():  # it has the values from above
                torch.save(args, staged / trainer_module.TRAINING_ARGS_NAME)
            (staged / mark).write_bytes(_identity(self._target()))

    def _remove_earlier(self) -> None:
        """Remove our passing checkpoints before this step, whose own checkpoint is whole."""
        trainer, target = self._trainer, self._target()
        if not (trainer.args.should_save and requested.may_remove()):
            return
        with suppress(OSError):
            if not (target / trainer_module.TRAINER_STATE_NAME).exists():
                return
            best = Path(trainer.state.best_model_checkpoint or "").name
            for folder in [mark.parent for mark in target.parent.glob(f"{_PREFIX}*/{PASSING}")]:
                step = folder.name.removeprefix(_PREFIX)
                is_earlier = step.isdecimal() and int(step) < trainer.state.global_step
                if is_earlier and folder.name != best and (folder / PASSING).read_bytes() == _identity(folder):
                    shutil.rmtree(folder)


def _move(staged: Path, target: Path) -> None:
    if target.is_dir() and not is_ours(target):  # a subclass has written its own files there during this save
        for entry in target.iterdir():
            entry.rename(staged / entry.name)
    staged.rename(target)


keeper.hide_from_children(_Saves)
