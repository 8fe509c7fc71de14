"""Let an unchanged Trainer of Lightning save a checkpoint on request. See rdzv.integrations.requested.

The checkpoint gets a name that the script's ModelCheckpoint would give: its `last.ckpt`, or else that of the step. That
callback does not learn of it, so it keeps its best checkpoints, and still saves after a validation of the same step.
The checkpoint has the state of our own callback, with which a resume skips the trained batches.

Only classes are patched, so a copy or a pickle of the trainer has nothing of ours.
"""

from __future__ import annotations

import itertools
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DistributedSampler, RandomSampler

from rdzv.api import publishing, worker
from rdzv.compat import patching
from rdzv.compat.swallowed import suppress
from rdzv.integrations import requested
from rdzv.integrations.lightning import loader as loaders
from rdzv.integrations.lightning.loop import AFTER_BATCH, AFTER_EPOCH, count_begun_epoch, state_of
from rdzv.integrations.lightning.private import OF_SAVING, OF_SHARDED
from rdzv.integrations.private_names import missing
from rdzv.integrations.requested import Request
from rdzv.page import sigterm

KEPT_FOLDER = "requested"  # for the copy of a `last.ckpt` that must stay
PASSING = "is_passing"  # in our state in a checkpoint: a later save removes that file


def attach(stack: ExitStack, trainer: Any, callback: Any) -> None:
    """Follow the requests during one call of `fit()`. `callback`: the `Fit` of default.py."""
    if not requested.enter(stack):
        return
    if path := missing(OF_SAVING, {"trainer": trainer}):
        requested.allow(f"this version of Lightning has no {path}")
        return
    saves = _Saves(trainer, callback)
    for owner, name, method in (
        (trainer._signal_connector, "register_signal_handlers", saves.set_handlers),
        (trainer._checkpoint_connector, "restore_callbacks", saves.restore),
        (trainer.fit_loop, "on_advance_start", saves.before_epoch),
        (trainer.fit_loop.epoch_loop, "advance", saves.after_batch),
        (trainer, "save_checkpoint", _timed),
    ):
        stack.enter_context(_wrap(owner, name, method))
    if trainer.world_size == 1:  # several ranks have a DistributedSampler, whose seed is known
        stack.enter_context(patching.wrap(RandomSampler, "__iter__", saves.shuffle))


def _wrap(owner: object, name: str, method: Callable[..., Any]) -> patching.Patch:
    """Let `method` stand for a method of this one object. Its argument is the call of the stock method."""

    def wrapper(stock: Callable[..., Any], this: object, /, *args: Any, **named: Any) -> Any:
        if this is not owner:
            return stock(this, *args, **named)
        return method(lambda: stock(this, *args, **named))

    return patching.wrap(type(owner), name, wrapper)


def _timed(save: Callable[[], Any]) -> Any:
    with requested.timed():
        return save()


def saver_of(trainer: Any) -> Any:
    """Return the ModelCheckpoint among whose files the script would find ours. None: there is none."""
    savers = [it for it in trainer.checkpoint_callbacks if _writes_as_stock(it) and not it.save_weights_only]
    with_last = (it for it in savers if it.save_last and "{" not in it.CHECKPOINT_NAME_LAST)
    by_step = (
        it
        for it in savers
        if not it.save_last and it.monitor is None and it.save_top_k and "{step" in (it.filename or "{step")
    )
    return next(itertools.chain(with_last, by_step), None)


def _writes_as_stock(saver: Any) -> bool:
    """A subclass may write other files, or another format."""
    module = getattr(getattr(saver, "_save_checkpoint", None), "__module__", None) or ""
    return module.endswith("callbacks.model_checkpoint") and module.startswith(("lightning.", "pytorch_lightning."))


def obstacle(trainer: Any) -> str:
    """Return why a checkpoint of this epoch would not resume exactly, or not be found. Empty: it would."""
    saver, strategy, loader = saver_of(trainer), trainer.strategy, trainer.train_dataloader
    if saver is None or trainer.fast_dev_run:
        return "no full ModelCheckpoint has save_last=True, or no monitor and the step in its file name"
    if "://" in str(saver.dirpath):
        return "its checkpoints are not on a file system"
    is_sharded = any(getattr(strategy, name, None) == value for name, value in OF_SHARDED.items())
    is_sharded = is_sharded or strategy.handles_gradient_accumulation  # DeepSpeed
    if is_sharded or type(strategy.checkpoint_io).__name__ != "TorchCheckpointIO":
        return "its checkpoints are folders, or are written by a plug-in"
    if loaders.problem(loader) or trainer.overfit_batches or not _has_own_share(trainer):
        return f"its {type(loader).__name__} would begin the epoch again after a resume"
    return requested.other_size(trainer.world_size)


