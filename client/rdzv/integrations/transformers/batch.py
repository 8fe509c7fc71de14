"""Apply `global_batch` to a Trainer of Transformers, for the duration of one `train()`.

A callback runs too late for this: the trainer has made its loader and its schedule by then, and a callback learns
neither the trainer nor its checkpoint. So `RendezvousCallback` wraps `Trainer.train` with `keeping`, and
default.py does the like for a trainer without it.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

import torch.distributed as dist
import transformers
from packaging.version import Version
from transformers import trainer as trainer_module

from rdzv.api import worker
from rdzv.api.checkpoints import files
from rdzv.api.reporting import note_world_sizes
from rdzv.compat.swallowed import suppress
from rdzv.integrations.global_batch import Batch, Fixed, describe, is_one_step_longer, single_sample_obstacle
from rdzv.integrations.training import Training
from rdzv.integrations.transformers.private import NAMES
from rdzv.integrations.world_size import Choose, keep
from rendezvousd.common.whole_files import write_whole

log = logging.getLogger("rdzv.integrations.transformers")

RECORD = "rdzv_batch.json"  # in `output_dir`, for a round that has no checkpoint yet
RECORD_VERSION = 1
KEY = "rdzv"  # in `stateful_callbacks` of a checkpoint's trainer_state.json
UNREADABLE = (OSError, ValueError, KeyError, TypeError, AttributeError, files.Incomplete)
T = TypeVar("T")

_records: list[Path | None] = []


@contextmanager
def recording_in(path: Path | None) -> Iterator[None]:
    """Keep the record at this path, or nowhere, and not in the script's output folder. `--rescue` does this."""
    _records.append(path)
    try:
        yield
    finally:
        _records.pop()


def _record_of(args: Any) -> Path | None:
    return _records[-1] if _records else Path(args.output_dir, RECORD)


