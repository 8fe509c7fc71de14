"""Apply `global_batch` to a Trainer of Lightning, for the duration of one `fit()`.

The numbers are chosen when Lightning asks the script for its training loader. That is before it counts the steps for
`estimated_stepping_batches`, so a schedule has the same length at each size.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import torch
from torch.utils.data import DistributedSampler

from rdzv.compat import loader_private
from rdzv.compat.swallowed import suppress
from rdzv.integrations.global_batch import (
    Batch,
    Fixed,
    describe,
    describe_unknown,
    is_one_step_longer,
    single_sample_obstacle,
)
from rdzv.integrations.lightning import loader as loaders
from rdzv.integrations.lightning.loader import Batches
from rdzv.integrations.lightning.private import NAMES
from rdzv.integrations.world_size import Choose, keep

log = logging.getLogger("rdzv.integrations.lightning")

IN_BATCHES = ("val_check_interval", "limit_train_batches")  # as whole numbers, these options count micro-batches


class FitBatch:
    """The batch of one call of `fit()`, and the position in its epoch."""

    def __init__(self, trainer: Any, choose: Choose = keep) -> None:
        self._trainer, self._choose = trainer, choose
        self._own = {name: getattr(trainer, name) for name in ("accumulate_grad_batches", *IN_BATCHES)}
        self._saved: dict[str, Any] = {}  # by the training that this one resumes
        self._before: Batch | None = None  # of that training
        self._batch: Batch | None = None
        self._fixed = Fixed()
        self._is_early = trainer.strategy.restore_checkpoint_after_setup  # the checkpoint is still to be read
        self._was_early = False  # at a request for the loader
        source = trainer.fit_loop._data_source
        self._stack = ExitStack()
        NAMES.wrap(self._stack, source, "dataloader", self._load)

    def close(self) -> None:
        """Give the trainer the script's own numbers again."""
        self._stack.close()
        if self._batch is not None and self._batch.accumulated != self._batch.asked:
            vars(self._trainer).update(self._own)

    def state(self) -> dict[str, Any]:
        """Return what a checkpoint must have."""
        if self._batch is None:
            return {}
        batches = getattr(self._trainer.train_dataloader, "batch_sampler", None)
        return {"batch": self._batch.to_json(), **({"seed": batches.seed} if isinstance(batches, Batches) else {})}

    def load(self, state: dict[str, Any]) -> None:
        if "batch" in state:
            self._saved, self._before = state, Batch.from_json(state["batch"])

    def begin_fit(self) -> None:
        """Note that Lightning has set its strategy up. It reads the checkpoint before it asks for a loader again."""
        self._is_early = False

    def _load(self, stock: Callable[[], Any]) -> Any:
        return self._adapt(stock())

    def _adapt(self, loader: Any) -> Any:
        """Return the script's loader with the batch that keeps the global one. Raises WorldSizeError."""
        trainer, asked = self._trainer, self._own["accumulate_grad_batches"]
        self._was_early |= self._is_early
        workers = _workers_of(trainer)
        is_known = loaders.has_known_order(loader) and not trainer.overfit_batches
        if is_known:
            loader = trainer._data_connector._prepare_dataloader(loader, shuffle=True, mode="train")
            sampler = loader.batch_sampler.sampler
            is_known = workers == (sampler.num_replicas if type(sampler) is DistributedSampler else 1)
        self._fixed = self._what_is_fixed(loader, is_known=is_known)
        before = self._batch or self._before
        now = own_batch(trainer, loader, asked)

        def steps_with(it: Batch) -> int:
            return -(-len(loaders.with_batches(loader, it.micro_batch)) // it.accumulated)

        batch = self._keep(before, now, steps_with if is_known and loader.batch_sampler.drop_last else None)
        if is_known:
            steps, loader = steps_with(batch), loaders.with_batches(loader, batch.micro_batch)
            if loader.batch_sampler.drop_last and is_one_step_longer(before, batch, steps):
                loader.batch_sampler.limit = batch.steps * batch.accumulated
            else:
                batch = replace(batch, steps=steps)
        if batch.accumulated != (self._batch or now).accumulated:
            self._scale_options(batch.accumulated, loader)
        self._batch = batch
        return loader

    def _keep(self, before: Batch | None, now: Batch, steps_with: Any) -> Batch:
        return self._choose(before, now, self._fixed, steps_with, self._trainer.world_size // now.workers)

    def _scale_options(self, accumulated: int, loader: Any) -> None:
        trainer, asked = self._trainer, self._own["accumulate_grad_batches"]
        trainer.accumulate_grad_batches = accumulated
        for name in IN_BATCHES:
            if type(count := self._own[name]) is int and count > 0:
                setattr(trainer, name, -(-count * accumulated // asked))
        if type(trainer.val_check_interval) is int and trainer.check_val_every_n_epoch is not None:
            with suppress(TypeError):  # it has no length
                trainer.val_check_interval = min(trainer.val_check_interval, len(loader))  # the last step may be short

    def _what_is_fixed(self, loader: Any, *, is_known: bool) -> Fixed:
        trainer, name = self._trainer, type(loader).__name__
        workers = micro_batch = accumulation = ""
        if loaders.is_mapped(loader) and loaders.resumes_itself(loader):
            workers = f"the state of its {name} counts the batches of one worker"
        if not is_known:
            micro_batch = f"the batch of its {name} cannot be changed"
        if not trainer.lightning_module.automatic_optimization:
            accumulation = "its optimisation is manual"
        if any(hasattr(it, "get_accumulate_grad_batches") for it in trainer.callbacks):
            accumulation = "a callback sets its accumulation"
        if trainer.strategy.handles_gradient_accumulation or self._was_early:
            micro_batch = accumulation = (
                f"{type(trainer.strategy).__name__} uses its batch before it reads a checkpoint"
            )
        if getattr(trainer.strategy, "strategy_name", "") == "deepspeed":
            config = trainer.strategy.config or {}
            if not config.get("checkpoint", {}).get("load_universal"):
                workers = "DeepSpeed loads a checkpoint only with the number of workers that saved it"
        single = single_sample_obstacle(trainer.lightning_module)
        return Fixed(workers=workers, micro_batch=micro_batch, accumulation=accumulation, single_sample=single)

    def begin_training(self) -> bool:
        """Move a resumed trainer to its position in the epoch. Return whether it repeats the first batches of a step.
        Raises WorldSizeError."""
        trainer, before, now = self._trainer, self._before, self._batch
        is_rewound, is_replayed = False, self._saved.get("is_begun", False)  # a rescue has chosen its own place
        if before is not None and now is not None and trainer.global_step:
            if self._was_early:
                self._keep(before, now, None)
            if isinstance(getattr(trainer.train_dataloader, "batch_sampler", None), Batches) and not is_replayed:
                is_rewound = _rewind_to_step(trainer, before.accumulated)
            if before.size == now.size and before.accumulated != now.accumulated:
                _scale_position(trainer, before.accumulated, now.accumulated)
            if trainer.is_global_zero and (line := describe(before, now)):
                log.warning("%s", line)
        elif now is not None and trainer.global_step and trainer.ckpt_path and trainer.is_global_zero:
            # Lightning stores neither the number of workers nor the batch, so a change cannot be detected.
            log.warning("%s", describe_unknown(trainer.ckpt_path, now))
        skip_trained(trainer, self._saved | {"is_begun": is_rewound or is_replayed})
        self._saved, self._before = {}, None
        return is_rewound


def own_batch(trainer: Any, loader: Any, accumulation: int) -> Batch:
    """Return the numbers that the script has given to the trainer and to its loader."""
    per_worker = getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
    per_worker = per_worker or getattr(loader, "batch_size", None) or 0
    return Batch(workers=_workers_of(trainer), per_worker=per_worker, asked=accumulation, accumulated=accumulation)


def _workers_of(trainer: Any) -> int:
    """Return how many ranks train different samples."""
    return int((trainer.distributed_sampler_kwargs or {}).get("num_replicas", trainer.world_size))


def skip_trained(trainer: Any, saved: dict[str, Any]) -> None:
    """Let the loader begin after the trained batches, without reading them. `saved`: see `FitBatch.state`."""
    loader, loop = trainer.train_dataloader, trainer.fit_loop.epoch_loop
    batches, trained = getattr(loader, "batch_sampler", None), loop.batch_progress.current.processed
    is_begun = trained > 0 or saved.get("is_begun", False)  # the first step of its epoch is repeated
    is_within = loop.restarting and is_begun and trained < trainer.num_training_batches
    if not isinstance(batches, Batches) or not (is_within or trainer.current_epoch):
        return
    if type(batches.sampler) is DistributedSampler:  # loader processes have begun with the order of epoch 0
        batches.sampler.set_epoch(trainer.current_epoch)
    if is_within:
        batches.resume(saved["seed"] if "seed" in saved else batches.next_seed(), trained)
    loader_private.forget_iterator(loader)  # with persistent workers, it would reuse the one that Lightning has made
    is_unused = not is_within and not loader.num_workers  # the seed that a new iterator draws for its processes
    with torch.random.fork_rng(devices=[], enabled=is_unused):
        iter(trainer.fit_loop._data_fetcher)


def _rewind_to_step(trainer: Any, accumulated: int) -> bool:
    """Move a resumed trainer back to its last optimizer step, and return whether it was beyond that.

    A checkpoint has no gradients. ModelCheckpoint writes one between two steps after a validation there, and after the
    first batch of a resume from one of its own steps.
    """
    done = trainer.fit_loop.epoch_loop.batch_progress
    beyond = 0 if done.is_last_batch else done.current.processed % accumulated
    for counters in (done.current, done.total):
        _move(counters, -beyond)
    return beyond > 0


def _move(counters: Any, batches: int) -> None:
    for name in ("ready", "started", "processed", "completed"):
        setattr(counters, name, getattr(counters, name) + batches)


def _scale_position(trainer: Any, before: int, now: int) -> None:
    """Count the batches of a resumed training by the new accumulation, so that its steps stay in place."""
    done = trainer.fit_loop.epoch_loop.batch_progress
    in_epoch = trainer.num_training_batches if done.is_last_batch else done.current.ready // before * now
    for counters, ready in ((done.current, in_epoch), (done.total, -(-done.total.ready // before) * now)):
        if ready != float("inf"):
            _move(counters, ready - counters.ready)
