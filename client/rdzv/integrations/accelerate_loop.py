"""Keep the size of a job whose own loop on Accelerate saves within an epoch. rdzv.integrations.hooks calls this.

Such a loop finds its place by its number of batches, which is another place at another size. A job that may change its
size records its batch in each such checkpoint, so that a new job keeps that size too, as after a requeue.
"""

from __future__ import annotations

import json
import logging
import os
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.integrations import keeper
from rdzv.integrations.global_batch import Batch, describe
from rdzv.page.layout import Word
from rendezvousd.common.whole_files import write_whole

log = logging.getLogger(__name__)

RECORD = "rdzv_size.json"
RECORD_VERSION = 1
WHY = "its loop on Accelerate saves within an epoch, and would resume at another place in its data"


class _Unreadable(Exception):
    """A checkpoint has a record that cannot be used. The text is for users."""


@dataclass(slots=True)
class _Loop:
    gradient_state: Any = None  # None: no loop is followed
    per_worker: int = 0  # samples in a batch of the first loader that the script has prepared

    def is_within_epoch(self) -> bool:
        """The last batch counts too. A loop that saves there divides its step by the length of an epoch to resume."""
        if self.gradient_state is None or "rdzv.api.samples.sampler" in sys.modules:
            return False
        return any(loader is not None for loader in self.gradient_state.dataloader_references)

    def batch(self) -> Batch:
        steps = self.gradient_state.num_steps
        return Batch(workers=keeper.world_size(), per_worker=self.per_worker, asked=steps, accumulated=steps)


_loop = _Loop()


def follow(accelerator: Any, prepared: Iterable[Any], *, is_elastic: bool) -> None:
    """Call this with the arguments of each `Accelerator.prepare` outside of a trainer."""
    if getattr(accelerator, "split_batches", False) or keeper.read(Word.HAS_QUOTIENT):
        return  # it keeps its batch itself
    _loop.gradient_state = getattr(accelerator, "gradient_state", None)
    sizes = (getattr(getattr(value, "batch_sampler", None), "batch_size", None) for value in prepared)
    _loop.per_worker = _loop.per_worker or next((size for size in sizes if isinstance(size, int)), 0)
    if _loop.gradient_state is not None:
        keeper.hold_size(WHY, is_elastic=is_elastic, applies=_loop.is_within_epoch)


def save_state(is_elastic: bool, stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    """Stands for the function with which `Accelerator.save_state` fills a folder, which may have an older record."""
    with suppress(Exception):  # the save matters more
        if os.environ.get("RANK") == "0":
            record = Path(args[0], RECORD)
            if is_elastic and _loop.is_within_epoch():
                write_whole(record, json.dumps({"version": RECORD_VERSION, "batch": _loop.batch().to_json()}).encode())
            elif record.exists():
                record.unlink()
    return stock(*args, **named)


def load_state(is_elastic: bool, stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    """Stands for the function with which `Accelerator.load_state` reads a folder. It may refuse this size.

    A record that cannot be read still shows that only one size is right, so it ends a worker whose size may have
    changed. The load comes first, because a script may catch the error of a torn checkpoint and take an older one.
    """
    problem = ""
    try:
        if _loop.gradient_state is not None and (saved := _saved(args[0])) is not None:
            _resume(saved, _loop.batch(), is_elastic=is_elastic)
    except _Unreadable as error:
        problem = str(error)
    except Exception:  # noqa: BLE001  the script must not fail because of us
        log_swallowed()
    loaded = stock(*args, **named)
    if problem and is_elastic and not keeper.last_note().held:  # with that note, `hold_size` has checked this size
        keeper.end(
            f"rdzv: {problem}. A different number of workers would skip or repeat samples. Resume with a fixed "
            "--nnodes and the number of workers that saved this checkpoint."
        )
    return loaded


def _saved(folder: str) -> Batch | None:
    """Return the batch of a checkpoint. None: it has no record. Raises _Unreadable."""
    record = Path(folder, RECORD)
    try:
        stored = json.loads(record.read_bytes())
        if stored["version"] <= RECORD_VERSION:
            return Batch.from_json(stored["batch"])
        why = "it was written by a later release"
    except (FileNotFoundError, NotADirectoryError):  # most checkpoints have no record
        log_swallowed()
        return None
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        why = f"{type(error).__name__}: {error}"
    raise _Unreadable(f"cannot read the checkpoint's number of workers from {record} ({why})")


def _resume(saved: Batch, now: Batch, *, is_elastic: bool) -> None:
    """A job of fixed size keeps its own numbers, and so does a script whose user has changed them."""
    if is_elastic and saved.is_of(now):
        if saved.workers != now.workers:
            keeper.refuse(saved.workers, WHY)
        keeper.request(now.workers, now.workers)
    elif saved.size != now.size and os.environ.get("RANK") == "0":
        log.warning("%s", describe(saved, now))
