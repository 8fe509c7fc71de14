"""What `--rescue-export` and `--rescue-settings=new` need of a Trainer."""

from __future__ import annotations

import json
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from torch.utils.data import IterableDataset

from rdzv.integrations.global_batch import Batch, Fixed
from rdzv.integrations.transformers.batch import KEY
from rdzv.integrations.transformers.private import NAMES
from rdzv.rescue.storage.core.settings import ACCUMULATION, DEVICE_BATCH, Change
from rdzv.rescue.worker import launcher_link


def remove_reporters(trainer: Any) -> None:
    """These would begin a run at wandb or MLflow, or write logs into the output folder."""
    for callback in list(trainer.callback_handler.callbacks):
        if any(kind.__module__.startswith("transformers.integrations") for kind in type(callback).__mro__):
            trainer.remove_callback(callback)


def save(trainer: Any, path: Path) -> None:
    """Write a whole checkpoint. It is alone in its folder, so the rotation finds no other one."""
    with ExitStack() as stack:
        for name, value in (("output_dir", str(path.parent)), ("push_to_hub", False), ("save_only_model", False)):
            NAMES.replace(stack, trainer.args, name, value)
        NAMES.replace(stack, trainer.args, "save_total_limit", None)
        type(trainer)._save_checkpoint(trainer, trainer.model_wrapped, None)


def take_division(trainer: Any, saved_state: str, changes: list[Change], fixed: Fixed) -> None:
    """Add another division of the global batch to the changes. End the job if a step would get other samples."""
    saved = json.loads(saved_state)
    if KEY not in saved["stateful_callbacks"] or KEY not in trainer.state.stateful_callbacks:
        has_other_batch = saved["train_batch_size"] != trainer.args.train_batch_size
        if has_other_batch or any(change.name == ACCUMULATION for change in changes):
            launcher_link.refuse("it cannot change the batch under split_batches")
        return
    old = Batch.from_json(saved["stateful_callbacks"][KEY]["batch"])
    new = Batch.from_json(trainer.state.stateful_callbacks[KEY]["batch"])
    if old.workers == new.workers and not old.is_of(new) and (why := _obstacle(trainer, old, new, fixed)):
        launcher_link.refuse(why)
    if old.per_worker != new.per_worker and all(change.name != DEVICE_BATCH for change in changes):
        changes.append(Change(DEVICE_BATCH, str(old.per_worker), str(new.per_worker)))
    trainer.state.train_batch_size = trainer._train_batch_size


def _obstacle(trainer: Any, old: Batch, new: Batch, fixed: Fixed) -> str:
    if old.size != new.size:
        return f"the global batch must stay at {old.size} samples, and the script has {new.size}"
    if old.steps != new.steps:
        return f"an epoch would have {new.steps} steps, and not {old.steps}"
    why = fixed.micro_batch or fixed.accumulation or fixed.workers
    if isinstance(trainer.train_dataset, IterableDataset):
        why = "the position in a stream counts its batches"
    return why and f"it cannot divide the batch in another way, because {why}"
