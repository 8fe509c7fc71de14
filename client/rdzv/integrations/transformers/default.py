"""What a Trainer of Transformers gets without the callback. rdzv.integrations.hooks calls this."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import transformers
from packaging.version import Version
from torch.utils.data import IterableDataset

from rdzv.compat.swallowed import suppress
from rdzv.integrations import keeper
from rdzv.integrations.global_batch import Fixed, describe, describe_unknown
from rdzv.integrations.private_names import missing
from rdzv.integrations.training import Training, schedule_sum, with_norms
from rdzv.integrations.transformers import callback_of, checkpoint_of, saving, train_with_callback
from rdzv.integrations.transformers.batch import (
    KEY,
    UNREADABLE,
    GlobalBatch,
    fixed_in,
    from_rank_0,
    keep_order,
    own_batch,
    saved_in,
)
from rdzv.integrations.transformers.private import NAMES, OF_DEFAULT, SPLIT

log = logging.getLogger("rdzv.integrations.transformers")

# Packages whose losses take their negatives from the batch.
_OF_NEGATIVES = ("sentence_transformers", "setfit", "pylate", "FlagEmbedding")


@contextmanager
def following(
    stock: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any], *, is_elastic: bool
) -> Iterator[Callable[..., Any]]:
    """Attach our parts to the trainer for one call of `Trainer.train`, and yield the function to call for it."""
    trainer = args[0]
    if callback_of(trainer) is not None:
        yield partial(train_with_callback, stock)
        return
    given = dict(zip(("self", "resume_from_checkpoint", "trial"), args, strict=False)) | dict(named)
    with ExitStack() as stack:  # each part enters this stack
        if given.get("trial") is None and trainer.args.world_size == keeper.world_size():
            checkpoint = checkpoint_of(trainer, given.get("resume_from_checkpoint"))
            if checkpoint is not None and (is_elastic or saving.is_ours(checkpoint)):
                keep_order(stack)
            _keep_training(stack, trainer, checkpoint, is_elastic=is_elastic)
            saving.attach(stack, trainer)
        yield stock


def _keep_training(stack: ExitStack, trainer: Any, checkpoint: str | None, *, is_elastic: bool) -> None:
    if path := missing(OF_DEFAULT, {"trainer": trainer}):
        keeper.hold_size(f"Transformers {transformers.__version__} has no {path}", is_elastic=is_elastic)
    elif not getattr(trainer.args.accelerator_config, "split_batches", False):
        _Train(trainer, checkpoint, is_elastic=is_elastic).attach(stack)
    elif why := _fixed_in(trainer).workers:  # its batch is global already
        keeper.hold_size(why, is_elastic=is_elastic)
    elif is_elastic:
        keeper.request(1, trainer.args.train_batch_size)


class _Train:
    """One call of `train()`. In a job of fixed size it changes nothing, unless it continues a training of ours."""

    def __init__(self, trainer: Any, checkpoint: str | None, *, is_elastic: bool) -> None:
        self._trainer, self._checkpoint, args = trainer, checkpoint, trainer.args
        self._keeper = keeper.Keeper(is_elastic=is_elastic, is_first_rank=args.process_index == 0)
        self._batch: GlobalBatch | None = None
        self._own = own_batch(trainer)
        saved, has_record = _saved(checkpoint) if args.process_index == 0 or not is_elastic else (None, False)
        if is_elastic and checkpoint is not None:
            saved = from_rank_0(args, saved)
        self._keeper.saved = saved
        if is_elastic or (has_record and saved is not None and saved.batch.size == self._own.size):
            before = None if saved is None else saved.batch
            self._batch = GlobalBatch(trainer, before, _fixed_in(trainer), self._keeper.choose)

    def attach(self, stack: ExitStack) -> None:
        stack.callback(self._keeper.close)
        if self._batch is not None:
            stack.enter_context(self._batch.applied())
        NAMES.wrap(stack, self._trainer.callback_handler, "on_train_begin", self._begin)
        NAMES.wrap(stack, self._trainer, "_save_checkpoint", self._save)

    def _begin(self, stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        """The trainer has read its checkpoint, and made its schedule."""
        trainer, saved = self._trainer, self._keeper.saved
        batch = self._own if self._batch is None else self._batch.batch
        self._keeper.begin(batch, _plan_of(trainer), resumes=self._checkpoint is not None)
        line = "" if saved is None else describe(saved.batch, batch)
        if saved is None and self._checkpoint is not None and self._keeper.is_elastic:
            line = describe_unknown(self._checkpoint, batch)
        is_news = self._batch is not None or (saved is not None and _has_other_place(saved, trainer))
        if line and is_news and trainer.args.process_index == 0:
            log.warning("%s", line)
        return stock(*args, **named)

    def _save(self, stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        with suppress(Exception):  # the save matters more
            state, record = self._trainer.state, self._keeper.record()
            if record and self._batch is not None:
                state.stateful_callbacks[KEY] = record | {"step": state.global_step}
        return stock(*args, **named)


def _saved(checkpoint: str | None) -> tuple[Training | None, bool]:
    """Return the training of the checkpoint, if that is known, and whether the checkpoint has a record of it."""
    if checkpoint is None:
        return None, False
    noted = keeper.last_note().training
    with suppress(*UNREADABLE):
        saved, has_record = saved_in(Path(checkpoint))
        if not has_record and noted is not None and noted.batch.is_of(saved.batch):
            saved = noted  # it also has the plan, and knows of tensor parallelism
        return saved, has_record
    return noted, False


def _has_other_place(saved: Training, trainer: Any) -> bool:
    """Return whether a stock trainer has another global batch than its checkpoint. The trainer's own files count all
    ranks, also those that share their samples."""
    args = trainer.args
    of_all_ranks = args.world_size * args.train_batch_size * args.gradient_accumulation_steps
    return saved.batch.size not in (own_batch(trainer).size, of_all_ranks)


def _plan_of(trainer: Any) -> dict[str, float]:
    args, steps = trainer.args, trainer.state.max_steps
    plan: dict[str, float] = {}
    with suppress(Exception):  # these objects are the script's
        plan |= {"steps": steps, "warmup": args.get_warmup_steps(steps), "rate": float(args.learning_rate)}
        plan["schedule"] = schedule_sum([getattr(trainer.lr_scheduler, "scheduler", trainer.lr_scheduler)])
        plan["samples"] = len(trainer.train_dataset)
    return plan


def _fixed_in(trainer: Any) -> Fixed:
    """Return what cannot change without a change of the training. The user of the callback accepts more."""
    args, data, fixed = trainer.args, trainer.train_dataset, with_norms(fixed_in(trainer), trainer.model)
    # Older versions let Accelerate divide the loss too.
    can_accumulate = Version(transformers.__version__).release >= (4, 52) and not trainer.is_deepspeed_enabled
    if can_accumulate and trainer.accelerator.gradient_accumulation_steps == 1:
        fixed = replace(fixed, accumulation="")
    why = ""
    if getattr(args, "steps_per_generation", None) or getattr(args, "num_generations", None):
        why = f"{type(trainer).__name__} divides its generations among its workers"
    elif any(kind.__module__.partition(".")[0] in _OF_NEGATIVES for kind in type(trainer).__mro__):
        why = f"the loss of {type(trainer).__name__} depends on the batch of a worker"
    elif isinstance(data, IterableDataset):
        is_split = getattr(data, SPLIT, None) is not None
        if is_split or args.accelerator_config.dispatch_batches is False or _has_own_loader(trainer):
            why = "each rank reads its own part of the stream"
        elif args.dataloader_num_workers > 1:
            fixed = replace(fixed, micro_batch="the processes of its loader take turns with whole batches")
    return replace(fixed, workers=why) if why else fixed


def _has_own_loader(trainer: Any) -> bool:
    is_replaced = "get_train_dataloader" in vars(trainer)
    return is_replaced or type(trainer).get_train_dataloader is not transformers.Trainer.get_train_dataloader


keeper.hide_from_children(_Train, GlobalBatch)
