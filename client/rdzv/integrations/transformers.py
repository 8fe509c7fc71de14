"""Report the progress of a trainer of Hugging Face Transformers, and stop it between two steps, as `import rdzv` does.

from rdzv.integrations.transformers import RendezvousCallback

trainer = Trainer(..., callbacks=[RendezvousCallback()])
trainer.train(resume_from_checkpoint=rdzv.latest_checkpoint(output_dir))
"""

from __future__ import annotations

import json
import logging
import os
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch.distributed as dist
import transformers
from transformers import TrainerCallback

from rdzv import worker
from rdzv.integrations.global_batch import Batch, describe, kept
from rdzv.integrations.phases import CurrentPhase
from rdzv.reporting import progress
from rdzv.stopping import leave, should_stop

log = logging.getLogger(__name__)

RECORD = "rdzv_batch.json"  # in `output_dir`, because the accumulation must be set before a checkpoint is read
RECORD_VERSION = 1


class RendezvousCallback(TrainerCallback):  # type: ignore[misc]  # it has no types here
    """Reports steps, evaluations and checkpoints, saves and stops in a drain, and keeps the global batch."""

    def __init__(self) -> None:
        self._phase = CurrentPhase()
        self._has_steps = False  # a training runs, and has made a step
        self._evaluated = 0  # batches of the present evaluation
        self._drained: Any = None  # the trainer's control, from the step at which it must stop
        self._ends_epoch = self._has_saved = False  # at this step
        self._asked = 0  # the script's own accumulation; 0: it is in the arguments
        self._before: Batch | None = None

    def on_init_end(self, args: Any, *_: Any, **__: Any) -> None:
        self._before, is_same_job = _from_rank_0(args, _read_record(args) if args.process_index == 0 else (None, False))
        if self._before is not None and is_same_job and _can_accumulate(args):
            now = kept(self._before, self._batch(args))
            self._asked, args.gradient_accumulation_steps = now.asked, now.accumulated

    def on_train_begin(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        if args.process_index != 0 or worker.RUN_ID not in os.environ:
            return
        now = self._batch(args)
        if self._before is not None and (state.global_step or self._asked) and (line := describe(self._before, now)):
            log.warning("%s", line)
        _write_record(args, now)
        self._before = now

    def on_epoch_begin(self, *_: Any, **__: Any) -> None:
        if self._has_saved:
            leave()

    def on_substep_end(self, *_: Any, **__: Any) -> None:
        if self._has_steps:
            progress()

    def on_step_end(self, _: Any, state: Any, control: Any, **__: Any) -> None:
        self._has_steps = True
        self._phase.end()
        progress(step=state.global_step)
        if should_stop():
            control.should_save, self._drained = True, control
            self._ends_epoch = float(state.epoch).is_integer() or state.global_step >= state.max_steps
        self._begin_next_phase(control)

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
        self._phase.end()  # the trainer has decided against a checkpoint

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

    def _batch(self, args: Any) -> Batch:
        workers = 1 if getattr(args.accelerator_config, "split_batches", False) else args.world_size
        accumulated = args.gradient_accumulation_steps
        return Batch(
            workers=workers, per_worker=args.train_batch_size, asked=self._asked or accumulated, accumulated=accumulated
        )


def _can_accumulate(args: Any) -> bool:
    """DeepSpeed and older trainers have copied the accumulation before any callback runs."""
    return not args.deepspeed and int(transformers.__version__.split(".")[0]) >= 5


def _from_rank_0(args: Any, value: tuple[Batch | None, bool]) -> tuple[Batch | None, bool]:
    """Ranks with different accumulations would deadlock, and a file server may show them different files."""
    parcel = [value]
    if worker.RUN_ID in os.environ and args.world_size > 1 and dist.is_initialized():
        dist.broadcast_object_list(parcel, src=0)
    return parcel[0]


def _read_record(args: Any) -> tuple[Batch | None, bool]:
    """Return the batch of the last training in the output directory, and whether this job continues it."""
    try:
        record = json.loads(Path(args.output_dir, RECORD).read_bytes())
        batch = Batch(**{name: int(value) for name, value in record["batch"].items()})
        is_same_id = record["run_id"] == os.environ.get(worker.RUN_ID)
        is_same_uid = record["job_uid"] == os.environ.get(worker.JOB_UID)
    except FileNotFoundError:
        return None, False
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        log.warning("rdzv: the last global batch is unknown, because %s cannot be read: %r", RECORD, error)
        return None, False
    return batch, is_same_uid or (is_same_id and any(Path(args.output_dir).glob("checkpoint-*")))


def _write_record(args: Any, batch: Batch) -> None:
    names = {"run_id": os.environ[worker.RUN_ID], "job_uid": os.environ.get(worker.JOB_UID, "")}
    path = Path(args.output_dir, RECORD)
    with suppress(OSError):  # the trainer reports a directory that it cannot write to
        path.parent.mkdir(parents=True, exist_ok=True)
        path.with_suffix(".tmp").write_text(json.dumps({"version": RECORD_VERSION, **names, "batch": asdict(batch)}))
        path.with_suffix(".tmp").replace(path)