def _has_own_share(trainer: Any) -> bool:
    """Return whether the loader resumes itself, or its sampler divides the samples as Lightning would."""
    if loaders.resumes_itself(trainer.train_dataloader):
        return True
    sampler = trainer.train_dataloader.batch_sampler.sampler
    workers = (trainer.distributed_sampler_kwargs or {}).get("num_replicas", trainer.world_size)
    return bool(workers == (sampler.num_replicas if type(sampler) is DistributedSampler else 1))


def _loses_its_place(trainer: Any) -> bool:
    """Return whether the script saves within an epoch, which a resume from Lightning's own state begins again."""
    saver = saver_of(trainer)
    validates_within = trainer.enable_validation and (trainer.val_check_batch or 0) < trainer.num_training_batches
    by_steps = saver._every_n_train_steps % trainer.num_training_batches
    saves_within = by_steps or saver._train_time_interval or validates_within
    return bool(saves_within) and not loaders.resumes_itself(trainer.train_dataloader)


class _Saves:
    """The requested saves of one call of `fit()`."""

    def __init__(self, trainer: Any, callback: Any) -> None:
        self._trainer, self._callback = trainer, callback
        self._obstacle: str | None = None  # None: no epoch has begun
        self._step = 0  # the last one after which it could have saved
        self._passing: tuple[Path, int] | None = None  # our last checkpoint that a later one replaces, and its step
        self._drawn: int | None = None  # the last seed of the training's RandomSampler
        self._seed: int | None = None  # that of this epoch

    def set_handlers(self, stock: Callable[[], None]) -> None:
        """Lightning's handler of SIGTERM would end the worker before the agreed step."""
        if not requested.expects_notice() or saver_of(self._trainer) is None:
            stock()
        else:
            sigterm.defer_handler(lambda _: stock(), None)

    def restore(self, stock: Callable[[], Any]) -> Any:
        with suppress(KeyError, TypeError):
            checkpoint = self._trainer._checkpoint_connector._loaded_checkpoint
            state = checkpoint["callbacks"][self._callback.state_key]
            if state[PASSING] == os.path.realpath(self._trainer.ckpt_path):  # a copy is the user's
                self._passing = Path(state[PASSING]), checkpoint["global_step"]
        return stock()

    def shuffle(self, stock: Callable[[Any], Iterator[int]], sampler: Any) -> Iterator[int]:
        """Stands for `__iter__` of RandomSampler. It reads the seed that the sampler is about to draw."""
        with suppress(AttributeError):
            if sampler is self._trainer.train_dataloader.batch_sampler.sampler:
                copy = torch.Generator().set_state(torch.get_rng_state())
                self._drawn = int(torch.empty((), dtype=torch.int64, device="cpu").random_(generator=copy).item())
        yield from stock(sampler)

    def before_epoch(self, stock: Callable[[], Any]) -> Any:
        if self._obstacle is None:
            self._step = self._trainer.global_step
        self._offer(AFTER_EPOCH)
        result = stock()  # it may make a new loader
        why = "its Trainer is of an unknown kind"
        with suppress(Exception):  # these objects are the script's
            why = obstacle(self._trainer)
        if why != self._obstacle:
            requested.allow(why)
        self._obstacle, self._seed = why, None
        return result

    def after_batch(self, stock: Callable[[], Any]) -> Any:
        """The save of an epoch's last step follows that epoch's end, whose hooks may read lists that no checkpoint
        has."""
        result, trainer = stock(), self._trainer
        self._seed = self._drawn if self._seed is None else self._seed
        if not (trainer.fit_loop.epoch_loop._is_training_done or trainer.should_stop):
            self._offer(AFTER_BATCH)
        return result

    def _offer(self, place: str) -> None:
        """A checkpoint has no gradients, so only a batch with an optimizer step counts."""
        trainer = self._trainer
        if self._obstacle != "" or (step := trainer.global_step) == self._step:
            return
        self._step = step
        saver = None if self._passing is None else saver_of(trainer)
        if self._passing and saver and saver.save_top_k == 1 and saver._last_global_step_saved > self._passing[1]:
            self._remove_passing(saver)
        requested.after_step(lambda request: self._save(request, place), lambda: bool(trainer.received_sigterm))

    def _save(self, request: Request, place: str) -> Path:
        trainer, saver = self._trainer, saver_of(self._trainer)
        if saver.save_last:
            request.begin()
            return self._save_last(request, saver, place)
        target = Path(saver.format_checkpoint_name(saver._monitor_candidates(trainer)))
        if place == AFTER_EPOCH and saver._last_global_step_saved == trainer.global_step:
            request.begin()
            return Path(saver._last_checkpoint_saved)
        hindrance = f"{target} exists already" if os.path.lexists(target) else ""
        if place == AFTER_BATCH and trainer.fit_loop.epoch_loop._should_check_val_fx(trainer.fit_loop._data_fetcher):
            hindrance = "the checkpoint of this step's validation needs the same name"
        request.begin(hindrance)
        passing = "" if request.keeps else os.path.realpath(target)
        request.publish(target, lambda staged: self._write(staged, place, passing), _move)
        self._remove_passing(saver)
        self._passing = (Path(passing), trainer.global_step) if passing else None
        return target

    def _save_last(self, request: Request, saver: Any, place: str) -> Path:
        trainer, before = self._trainer, saver.last_model_path
        for version in itertools.chain([None], itertools.count(saver.STARTING_VERSION)):  # as the saver does
            last = saver.format_checkpoint_name({}, saver.CHECKPOINT_NAME_LAST, ver=version)
            if last == before or not saver._enable_version_counter or not saver.file_exists(last, trainer):
                break
        name = f"step={trainer.global_step}-{request.id % 2**16:04x}{saver.FILE_EXTENSION}"
        kept = Path(last).with_name(KEPT_FOLDER) / name

        def move(staged: Path, target: Path) -> None:
            if request.keeps:  # no link, because Lightning may write into the next `last.ckpt` in place
                with publishing.publish(kept) as copy:
                    shutil.copyfile(staged, copy)
                staged.touch()  # a search by time must not prefer the copy
            _move(staged, target)

        saver.last_model_path = last  # the checkpoint has it, so later saves take the same name
        request.publish(Path(last), lambda staged: self._write(staged, place, ""), move)
        return kept if request.keeps else Path(last)

    def _write(self, staged: Path, place: str, passing: str) -> None:
        trainer, key = self._trainer, self._callback.state_key
        # A rehearsal tries the script's own resume, so this checkpoint must lose what the script's would.
        is_stock = (
            worker.REHEARSAL in os.environ and self._callback not in trainer.callbacks and _loses_its_place(trainer)
        )
        if place == AFTER_BATCH and not is_stock:
            count_begun_epoch(trainer.fit_loop)

        def dump(stock: Callable[[], Any]) -> Any:
            checkpoint = stock()
            if is_stock:
                return checkpoint
            state = checkpoint["callbacks"].get(key) or self._callback.record()  # it has not joined the trainer
            seed = {} if self._seed is None or "seed" in state else {"seed": self._seed}
            if "batch" not in state:
                raise ValueError("the batch of this training is not known")
            checkpoint["callbacks"][key] = state | seed | state_of(trainer, place) | {PASSING: passing}
            return checkpoint

        def write(stock: Callable[[], None]) -> None:
            try:
                stock()
            except OSError as error:  # the other ranks wait in the barrier that follows
                errors.append(error)

        errors: list[OSError] = []
        with (
            _wrap(trainer._checkpoint_connector, "dump_checkpoint", dump),
            _wrap(trainer.strategy.checkpoint_io, "save_checkpoint", write),
        ):
            trainer.save_checkpoint(staged, weights_only=False)
        if errors:
            raise errors[0]

    def _remove_passing(self, saver: Any) -> None:
        """Call this when a later checkpoint is whole."""
        passing, self._passing = self._passing, None
        is_own = passing is not None and str(passing[0]) == saver.best_model_path  # it has written to the same name
        if passing is not None and not is_own and self._trainer.is_global_zero and requested.may_remove():
            with suppress(OSError):
                passing[0].unlink()


def _move(staged: Path, target: Path) -> None:
    publishing.keep_modes(target, staged)
    staged.replace(target)
