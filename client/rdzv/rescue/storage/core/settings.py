"""Which settings a training can change when it continues under `--rescue-settings=new`. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from rdzv.rescue.storage.core.recognition import Identity, Known, Match, recognise
from rendezvousd.common.text import listed

# Of Transformers, whose adapter compares the global batch:
ACCUMULATION = "gradient_accumulation_steps"
DEVICE_BATCH = "per_device_train_batch_size"
_OF_BATCH = re.compile("batch|accum")
_OF_RATE_OR_LENGTH = re.compile(
    r"(^|[._])(lr|learning_rate|warmup|sched[a-z]*|weight_decay|wd|steps|epochs|iters"
    r"|gamma|milestones|step_size|t_max|eta_min)($|[._])"
)
_LAST_STEP = ("max_steps", "training.steps")


class Change(NamedTuple):
    name: str
    old: str
    new: str

    def __str__(self) -> str:
        return f"{self.name} from {self.old} to {self.new}"


def recognise_changed(new: Identity, records: Sequence[Known]) -> Match:
    """Return the training that this one would continue if it had the same settings."""
    alike = [replace(known, identity=replace(known.identity, settings=new.settings)) for known in records]
    return recognise(new, alike, asks_newest=False)


def changes_between(old: Identity, new: Identity) -> list[Change]:
    found = (Change(name, old.settings.get(name, value), value) for name, value in new.settings.items())
    return [change for change in found if change.old != change.new]


def obstacle(old: Identity, new: Identity, step: int) -> str:
    """Return why the saved step cannot continue with the new settings. Empty: it can."""
    changes = changes_between(old, new)
    if old.world_size != new.world_size:  # the rules of a resize decide on the batch
        changes = [change for change in changes if not _OF_BATCH.search(change.name)]
    if fixed := [str(change) for change in changes if not _can_change(change.name)]:
        return f"it cannot change {listed(fixed)}"
    for change in changes:
        if change.name in _LAST_STEP and 0 < float(change.new) < step:
            return f"{change.name} is {change.new}, and the rescue has step {step}"
    return ""


def _can_change(name: str) -> bool:
    if _OF_BATCH.search(name):
        return name in (ACCUMULATION, DEVICE_BATCH)
    return _OF_RATE_OR_LENGTH.search(name.lower()) is not None
