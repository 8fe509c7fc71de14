"""Rescue a Trainer of Transformers, or of a subclass."""

from __future__ import annotations

import copy
import dataclasses
import json
import os
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import huggingface_hub.utils
import torch
import transformers
from transformers import TrainerCallback
from transformers.trainer_utils import get_last_checkpoint

from rdzv.api.stopping import has_stopped
from rdzv.compat import loader_private, patching
from rdzv.compat.fsdp import reshard
from rdzv.integrations.global_batch import FREE
from rdzv.integrations.transformers import RendezvousCallback, callback_of, train_with_callback
from rdzv.integrations.transformers.batch import fixed_in, recording_in
from rdzv.integrations.transformers.private import NAMES, OLD_NAMES, SUMS
from rdzv.rescue.frameworks.deepspeed import rescue as deepspeed
from rdzv.rescue.frameworks.transformers import branching
from rdzv.rescue.frameworks.transformers.description import describe, has_own_save, saved_embeddings
from rdzv.rescue.frameworks.transformers.fetches import Fetches, skip_first_batches
from rdzv.rescue.frameworks.transformers.old_logs import OldLogs, with_old_logs
from rdzv.rescue.frameworks.transformers.old_loop import OldLoop, is_old, running_loop
from rdzv.rescue.frameworks.transformers.position import TrainerPosition
from rdzv.rescue.observer import added_to
from rdzv.rescue.storage.places.folder import HIDDEN
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.adapter import Description, Objects
from rdzv.rescue.worker.data import samplers
from rdzv.rescue.worker.data.draws import Draws
from rdzv.rescue.worker.drivers.trainer import AgreedStop, follow_framework, outermost, start_workers
from rdzv.state import exchange, generators, policy
from rdzv.state.errors import Refused
from rdzv.state.values import snapshot

RESIZED_STREAM = (
    "the job has another size. If its DataLoader workers shuffle the stream, this epoch may repeat or leave out some "
    "samples"
)
ADVICE = "resume_from_checkpoint=True would use it"


def train(stock: Callable[..., Any], *more: Any, **named: Any) -> Any:
    """Stands for `Trainer.train` under `--rescue`; see rdzv.bare.hooks."""
    with outermost() as is_outermost:
        return _train(stock, *more, **named) if is_outermost else stock(*more, **named)


def _train(
    stock: Callable[..., Any], trainer: Any, resume_from_checkpoint: Any = None, *more: Any, **named: Any
) -> Any:
    if not launcher_link.is_open() or not launcher_link.has_all_workers(trainer.args.world_size):
        return train_with_callback(stock, trainer, resume_from_checkpoint, *more, **named)
    handler, checkpoint = trainer.callback_handler, resume_from_checkpoint or None
    with ExitStack() as stack:
        callback = callback_of(trainer) or RendezvousCallback()
        if is_implicit := callback not in handler.callbacks:
            handler.callbacks.append(callback)
            stack.callback(handler.remove_callback, callback)
        if why := exchange.obstacle() or _untested(trainer, named.get("trial", more[0] if more else None)):
            launcher_link.name_obstacle(why)
            if is_implicit:
                stack.enter_context(recording_in(None))
            return train_with_callback(stock, trainer, checkpoint, *more, **named)
        _keep_from_hub()
        ours = TransformersAdapter(trainer, callback, stack, leaves=is_implicit)
        try:
            checkpoint = ours.choose(checkpoint)
            if ours.run.files.is_shared:
                stack.enter_context(recording_in(ours.run.files.folder.file(".batch")))
            elif is_implicit:
                stack.enter_context(recording_in(None))
            return train_with_callback(stock, trainer, checkpoint, *more, **named)
        except BaseException as error:
            ours.run.close(error)
            raise


def _untested(trainer: Any, trial: Any) -> str:
    """Return why nothing of this module may be applied to the trainer. Empty: it may."""
    if trial is not None or trainer.args.auto_find_batch_size:
        return "it searches for its batch size" if trial is None else "it is a trial of a search"
    names = OLD_NAMES if is_old(trainer) else NAMES
    return names.obstacle("Transformers", transformers.__version__, {"trainer": trainer})


