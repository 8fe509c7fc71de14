"""The driver for a framework that owns the training loop, such as Transformers or Lightning. See docs/adapters.md.

interface.py  what an adapter may call, and in which order
run.py        reads the state at each update, and resumes by replaying the saved step

Of this folder, adapters import only the names below. It may import all of rdzv.rescue except the other drivers, and no
framework.
"""

from collections.abc import Callable
from typing import Any

from rdzv.rescue.adapter import Adapter
from rdzv.rescue.drivers.trainer.interface import AgreedStop, FrameworkRescue, TrainerRescue
from rdzv.rescue.drivers.trainer.run import TrainerRun, start_workers
from rdzv.rescue.run import outermost

__all__ = ["AgreedStop", "FrameworkRescue", "TrainerRescue", "follow", "follow_framework", "outermost", "start_workers"]


def follow(adapter: Adapter) -> TrainerRescue:
    """Return the rescue of one training."""
    return TrainerRun(adapter)


def follow_framework(adapter: Adapter, restore_shared: Callable[[Any], object]) -> FrameworkRescue:
    """The same with all protocols. `restore_shared` gets the result of `shared` when all else is restored."""
    return TrainerRun(adapter, restore_shared)