class GlobalBatch:
    """The batch of one call of `train()`."""

    def __init__(self, trainer: Any, before: Batch | None, fixed: Fixed, choose: Choose = keep) -> None:
        """`before`: the batch of the training that this one continues. Raises WorldSizeError."""
        self._trainer, self.before, self._own_loader = trainer, before, trainer.get_train_dataloader
        self.batch = choose(before, own_batch(trainer), fixed, self._steps_with, _ranks_of_a_replica(trainer))

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Give the trainer these numbers, and the script's own ones afterwards."""
        trainer, args, batch = self._trainer, self._trainer.args, self.batch
        own = args.per_device_train_batch_size, args.gradient_accumulation_steps
        with ExitStack() as stack:
            NAMES.replace(stack, trainer, "set_initial_training_values", self.count_steps)
            NAMES.replace(stack, trainer, "get_train_dataloader", self.make_loader)
            args.gradient_accumulation_steps = batch.accumulated
            if batch.reduced:
                args.per_device_train_batch_size = trainer._train_batch_size = batch.reduced
            try:
                yield
            finally:
                args.per_device_train_batch_size, args.gradient_accumulation_steps = own
                if batch.reduced:
                    trainer._train_batch_size = args.train_batch_size

    def make_loader(self, *more: Any, **named: Any) -> Any:
        """Stands for `get_train_dataloader`. Older trainers have taken the batch of a worker from the checkpoint."""
        trainer = self._trainer
        if self.before is not None and self.before.size == self.batch.size and not trainer.args.auto_find_batch_size:
            trainer._train_batch_size = self.batch.micro_batch
        return self._own_loader(*more, **named)

    def _steps_with(self, batch: Batch) -> int:
        if not self._trainer.args.dataloader_drop_last or not hasattr(self._trainer.train_dataset, "__len__"):
            return batch.steps
        return -(-(len(self._trainer.train_dataset) // (batch.workers * batch.micro_batch)) // batch.accumulated)

    def count_steps(self, args: Any, dataloader: Any, *more: Any, **named: Any) -> Any:
        """Stands for `set_initial_training_values`, in which the trainer counts the steps of an epoch."""
        with suppress(TypeError):  # it has no length
            steps = -(-len(dataloader) // self.batch.accumulated)
            if args.dataloader_drop_last and is_one_step_longer(self.before, self.batch, steps):
                dataloader = _Shortened(dataloader, self.batch.steps * self.batch.accumulated)
            else:
                self.batch = replace(self.batch, steps=steps)
        return type(self._trainer).set_initial_training_values(self._trainer, args, dataloader, *more, **named)

    def begin(self, state: Any) -> None:
        """Record the batch, and print a change. The callback calls this when the trainer has read its checkpoint."""
        args = self._trainer.args
        state.stateful_callbacks[KEY] = {"batch": self.batch.to_json()}
        if args.process_index == 0:
            if self.before is not None and (line := describe(self.before, self.batch)):
                log.warning("%s", line)
            _write_record(args, self.batch)


class _Shortened:
    """A loader that reports a smaller length."""

    def __init__(self, loader: Any, length: int) -> None:
        self._loader, self._length = loader, length

    def __len__(self) -> int:
        return self._length

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


def skip_in_epoch(stock: Callable[..., Any], whole: Any, *more: Any, **named: Any) -> Any:
    """Stands for `skip_first_batches`. With an older Accelerate, its loader has the order of the first epoch."""
    loader = stock(whole, *more, **named)
    if hasattr(whole, "iteration"):  # its epoch, which Transformers 4 has set before
        loader.iteration = whole.iteration
    return loader


def keep_order(stack: ExitStack) -> None:
    """Let a resume within an epoch finish the order of that epoch, until the stack is closed."""
    if hasattr(trainer_module, "skip_first_batches"):
        NAMES.wrap(stack, trainer_module, "skip_first_batches", skip_in_epoch)


@contextmanager
def keeping(trainer: Any, checkpoint: str | None) -> Iterator[GlobalBatch | None]:
    """Give the trainer the numbers that keep its global batch, and the script's own ones afterwards."""
    args = trainer.args
    if getattr(args.accelerator_config, "split_batches", False):  # its batch is global already
        is_fixed = trainer.is_deepspeed_enabled and fixed_in(trainer).workers
        note_world_sizes(*((args.world_size, args.world_size) if is_fixed else (1, args.train_batch_size)))
        yield None
        return
    before = from_rank_0(args, _last_batch(args, checkpoint) if args.process_index == 0 else None)
    fixed = fixed_in(trainer)
    if checkpoint is None and before is not None and (fixed.workers or not before.is_of(own_batch(trainer))):
        before = None  # the training begins again, so any batch is right
    adapter = GlobalBatch(trainer, before, fixed)
    with adapter.applied(), ExitStack() as stack:
        keep_order(stack)
        yield adapter


def own_batch(trainer: Any) -> Batch:
    """Return the numbers that the script has given to the trainer."""
    args = trainer.args
    workers, asked = args.world_size // _ranks_of_a_replica(trainer), args.gradient_accumulation_steps
    return Batch(workers=workers, per_worker=args.train_batch_size, asked=asked, accumulated=asked)


def _ranks_of_a_replica(trainer: Any) -> int:
    """Return how many ranks train the same samples, by tensor, context or sequence parallelism."""
    ranks = 1
    for name in ("get_tp_size", "get_cp_size", "get_sp_size"):
        ranks *= getattr(trainer, name, lambda: 1)()
    return ranks


def fixed_in(trainer: Any) -> Fixed:
    args, stock = trainer.args, transformers.Trainer
    order = getattr(args, "train_sampling_strategy", "")
    order = "group_by_length" if getattr(args, "group_by_length", False) else order
    workers = micro_batch = accumulation = ""
    if order in ("group_by_length", "batch_rebalance"):
        workers = f"the order of {order} depends on the number of workers"
    if "get_train_dataloader" in vars(trainer) or any(
        getattr(type(trainer), it) is not getattr(stock, it) for it in ("get_train_dataloader", "_get_train_sampler")
    ):
        micro_batch = f"{type(trainer).__name__} makes its own batches"
    if args.auto_find_batch_size:
        workers = "auto_find_batch_size may have changed it"
    if args.n_gpu > 1:
        micro_batch = "the trainer divides its batch among several GPUs"
    if Version(transformers.__version__).major < 5:
        accumulation = "Transformers before version 5 cannot change its accumulation"
    if trainer.is_deepspeed_enabled:
        micro_batch = accumulation = "DeepSpeed has fixed its batch"
        config = trainer.accelerator.state.deepspeed_plugin.deepspeed_config
        if not config.get("checkpoint", {}).get("load_universal"):
            workers = "DeepSpeed loads a checkpoint only with the number of workers that saved it"
    single = single_sample_obstacle(trainer.model)
    return Fixed(workers=workers, micro_batch=micro_batch, accumulation=accumulation, single_sample=single)


def from_rank_0(args: Any, value: T) -> T:
    """Ranks with different accumulations would deadlock, and a file server may show them different files."""
    if args.world_size == 1 or not dist.is_initialized():
        return value
    dist.broadcast_object_list(parcel := [value], src=0)
    return parcel[0]


def _last_batch(args: Any, checkpoint: str | None) -> Batch | None:
    """Return the batch of the training that this one continues, or begins again. None: there is none."""
    try:
        if checkpoint is None:
            record = _read_json(path) if (path := _record_of(args)) is not None else {}
            is_same_job = record and record["job_uid"] == os.environ.get(worker.JOB_UID)
            return Batch.from_json(record["batch"]) if is_same_job else None
        return saved_in(Path(checkpoint))[0].batch
    except UNREADABLE as error:
        log.warning("rdzv: the last global batch is unknown, so another number of workers would change it: %r", error)
        return None


def saved_in(folder: Path) -> tuple[Training, bool]:
    """Return the training of a checkpoint, and whether that has a record of ours. Raises one of UNREADABLE.

    A stock trainer copies the record that it has loaded into its own checkpoints. Its step is then an earlier one.
    """
    state = _read_json(folder / "trainer_state.json")
    record = state.get("stateful_callbacks", {}).get(KEY)
    record = record or _read_json(folder.parent / RECORD)  # an old checkpoint has only this file
    if record and record.get("step") in (None, state.get("global_step")):
        return Training.from_json(record), True
    return Training(batch=_of_arguments(folder / "training_args.bin")), False


def _read_json(path: Path) -> Any:
    with suppress(FileNotFoundError):
        return json.loads(path.read_bytes())
    return {}


def _of_arguments(path: Path) -> Batch:
    """Return the batch of a checkpoint that was written without the callback."""
    saved = files.read_torch(path)
    asked = files.attribute(saved, "gradient_accumulation_steps")
    workers = files.attribute(files.attribute(saved, "distributed_state"), "num_processes")
    per_worker = files.attribute(saved, "per_device_train_batch_size") * max(1, files.attribute(saved, "_n_gpu") or 1)
    return Batch.from_json({"workers": workers, "per_worker": per_worker, "asked": asked, "accumulated": asked})


def _write_record(args: Any, batch: Batch) -> None:
    if worker.RUN_ID not in os.environ or (path := _record_of(args)) is None:
        return
    names = {"run_id": os.environ[worker.RUN_ID], "job_uid": os.environ.get(worker.JOB_UID, "")}
    with suppress(OSError):  # the trainer reports a directory that it cannot write to
        path.parent.mkdir(parents=True, exist_ok=True)
        write_whole(path, json.dumps({"version": RECORD_VERSION, **names, "batch": batch.to_json()}).encode())