def _keep_from_hub() -> None:
    """`push_to_hub` uploads the whole output folder, and the rescue would publish the optimizer's state."""
    patterns = getattr(huggingface_hub.utils, "DEFAULT_IGNORE_PATTERNS", [])
    patterns += [it for it in (f"{HIDDEN}/*", f"*/{HIDDEN}/*") if it not in patterns]


def _obstacle(trainer: Any) -> str:
    if trainer.is_deepspeed_enabled and (why := deepspeed.obstacle(trainer.model_wrapped)):
        return why
    if is_old(trainer) and running_loop() is None:
        return f"the loop of {type(trainer).__name__} is not covered"
    return "with ignore_data_skip it would repeat samples" if trainer.args.ignore_data_skip else ""


def _settings(args: Any) -> dict[str, Any]:
    return {name: it for name, it in list(vars(args).items()) if type(it) in (bool, int, float, str)}


class TransformersAdapter(TrainerCallback):  # type: ignore[misc]  # it has no types here
    """The last callback of one call of `train()`, and the `Adapter` of its run."""

    def __init__(self, trainer: Any, callback: RendezvousCallback, stack: ExitStack, *, leaves: bool) -> None:
        """`stack` takes all changes of the trainer back. `leaves`: an agreed stop writes no regular checkpoint."""
        self.run = follow_framework(self, self._restore_shared)
        self._trainer, self._callback, self._stack, self._leaves = trainer, callback, stack, leaves
        self._resumes = self._has_evaluated = self._was_skipped = False
        self._fetches, self._of_replay = Fetches(), stack.enter_context(ExitStack())
        self._draws: Draws | None = None  # of a stream that this process reads
        self._old: OldLoop | None = None
        self._old_logs = OldLogs()
        self._fixed = FREE
        self._arguments: dict[str, Any] = {}  # at the beginning
        self._epoch_random: list[Any] = []  # of each rank: random state, whether the loader draws a seed, samplers
        self._epoch = self._epoch_steps = self._steps_in_epoch = 0
        self.run.before_counting(self._take_hooks_off)
        trainer.callback_handler.callbacks.append(self)
        stack.callback(trainer.callback_handler.remove_callback, self)
        callback.puts_off_stop = self.run.hooks.puts_off_stop
        stack.callback(setattr, callback, "puts_off_stop", bool)
        stand_ins: tuple[tuple[Any, str, Callable[..., Any]], ...] = (
            (trainer.callback_handler, "on_optimizer_step", self._after_update),
            (trainer.callback_handler, "on_train_end", self._end),
            (trainer, "_save_checkpoint", self._save),
            (transformers.trainer, "skip_first_batches", skip_first_batches),
        )
        for target, name, method in stand_ins:
            NAMES.wrap(stack, target, name, method)
        if not is_old(trainer):
            NAMES.wrap(stack, trainer, "_init_training_state", self._init_state)
            NAMES.wrap(stack, trainer, "_finalize_training", self._finalize)

    def choose(self, asked: Any) -> Any:
        """Return the value of `resume_from_checkpoint`."""
        trainer, args, path = self._trainer, self._trainer.args, asked
        if asked is True:
            path = get_last_checkpoint(args.output_dir) if os.path.isdir(args.output_dir) else None
        path = None if path is None else os.fspath(path)
        chosen = self.run.resume(path, asks_newest=asked is True, advice=ADVICE)
        saved = self.run.resumed
        self._resumes = saved is not None or chosen != path
        if self.run.changes is not None:
            self._fixed = fixed_in(trainer)  # before its methods are replaced
        if self.run.exports:
            branching.remove_reporters(trainer)
        if not self._resumes:
            return asked
        NAMES.replace(self._stack, args, "eval_on_start", False)
        if saved is None:
            return chosen
        # The trainer gets only its position. The replayed step restores all else.
        for name in ("_load_from_checkpoint", "_load_callback_state", "_load_optimizer_and_scheduler"):
            NAMES.replace(self._stack, trainer, name, lambda *_, **__: None)
        folder = self._of_replay.enter_context(tempfile.TemporaryDirectory(prefix="rdzv-rescue-"))

        def load(stock: Callable[..., Any], engine: Any, path: str, **named: Any) -> Any:
            return None if path == folder else stock(engine, path, **named)  # the best checkpoint, at the end

        NAMES.wrap(self._stack, transformers.trainer, "deepspeed_load_checkpoint", load)
        Path(folder, "trainer_state.json").write_text(
            with_old_logs(saved.shared["state"], saved.shared.get("old_logs"))
        )
        return folder

    def on_train_begin(self, args: Any, state: Any, *_: Any, train_dataloader: Any = None, **__: Any) -> None:
        trainer, run = self._trainer, self.run
        if self._resumes:  # by itself the trainer forgets the patience of early stopping
            for name, callbacks in self._exportable().items():
                states = state.stateful_callbacks.get(name, [])
                states = states[-len(callbacks) :] if isinstance(states, list) else [states]
                for callback, saved in zip(callbacks, states, strict=False):
                    vars(callback).update(saved.get("attributes", {}))
        if is_old(trainer) and (frame := running_loop()) is not None:
            self._old = OldLoop(frame, trainer, self._stack, self._finish)
            self._old.move(self._find_position)
            self._stack.callback(setattr, self, "_old", None)  # the frame has the model
        if run.resumed is not None and run.changes is not None:
            branching.take_division(trainer, run.resumed.shared["state"], run.changes, self._fixed)
        run.begin()
        state.best_model_checkpoint = run.files.relocated(state.best_model_checkpoint)
        if args.load_best_model_at_end:
            run.files.follow_best(lambda: state.best_model_checkpoint)
        if run.is_armed and trainer.is_deepspeed_enabled:
            release = partial(run.hooks.release_weights, is_update=True)
            deepspeed.around_updates(trainer.model_wrapped, self._stack, release)
        own = None if run.resumed is None else TrainerPosition.of(run.resumed.position)
        self._arguments = _settings(args)
        run.loaders.follow([loader := getattr(train_dataloader, "base_dataloader", train_dataloader)])
        start_workers([train_dataloader] if own else ())  # the rest of this epoch has another loader
        if own is not None and own.has_evaluated and args.dataloader_persistent_workers:
            names = trainer.eval_dataset if isinstance(trainer.eval_dataset, dict) else [None]
            start_workers(trainer.get_eval_dataloader(name) for name in names)
        if run.is_armed:
            self._follow_loader(loader, own)

    def _follow_loader(self, loader: Any, own: TrainerPosition | None) -> None:
        trainer, run = self._trainer, self.run
        unwatched = trainer.get_batch_samples
        is_read_here = isinstance(loader, torch.utils.data.DataLoader) and not loader.num_workers
        is_stream = isinstance(getattr(loader, "dataset", None), torch.utils.data.IterableDataset)
        if is_stream and not is_read_here and run.resumed is not None and run.resumed.size != exchange.size():
            launcher_link.log_on_rank_0(RESIZED_STREAM)
        if is_read_here and is_stream:
            draws = self._draws = Draws(run.files.folder)

            def before(data_set: object, _: object) -> None:
                if data_set is loader.dataset:
                    draws.before_batch(is_replayed=run.hooks.is_replaying)

            def after() -> None:
                draws.after_batch(is_replayed=run.hooks.is_replaying)

            self._stack.callback(loader_private.before_each_fetch(before))
            self._stack.callback(loader_private.after_each_load(loader.dataset, after))
        elif is_read_here:
            self._fetches.resumed = None if own is None else own.before_prefetch
            self._stack.callback(loader_private.after_each_load(loader.dataset, self._fetches.note))
            NAMES.wrap(self._stack, trainer, "get_batch_samples", self._fetches.fetch)

        # Its collective fails if a peer has died, so each batch is recorded as it comes.
        noted = lru_cache(1)(lambda batches: map(run.note_batch, batches))

        def fetch(stock: Callable[..., Any], batches: Any, *more: Any, **named: Any) -> Any:
            self._fetches.is_in_gap = not run.plan_step(must_save=self._pauses_after_step())
            if run.counted_step is not None:
                return unwatched(batches, *more, **named)
            return stock(noted(batches), *more, **named)

        NAMES.wrap(self._stack, trainer, "get_batch_samples", fetch)

    def _take_hooks_off(self, stack: ExitStack) -> None:
        stack.enter_context(patching.replace(self, "on_pre_optimizer_step", super().on_pre_optimizer_step))

    def _pauses_after_step(self) -> bool:
        """Return whether the arguments call for an evaluation, a checkpoint or an end after the next step."""
        args = self._trainer.args
        state = self._trainer.state
        step = state.global_step + 1
        for strategy, steps in ((args.eval_strategy, state.eval_steps), (args.save_strategy, state.save_steps)):
            if strategy == "steps" and steps and step % steps == 0:
                return True
        return step >= state.max_steps or self._epoch_steps + 1 == self._steps_in_epoch

    def on_epoch_begin(self, args: Any, *_: Any, train_dataloader: Any = None, **__: Any) -> None:
        self.run.hooks.save_soon()  # an evaluation or a checkpoint may have ended the last epoch
        self.run.loaders.begin_epoch()
        self._keep_epoch_random(args, getattr(train_dataloader, "base_dataloader", train_dataloader))
        if self._draws is not None:
            self._draws.begin_epoch(self._epoch, is_replayed=self.run.hooks.is_replaying)

    def _keep_epoch_random(self, args: Any, loader: Any) -> None:
        """A sampler may draw its order from the default generator (`group_by_length`), or from its own (GRPO)."""
        saved, is_persistent = self.run.resumed, getattr(loader, "persistent_workers", False)
        if saved is None:
            draws_seed = not (is_persistent and self._epoch_random)
            self._epoch_random = self.run.loaders.gather((generators.read(), draws_seed, samplers.read(loader)))
            return
        self._epoch_random = _dense(saved.shared["epoch_random"])
        own = self._epoch_random[args.process_index % len(self._epoch_random)]
        states, draws_seed, *more = own or next(filter(None, self._epoch_random))
        generators.put(states)
        order = more[0] if more else {}  # without it, the samplers keep their generators
        samplers.put(loader, {name: it for name, it in order.items() if name.endswith("sampler generator")})
        if is_persistent and loader.generator is None:  # only the start of its processes draws one
            loader.generator = torch.Generator().manual_seed(args.seed)
            if draws_seed:
                torch.empty((), dtype=torch.int64).random_()

    def on_step_begin(self, _: Any, state: Any, *__: Any, **___: Any) -> None:
        if (counted := self.run.counted_step) is not None:
            counted.number = state.global_step + 1
            return
        self._callback.numbers_steps = not self.run.files.had_ended  # or it would go back
        batch = f"batch {self._epoch_steps * self._trainer.args.gradient_accumulation_steps} of epoch {self._epoch}"
        if self._fetches.is_in_gap:
            self.run.begin_step(state.global_step + 1, batch)
            return
        mark = copy.copy(state)
        mark.stateful_callbacks = state.stateful_callbacks | self._callback_states()
        shared = partial(self._shared, mark, self._odd_position(), self._epoch_random, len(state.log_history))
        self.run.begin_step(state.global_step + 1, batch, shared)

    def on_pre_optimizer_step(self, *_: Any, **__: Any) -> None:
        self.run.begin_update()

    def on_step_end(self, _: Any, state: Any, control: Any, **__: Any) -> None:
        self._epoch_steps += 1
        if self.run.counted_step is not None and not (control.should_evaluate or has_stopped()):
            return
        self.run.after_hooks()
        self.run.end_step()
        if self.run.exports:
            if self._odd_position() is not None:
                launcher_link.log_on_rank_0(
                    "a checkpoint has only the step, so its data will go on at another position"
                )
            self.run.export(f"checkpoint-{state.global_step}", partial(branching.save, self._trainer))
        if self.run.files.ends_at(state.global_step):
            control.should_training_stop = True
        if control.should_evaluate:
            self.run.hooks.save_soon()
            self.run.hooks.release_weights()
        self.run.between_steps(state.global_step, AgreedStop(has_stopped(), self._leaves, self._callback.go_on))

    def on_prediction_step(self, *_: Any, **__: Any) -> None:
        self._has_evaluated = True
        self.run.hooks.pause()

    def on_epoch_end(self, *_: Any, **__: Any) -> None:
        self._epoch, self._epoch_steps = self._epoch + 1, 0
        self.run.hooks.release_weights()

    def identity(self) -> Description:
        return describe(self._trainer)

    def objects(self) -> Objects:
        trainer = self._trainer
        if why := _obstacle(trainer):
            raise Refused(why)
        callbacks = [(type(callback).__name__, callback) for callback in trainer.callback_handler.callbacks]
        added = [("trainer.state^", added_to(trainer.state))]
        if policy.is_foreign(type(trainer).__module__):  # the attributes of a subclass are followed anyway
            added.append(("trainer^", added_to(trainer, with_private=False)))
        found = Objects(
            models={"model": trainer.model},
            optimizers=[trainer.optimizer],
            others=[("trainer", trainer), *callbacks, *added],
            stateful=[it for it in (trainer.lr_scheduler, trainer.accelerator.scaler) if it is not None],
            kept_frozen=saved_embeddings(trainer.model) if hasattr(trainer.model, "peft_config") else (),
            has_own_save=has_own_save(trainer),
        )
        return deepspeed.with_engine(found, trainer.model_wrapped) if trainer.is_deepspeed_enabled else found

    def position(self) -> dict[str, Any]:
        sums = {name: it for name in SUMS if (it := getattr(self._trainer, name, None)) is not None}
        sums |= {} if self._old is None else {"_tr_loss": self._old.loss}
        return TrainerPosition(
            sums=sums,
            has_evaluated=self._has_evaluated,
            before_prefetch=self._fetches.before_last,
            tokens=int(self._trainer.state.num_input_tokens_seen),
        ).stored()

    def seek(self, position: dict[str, Any]) -> None:
        saved = TrainerPosition.of(position)
        self._has_evaluated = saved.has_evaluated
        if saved.tokens is not None:
            self._trainer.state.num_input_tokens_seen = saved.tokens
        if self._old is not None:
            self._old.loss.copy_(saved.sums["_tr_loss"])
        for name, value in saved.sums.items():
            own = value.to(self._trainer.args.device, copy=True) if name == "_tr_loss" else value
            setattr(self._trainer, name, own)

    def _shared(
        self,
        state: Any,
        position: tuple[int, int] | None,
        epoch_random: list[Any],
        logged: int,
        *,
        is_copied: bool,
        is_dry_run: bool,
    ) -> dict[str, Any]:
        logged = 0 if is_dry_run else logged
        fields = dataclasses.asdict(dataclasses.replace(state, log_history=[]))  # it would copy each entry
        count, old = self._old_logs.pack(state.log_history, logged) if logged and is_copied else (0, None)
        text = json.dumps(fields | {"log_history": state.log_history[count:logged]}, default=float)
        changed = {name: it for name, it in _settings(self._trainer.args).items() if self._arguments.get(name) != it}
        of_ranks = _sparse(epoch_random) if is_copied else epoch_random
        more = {"position": position, "epoch_random": of_ranks, "arguments": changed, "old_logs": old}
        return {"state": text, "was_skipped": self._was_skipped, **more}

    def _restore_shared(self, shared: dict[str, Any]) -> None:
        vars(self._trainer.args).update(shared["arguments"])
        self._of_replay.close()  # a kill would leave its folder behind

    def _exportable(self) -> dict[str, list[Any]]:
        found: dict[str, list[Any]] = {}
        for callback in self._trainer.callback_handler.callbacks:
            if isinstance(callback, transformers.trainer_callback.ExportableState):
                found.setdefault(type(callback).__name__, []).append(callback)
        return found

    def _callback_states(self) -> dict[str, Any]:
        """Return them as the trainer's state has them after a save."""
        return {
            name: [snapshot(it.state()) for it in callbacks] if callbacks[1:] else snapshot(callbacks[0].state())
            for name, callbacks in self._exportable().items()
        }

    def _odd_position(self) -> tuple[int, int] | None:
        """Return the epoch and its finished steps, if the trainer would compute others from its step. That is so after
        an epoch of data without a length, or one that a callback has cut short."""
        is_usual = self._epoch * self._steps_in_epoch + self._epoch_steps == self._trainer.state.global_step
        return None if is_usual else (self._epoch, self._epoch_steps)

    # ------------------------------------------------------------------------------------ stand-ins for methods

    def _init_state(self, stock: Callable[..., Any], steps: int, in_epoch: int, *more: Any) -> tuple[int, int]:
        epoch, batches = stock(steps, in_epoch, *more)
        return self._find_position(epoch, batches, in_epoch)

    def _find_position(self, epoch: int, batches: int, in_epoch: int) -> tuple[int, int]:
        """Return the epoch at which the loop begins, and the batches of it that it skips."""
        saved = self.run.resumed
        accumulated = self._trainer.args.gradient_accumulation_steps
        if saved is not None and (position := saved.shared["position"]) is not None:
            epoch, batches = position[0], position[1] * accumulated
        self._epoch, self._epoch_steps, self._steps_in_epoch = epoch, batches // accumulated, in_epoch
        return epoch, batches

    def _after_update(self, hooks: Callable[..., Any], args: Any, state: Any, *more: Any, **named: Any) -> Any:
        """The update has ended before any callback hears of it."""
        optimizer = self._trainer.optimizer
        is_counted = self.run.counted_step is not None
        saved = None if is_counted else self.run.resumed
        if saved is not None and self.run.hooks.is_replaying:  # after an overflow of fp16 the schedule makes no step
            optimizer._is_overflow = saved.shared["was_skipped"]
        self._was_skipped = bool(getattr(optimizer, "step_was_skipped", False))
        (self.run.count_update if is_counted else self.run.end_update)(state.global_step + 1)
        return hooks(args, state, *more, **named)

    def _save(self, stock: Callable[..., Any], *more: Any, **named: Any) -> None:
        if self.run.files.has_saved_end:  # it has been written, and the folder may belong to a later training by now
            reshard(self._trainer.model)  # as a save does after an evaluation
            self._trainer.state.stateful_callbacks |= self._callback_states()  # for the script's `save_state()`
            return
        args, step = self._trainer.args, self._trainer.state.global_step
        can_resume = not args.save_only_model and not args.ignore_data_skip and self._odd_position() is None
        with self.run.saving(os.path.join(args.output_dir, f"checkpoint-{step}"), step, can_resume=can_resume):
            stock(*more, **named)

    def _finalize(self, stock: Callable[..., Any], *more: Any, **named: Any) -> Any:
        self._finish()
        return stock(*more, **named)

    def _finish(self) -> None:
        """The trainer loads its best model next, and removes other checkpoints."""
        self.run.finish()
        if self.run.files.has_saved_end:
            self._trainer.state.best_model_checkpoint = None

    def _load_best(self, checkpoint: str) -> None:
        self._trainer.state.best_model_checkpoint = checkpoint
        self._trainer._load_best_model()

    def _end(self, hooks: Callable[..., Any], args: Any, state: Any, *more: Any, **named: Any) -> Any:
        if self.run.files.has_saved_end:
            state.best_model_checkpoint = self.run.files.restore_end(self._load_best)["best"]
        best = state.best_model_checkpoint
        self.run.files.keep_end({"best": best}, loaded=best if args.load_best_model_at_end else None)
        return hooks(args, state, *more, **named)


def _sparse(of_ranks: list[Any]) -> dict[str, Any]:
    """A shard has only the values of its own ranks, so its size does not grow with the job."""
    return {"count": len(of_ranks), "values": {rank: value for rank, value in enumerate(of_ranks) if value}}


def _dense(stored: list[Any] | dict[str, Any]) -> list[Any]:
    return stored if isinstance(stored, list) else list(map(stored["values"].get, range(stored["count"])))
