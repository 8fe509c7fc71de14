"""What a Trainer of Lightning gets without the callback. rdzv.integrations.hooks calls this."""

from __future__ import annotations

import functools
import importlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch.distributed as dist

from rdzv.api.checkpoints.record import world_size_of
from rdzv.compat import patching
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.integrations import keeper
from rdzv.integrations.global_batch import Batch, Fixed, describe_stock_resume
from rdzv.integrations.lightning import RendezvousCallback, saving
from rdzv.integrations.lightning.batch import FitBatch, log, own_batch
from rdzv.integrations.lightning.loader import Batches
from rdzv.integrations.lightning.loop import FitSteps
from rdzv.integrations.lightning.parts import FitParts
from rdzv.integrations.lightning.private import OF_DEFAULT, START_METHOD
from rdzv.integrations.private_names import missing
from rdzv.integrations.training import Training, schedule_sum, with_norms

KEY = "RendezvousCallback"  # of our state in a checkpoint. A script may add or remove that callback later


@contextmanager
def following(
    stock: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any], *, is_elastic: bool
) -> Iterator[Callable[..., Any]]:
    """Attach our parts to the trainer for one call of `Trainer.fit`, and yield the function to call for it."""
    trainer = args[0]
    if _has_public_callback(trainer):
        yield stock
        return
    with ExitStack() as stack:  # each part enters this stack
        _keep_training(stack, trainer, stock.__module__.removesuffix(".trainer.trainer"), is_elastic=is_elastic)
        yield stock


def _has_public_callback(trainer: Any) -> bool:
    return any(isinstance(callback, RendezvousCallback) for callback in trainer.callbacks)


def _keep_training(stack: ExitStack, trainer: Any, package: str, *, is_elastic: bool) -> None:
    if getattr(trainer.strategy.launcher, START_METHOD, None):
        return  # it trains in new processes
    if is_elastic:
        _check_nodes(trainer)
    if path := missing(OF_DEFAULT, {"trainer": trainer}):
        keeper.hold_size(
            f"Lightning {importlib.import_module(package).__version__} has no {path}", is_elastic=is_elastic
        )
    elif any(type(callback).__name__.endswith("Finder") for callback in trainer.callbacks):
        keeper.hold_size("it searches for its learning rate or its batch size", is_elastic=is_elastic)
    elif trainer.world_size == keeper.world_size():
        callback = _callback_class(importlib.import_module(package).Callback)(trainer, is_elastic=is_elastic)
        callback.attach(stack)
        saving.attach(stack, trainer, callback)


def _check_nodes(trainer: Any) -> None:
    """Refuse this size if the trainer would reject it, or would let each node train alone."""
    size = trainer.num_nodes * trainer.num_devices
    if size == keeper.world_size():
        return
    is_alone = trainer.strategy.launcher is None
    if not is_alone or (not dist.is_initialized() and keeper.last_note().world_size == size):
        why = f"its Trainer has num_nodes={trainer.num_nodes} and {trainer.num_devices} as its devices"
        keeper.refuse(size, f"{why}; take num_nodes from the variable GROUP_WORLD_SIZE")


class _Batch(FitBatch):
    def __init__(self, trainer: Any, ours: keeper.Keeper) -> None:
        super().__init__(trainer, ours.choose)
        self._is_elastic = ours.is_elastic

    def _adapt(self, loader: Any) -> Any:
        try:
            return super()._adapt(loader)
        except Exception as error:  # noqa: BLE001  if the script is at fault, Lightning raises it again
            log_swallowed()
            keeper.give_up(error, is_elastic=self._is_elastic)
            return loader

    def _what_is_fixed(self, loader: Any, *, is_known: bool) -> Fixed:
        """Return what cannot change without a change of the training. The user of the callback accepts more."""
        fixed = with_norms(super()._what_is_fixed(loader, is_known=is_known), self._trainer.lightning_module)
        why = f"the samples that each rank gets from its {type(loader).__name__} are not known"
        return fixed if is_known or fixed.workers else replace(fixed, workers=why)


