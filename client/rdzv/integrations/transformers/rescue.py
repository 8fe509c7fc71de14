"""Rescue a Trainer of Transformers, or of a subclass."""

from __future__ import annotations

import copy
import dataclasses
import json
import os
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import huggingface_hub.utils
import torch
import transformers
from transformers import TrainerCallback
from transformers.trainer_utils import get_last_checkpoint

from rdzv.integrations.deepspeed import rescue as deepspeed
from rdzv.integrations.transformers import RendezvousCallback, callback_of, train_with_callback
from rdzv.integrations.transformers.batch import recording_in
from rdzv.integrations.transformers.description import describe, saved_embeddings
from rdzv.integrations.transformers.fetches import Fetches
from rdzv.integrations.transformers.private import NAMES, SUMS
from rdzv.rescue import launcher, rehearsal
from rdzv.rescue.draws import Draws
from rdzv.rescue.folder import HIDDEN
from rdzv.rescue.training import Training, outermost, start_workers
from rdzv.rescue.training_state import TRAINER
from rdzv.state import generators, shards, torch_private
from rdzv.state.values import snapshot
from rdzv.stopping import has_stopped, leave

ADVICE = "resume_from_checkpoint=True would use it"


def train(stock: Callable[..., Any], *more: Any, **named: Any) -> Any:
    """Stands for `Trainer.train` under `--rescue`; see rdzv.bare.hooks."""
    with outermost() as is_outermost:
        return _train(stock, *more, **named) if is_outermost else stock(*more, **named)


def _train(
    stock: Callable[..., Any], trainer: Any, resume_from_checkpoint: Any = None, *more: Any, **named: Any
) -> Any:
    if not launcher.is_open() or not launcher.has_all_workers(trainer.args.world_size):
        return train_with_callback(stock, trainer, resume_from_checkpoint, *more, **named)
    handler, checkpoint = trainer.callback_handler, resume_from_checkpoint or None
    with ExitStack() as stack:
        callback = callback_of(trainer) or RendezvousCallback()
        if is_implicit := callback not in handler.callbacks:
            handler.callbacks.append(callback)
            stack.callback(handler.remove_callback, callback)
        if why := _untested(trainer, named.get("trial", more[0] if more else None)):
            launcher.name_obstacle(why)
            if is_implicit:
                stack.enter_context(recording_in(None))
            return train_with_callback(stock, trainer, checkpoint, *more, **named)
        _keep_from_hub()
        ours = RescueCallback(trainer, callback, stack, leaves=is_implicit)
        try:
            checkpoint = ours.choose(checkpoint)
            if ours.training.is_shared:
                stack.enter_context(recording_in(ours.training.folder.file(".batch")))
            elif is_implicit:
                stack.enter_context(recording_in(None))
            return train_with_callback(stock, trainer, checkpoint, *more, **named)
        except BaseException as error:
            ours.training.fail(error)
            raise


def _untested(trainer: Any, trial: Any) -> str:
    """Return why nothing of this module may be applied to the trainer. Empty: it may."""
    if trial is not None or trainer.args.auto_find_batch_size:
        return "it searches for its batch size" if trial is None else "it is a trial of a search"
    return NAMES.obstacle("Transformers", transformers.__version__, {"trainer": trainer})


def _keep_from_hub() -> None:
    """`push_to_hub` uploads the whole output folder, and the rescue would publish the optimizer's state."""
    patterns = getattr(huggingface_hub.utils, "DEFAULT_IGNORE_PATTERNS", [])
    patterns += [it for it in (f"{HIDDEN}/*", f"*/{HIDDEN}/*") if it not in patterns]


def _obstacle(trainer: Any) -> str:
    if trainer.is_deepspeed_enabled and (why := deepspeed.obstacle(trainer.model_wrapped)):
        return why
    if trainer.is_fsdp_enabled and not any(map(shards.is_distributed, trainer.model.parameters())):
        return "FSDP1 is not covered"
    return "with ignore_data_skip it would repeat samples" if trainer.args.ignore_data_skip else ""


def _settings(args: Any) -> dict[str, Any]:
    return {name: it for name, it in list(vars(args).items()) if type(it) in (bool, int, float, str)}


class RescueCallback(TrainerCallback):  # type: ignore[misc]  # it has no types here
    """The last callback of one call of `train()`, and the `Framework` of its `Training`."""

    def __init__(self, trainer: Any, callback: RendezvousCallback, stack: ExitStack, *, leaves: bool) -> None:
        """`stack` takes all changes of the trainer back. `leaves`: an agreed stop writes no regular checkpoint."""
        self.training = Training()
        self._trainer, self._callback, self._stack, self._leaves = trainer, callback, stack, leaves
        self._resumes = self._has_evaluated = self._was_skipped = False
        self._fetches = Fetches()
        self._draws: Draws | None = None  # of a stream that this process reads
        self._arguments: dict[str, Any] = {}  # at the beginning
        self._epoch_random: list[Any] = []  # of each rank: the random state, and whether the loader draws a seed
        self._epoch = self._epoch_steps = self._steps_in_epoch = 0
        trainer.callback_handler.callbacks.append(self)
        stack.callback(trainer.callback_handler.remove_callback, self)
        stand_ins: tuple[tuple[Any, str, Callable[..., Any]], ...] = (
            (trainer.callback_handler, "on_optimizer_step", self._after_update),
            (trainer.callback_handler, "on_train_end", self._end),
            (trainer, "_init_training_state", self._find_position),
            (trainer, "_save_checkpoint", self._save),
            (trainer, "_finalize_training", self._finish),
        )
        for target, name, method in stand_ins:
            NAMES.wrap(stack, target, name, method)

    def choose(self, asked: Any) -> Any:
        """Return the value of `resume_from_checkpoint`."""
        trainer, args, path = self._trainer, self._trainer.args, asked
        if asked is True:
            path = get_last_checkpoint(args.output_dir) if os.path.isdir(args.output_dir) else None
        path = None if path is None else os.fspath(path)
        chosen = self.training.choose(trainer.model, describe(trainer), path, asks_newest=asked is True, advice=ADVICE)
        saved = self.training.saved
        self._resumes = saved is not None or chosen != path
        if not self._resumes:
            return asked
        NAMES.replace(self._stack, args, "eval_on_start", False)
        if saved is None:
            return chosen
        # The trainer gets only its position. The replayed step restores all else.
        for name in ("_load_from_checkpoint", "_load_callback_state", "_load_optimizer_and_scheduler"):
            NAMES.replace(self._stack, trainer, name, lambda *_, **__: None)
        folder = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="rdzv-rescue-"))

        def load(stock: Callable[..., Any], engine: Any, path: str, **named: Any) -> Any:
            return None if path == folder else stock(engine, path, **named)  # the best checkpoint, at the end

        NAMES.wrap(self._stack, transformers.trainer, "deepspeed_load_checkpoint", load)
        Path(folder, "trainer_state.json").write_text(saved["more"]["state"])
        return folder

    def on_train_begin(self, args: Any, state: Any, *_: Any, train_dataloader: Any = None, **__: Any) -> None:
        trainer, training = self._trainer, self.training
        if self._resumes:  # by itself the trainer forgets the patience of early stopping
            for name, callbacks in self._exportable().items():
                states = state.stateful_callbacks.get(name, [])
                states = states[-len(callbacks) :] if isinstance(states, list) else [states]
                for callback, saved in zip(callbacks, states, strict=False):
                    vars(callback).update(saved.get("attributes", {}))
        others = [it for it in trainer.callback_handler.callbacks if it is not self]
        holders = [(TRAINER, trainer), ("model", trainer.model), *((type(it).__name__, it) for it in others)]
        optimizer, obstacle = trainer.optimizer, _obstacle(trainer)
        if trainer.is_deepspeed_enabled and not obstacle:
            wait = partial(training.wait_for_copy, is_update=True)
            optimizer = deepspeed.follow(trainer.model_wrapped, self._stack, wait)
        training.begin(self, trainer.model, optimizer, holders, obstacle)
        own = training.saved_rank_state()["framework"] if training.saved is not None else {}
        self._arguments = _settings(args)
        start_workers([train_dataloader] if own else ())  # the rest of this epoch has another loader
        if own.get("has_evaluated") and args.dataloader_persistent_workers:
            names = trainer.eval_dataset if isinstance(trainer.eval_dataset, dict) else [None]
            start_workers(trainer.get_eval_dataloader(name) for name in names)
        if training.is_armed:
            self._follow_loader(getattr(train_dataloader, "base_dataloader", train_dataloader), own)

    def _follow_loader(self, loader: Any, own: dict[str, Any]) -> None:
        trainer, training = self._trainer, self.training
        is_read_here = isinstance(loader, torch.utils.data.DataLoader) and not loader.num_workers
        if is_read_here and isinstance(loader.dataset, torch.utils.data.IterableDataset):
            draws = self._draws = Draws(training.folder)

            def before(data_set: object, _: object) -> None:
                if data_set is loader.dataset:
                    draws.before_batch(is_replayed=training.is_replaying)

            def collate(stock: Callable[[Any], Any], samples: Any) -> Any:
                batch = stock(samples)
                draws.after_batch(is_replayed=training.is_replaying)
                return batch

            self._stack.callback(torch_private.before_each_fetch(before))
            NAMES.wrap(self._stack, loader, "collate_fn", collate)
        elif is_read_here:
            self._fetches.resumed = own.get("before_prefetch")
            NAMES.wrap(self._stack, loader, "collate_fn", self._fetches.collate)
            NAMES.wrap(self._stack, trainer, "get_batch_samples", self._fetches.fetch)

        def fetch(stock: Callable[..., Any], *more: Any, **named: Any) -> Any:
            found = stock(*more, **named)
            for batch in found[0]:
                training.batches.note(batch, [loader])
            return found

        NAMES.wrap(self._stack, trainer, "get_batch_samples", fetch)

    def on_epoch_begin(self, args: Any, *_: Any, train_dataloader: Any = None, **__: Any) -> None:
        self._keep_epoch_random(args, train_dataloader)
        if self._draws is not None:
            self._draws.begin_epoch(self._epoch, is_replayed=self.training.is_replaying)

    def _keep_epoch_random(self, args: Any, train_dataloader: Any) -> None:
        """A sampler may draw its order from the default generator, as that of `group_by_length` does."""
        loader, saved = getattr(train_dataloader, "base_dataloader", train_dataloader), self.training.saved
        is_persistent = getattr(loader, "persistent_workers", False)
        if saved is None:
            draws_seed = not (is_persistent and self._epoch_random)
            self._epoch_random = self.training.gather((generators.read(), draws_seed))()
            return
        self._epoch_random = saved["more"]["epoch_random"]
        own = self._epoch_random[args.process_index % len(self._epoch_random)]
        states, draws_seed = own or next(filter(None, self._epoch_random))
        generators.put(states)
        if is_persistent and loader.generator is None:  # only the start of its processes draws one
            loader.generator = torch.Generator().manual_seed(args.seed)
            if draws_seed:
                torch.empty((), dtype=torch.int64).random_()

    def on_step_begin(self, _: Any, state: Any, *__: Any, **___: Any) -> None:
        self._callback.numbers_steps = not self.training.has_ended_before
        mark = copy.copy(state)
        mark.stateful_callbacks = state.stateful_callbacks | {
            name: [snapshot(it.state()) for it in callbacks] if callbacks[1:] else snapshot(callbacks[0].state())
            for name, callbacks in self._exportable().items()
        }
        self.training.begin_step((mark, len(state.log_history), self._odd_position(), self._epoch_random))

    def on_pre_optimizer_step(self, *_: Any, **__: Any) -> None:
        self.training.begin_update()

    def on_step_end(self, _: Any, state: Any, control: Any, **__: Any) -> None:
        self._epoch_steps += 1
        self.training.refresh_snapshot()
        self.training.finalize_snapshot()
        if control.should_evaluate:
            self.training.wait_for_copy()
        if has_stopped() and self.training.save_now() and self._leaves:
            leave()
        rehearsal.after_step(state.global_step, self.training.keep)

    def on_prediction_step(self, *_: Any, **__: Any) -> None:
        self._has_evaluated = True
        self.training.pause()

    def on_epoch_end(self, *_: Any, **__: Any) -> None:
        self._epoch, self._epoch_steps = self._epoch + 1, 0
        self.training.wait_for_copy()

    def rank_state(self) -> dict[str, Any]:
        sums = {name: it for name in SUMS if (it := getattr(self._trainer, name, None)) is not None}
        return {"sums": sums, "has_evaluated": self._has_evaluated, "before_prefetch": self._fetches.before_last}

    def put_rank_state(self, own: dict[str, Any]) -> None:
        self._has_evaluated = own["has_evaluated"]
        for name, value in own["sums"].items():
            setattr(
                self._trainer, name, value.to(self._trainer.args.device, copy=True) if name == "_tr_loss" else value
            )

    def extra_state(self, loop_position: Any) -> dict[str, Any]:
        state, logged, position, epoch_random = loop_position
        fields = dataclasses.asdict(dataclasses.replace(state, log_history=[]))  # it would copy each entry
        text = json.dumps(fields | {"log_history": state.log_history[:logged]}, default=float)
        changed = {name: it for name, it in _settings(self._trainer.args).items() if self._arguments.get(name) != it}
        more = {"position": position, "epoch_random": epoch_random, "arguments": changed}
        return {"state": text, "was_skipped": self._was_skipped, **more}

    def put_extra_state(self, extra: dict[str, Any]) -> list[str]:
        now = _settings(self._trainer.args)
        return [f"args.{name}" for name, it in extra["arguments"].items() if now.get(name) != it]

    def kept_frozen(self) -> list[torch.Tensor]:
        return saved_embeddings(self._trainer.model)

    def stateful(self) -> Sequence[Any]:
        trainer = self._trainer
        counters = deepspeed.Counters(trainer.model_wrapped) if trainer.is_deepspeed_enabled else None
        return [it for it in (trainer.lr_scheduler, trainer.accelerator.scaler, counters) if it is not None]

    def _exportable(self) -> dict[str, list[Any]]:
        found: dict[str, list[Any]] = {}
        for callback in self._trainer.callback_handler.callbacks:
            if isinstance(callback, transformers.trainer_callback.ExportableState):
                found.setdefault(type(callback).__name__, []).append(callback)
        return found

    def _odd_position(self) -> tuple[int, int] | None:
        """Return the epoch and its finished steps, if the trainer would compute others from its step. That is so after
        an epoch of data without a length, or one that a callback has cut short."""
        is_usual = self._epoch * self._steps_in_epoch + self._epoch_steps == self._trainer.state.global_step
        return None if is_usual else (self._epoch, self._epoch_steps)

    # ------------------------------------------------------------------------------------ stand-ins for methods

    def _find_position(self, stock: Callable[..., Any], steps: int, in_epoch: int, *more: Any) -> tuple[int, int]:
        """Return the epoch at which the loop begins, and the batches of it that it skips."""
        (epoch, batches), saved = stock(steps, in_epoch, *more), self.training.saved
        accumulated = self._trainer.args.gradient_accumulation_steps
        if saved is not None and (position := saved["more"]["position"]) is not None:
            epoch, batches = position[0], position[1] * accumulated
        self._epoch, self._epoch_steps, self._steps_in_epoch = epoch, batches // accumulated, in_epoch
        return epoch, batches

    def _after_update(self, hooks: Callable[..., Any], args: Any, state: Any, *more: Any, **named: Any) -> Any:
        """The update has ended before any callback hears of it."""
        optimizer, saved = self._trainer.optimizer, self.training.saved
        if saved is not None and self.training.is_replaying:  # after an overflow of fp16 the schedule makes no step
            optimizer._is_overflow = saved["more"]["was_skipped"]
        self._was_skipped = bool(getattr(optimizer, "step_was_skipped", False))
        self.training.end_update(state.global_step + 1)
        return hooks(args, state, *more, **named)

    def _save(self, stock: Callable[..., Any], *more: Any, **named: Any) -> None:
        if self.training.end is not None:
            return  # it has been written, and the folder may belong to a later training by now
        args, step = self._trainer.args, self._trainer.state.global_step
        can_resume = not args.save_only_model and not args.ignore_data_skip and self._odd_position() is None
        with self.training.saving(os.path.join(args.output_dir, f"checkpoint-{step}"), step, can_resume=can_resume):
            stock(*more, **named)

    def _finish(self, stock: Callable[..., Any], *more: Any, **named: Any) -> Any:
        """The trainer loads its best model here, and removes other checkpoints."""
        self.training.finish()
        if self.training.end is not None:
            self._trainer.state.best_model_checkpoint = None
        return stock(*more, **named)

    def _end(self, hooks: Callable[..., Any], args: Any, state: Any, *more: Any, **named: Any) -> Any:
        if self.training.end is not None:
            state.best_model_checkpoint = self.training.put_end()["best"]
        best = state.best_model_checkpoint
        self.training.keep_end({"best": best}, loaded=best if args.load_best_model_at_end else None)
        return hooks(args, state, *more, **named)