class Fit(FitParts):
    """The callback of one `fit()`. In a job of fixed size, it joins the trainer only for a checkpoint of ours."""

    state_key = KEY

    def __init__(self, trainer: Any, *, is_elastic: bool) -> None:
        super().__init__()
        self._trainer = trainer
        self._keeper = keeper.Keeper(is_elastic=is_elastic, is_first_rank=trainer.is_global_zero)
        self._has_begun = False
        self._stack = ExitStack()

    def attach(self, stack: ExitStack) -> None:
        stack.enter_context(self._stack)
        stack.callback(self._leave)
        connectors = type(
            self._trainer._checkpoint_connector
        )  # so a copy or a pickle of the trainer has nothing of ours
        stack.enter_context(patching.wrap(connectors, "restore_callbacks", self._restore))
        stack.enter_context(patching.wrap(connectors, "dump_checkpoint", self._dump))
        if self._keeper.is_elastic:
            self._join()

    def _join(self) -> None:
        trainer = self._trainer
        savers = trainer.checkpoint_callbacks  # Lightning has put them last
        trainer.callbacks = [*(other for other in trainer.callbacks if other not in savers), self, *savers]

    def _leave(self) -> None:
        self._keeper.close()
        if self in self._trainer.callbacks:
            self._trainer.callbacks.remove(self)
            self.teardown()

    def _make_parts(self, trainer: Any) -> tuple[FitBatch, FitSteps]:
        return _Batch(trainer, self._keeper), FitSteps(trainer, lambda: None)

    def setup(self, trainer: Any, pl_module: Any = None, stage: str = "fit") -> None:
        if _has_public_callback(trainer):  # from the module's `configure_callbacks`
            trainer.callbacks = [other for other in trainer.callbacks if other is not self]
        else:
            super().setup(trainer, pl_module, stage)

    def _restore(self, stock: Callable[..., Any], connector: Any, /, *args: Any, **named: Any) -> Any:
        """Stands for the method that gives the callbacks their states."""
        trainer, checkpoint = self._trainer, connector._loaded_checkpoint
        if checkpoint and connector is trainer._checkpoint_connector and not _has_public_callback(trainer):
            with suppress(KeyError, TypeError, ValueError):
                self._keeper.saved = Training.from_json(checkpoint["callbacks"][KEY])
            if self._keeper.saved is None and self._keeper.is_elastic:
                self._keeper.saved = trainer.strategy.broadcast(keeper.last_note().training)
                if self._keeper.saved is not None:
                    self.load_state_dict(self._keeper.saved.to_json())
            elif self._keeper.saved is not None and self not in trainer.callbacks:
                self._join()
                self.setup(trainer)
                if trainer.strategy.restore_checkpoint_after_setup:
                    self.on_fit_start(trainer)
            elif self._keeper.saved is None and trainer.is_global_zero:
                self._stack.enter_context(patching.wrap(type(trainer.fit_loop), "on_run_start", self._name_change))
        return stock(connector, *args, **named)

    def _name_change(self, stock: Callable[..., Any], loop: Any, /, *args: Any, **named: Any) -> Any:
        """Stands for the beginning of a stock trainer's loop, which has its checkpoint's counters and its loader."""
        with suppress(Exception):  # it is only a line
            is_within = loop.restarted_mid_epoch and not loop.epoch_loop.batch_progress.is_last_batch
            if loop is self._trainer.fit_loop and is_within and (change := _change_of_batch(self._trainer)):
                log.warning("%s", describe_stock_resume(self._trainer.ckpt_path, change))
        return stock(loop, *args, **named)

    def on_train_start(self, trainer: Any, *_: Any) -> None:
        super().on_train_start(trainer)
        if batch := self.state_dict().get("batch"):
            self._begin(Batch.from_json(batch))

    def _begin(self, batch: Batch) -> None:
        self._has_begun = True
        self._keeper.begin(batch, _plan_of(self._trainer), resumes=self._trainer.ckpt_path is not None)

    def record(self) -> dict[str, object]:
        """Return what a checkpoint needs for a resume to join the trainer. Call this after Lightning has made it."""
        return self._keeper.record()

    def _dump(self, stock: Callable[..., Any], connector: Any, /, *args: Any, **named: Any) -> Any:
        """Stands for the method that makes a checkpoint."""
        trainer, checkpoint = self._trainer, stock(connector, *args, **named)
        with suppress(Exception):  # the save matters more
            if (
                "callbacks" in checkpoint
                and connector is trainer._checkpoint_connector
                and not _has_public_callback(trainer)
            ):
                if not self._has_begun and self not in trainer.callbacks and trainer.train_dataloader is not None:
                    self._begin(own_batch(trainer, trainer.train_dataloader, trainer.accumulate_grad_batches))
                record = self._keeper.record()
                if self in trainer.callbacks:
                    checkpoint["callbacks"][KEY] = record | checkpoint["callbacks"][KEY]
        return checkpoint


@functools.cache
def _callback_class(base: type) -> type[Fit]:
    """Lightning has two names, and a trainer of one package accepts only its own callbacks."""
    kind = type(KEY, (Fit, base), {"__module__": __name__})
    keeper.hide_from_children(kind, _Batch, FitSteps, Batches)
    return kind


def _change_of_batch(trainer: Any) -> str:
    """Return what shows that a stock checkpoint had another global batch, for people. Empty: nothing does.

    Lightning stores neither the number of workers nor the batch, only its counts of epochs and batches.
    """
    loop = trainer.fit_loop
    done = loop.epoch_loop.batch_progress
    epochs = loop.epoch_progress.current.processed
    now = loop.max_batches
    batches = done.total.processed - done.current.processed  # of the finished epochs
    if epochs and batches % epochs == 0 and math.isfinite(now):
        length = batches // epochs
        if length > now or batches % now:  # otherwise an earlier resume may have counted an empty epoch
            return f"its epochs had {length} batches, and now have {now}"
    size = world_size_of(Path(trainer.ckpt_path))
    return "" if size in (0, trainer.world_size) else f"its world size was {size}, and is now {trainer.world_size}"


def _plan_of(trainer: Any) -> dict[str, float]:
    plan: dict[str, float] = {}
    with suppress(Exception):  # these objects are the script's
        configs = trainer.lr_scheduler_configs
        # The frequency of a schedule counts batches, so another accumulation would change its pace.
        batches = sum(config.frequency for config in configs if config.interval == "step" and config.frequency > 1)
        pace = batches / trainer.accumulate_grad_batches
        plan["schedule"] = schedule_sum(config.scheduler for config in configs) + pace
        plan["rate"] = sum(float(optimizer.defaults.get("lr") or 0) for optimizer in trainer.optimizers)
        plan["steps"] = float(trainer.estimated_stepping_batches)
        plan["samples"] = len(trainer.train_dataloader.dataset)
    return plan
