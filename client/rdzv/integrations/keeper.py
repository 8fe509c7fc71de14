"""Keep the training of an unchanged trainer through a resize, or else keep the size of its job.

The decisions are in training.py. This module reads and writes the worker's page. A `Note` there outlives the round,
because the checkpoints of a job of fixed size have no record, and an operator may scale that job.
"""

from __future__ import annotations

import json
import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from multiprocessing.reduction import ForkingPickler
from types import SimpleNamespace
from typing import NoReturn

from rdzv.api import worker
from rdzv.api.checkpoints import observer
from rdzv.compat.swallowed import suppress
from rdzv.integrations import training
from rdzv.integrations.global_batch import FREE, Batch, Fixed, WorldSizeError, describe_sizes, kept
from rdzv.integrations.training import Training
from rdzv.page import mine
from rdzv.page.layout import NOTE, NOTE_BYTES, Word

log = logging.getLogger(__name__)

ADVICE = "With --rdzv-conf=same_training=0 it takes any size, and may skip or repeat samples."


@dataclass(frozen=True, slots=True, kw_only=True)
class Note:
    """The last save of this node's workers in this job."""

    world_size: int = 0  # 0: there was none
    training: Training | None = None
    held: str = ""  # why its training cannot continue at another size; empty: that is not known


def last_note() -> Note:
    with suppress(ValueError):  # there is none, or a kill has torn it
        if (page := mine.open_page()) is not None:
            world_size, held, stored = json.loads(page.text(NOTE, NOTE_BYTES))
            saved = stored and Training.from_json({**stored, "job": _job()})
            return Note(world_size=world_size, training=saved, held=held)
    return Note()


def _write_note(*, saved: Training | None = None, held: str = "") -> None:
    if (page := mine.open_page()) is not None:
        stored = saved and replace(saved, job="").to_json()
        page.write_text(NOTE, json.dumps([world_size(), held, stored], separators=(",", ":")), NOTE_BYTES)


def _job() -> str:
    return os.environ.get(worker.JOB_UID, "")


def world_size() -> int:
    return int(os.environ.get("WORLD_SIZE", "1"))


def read(word: Word) -> int:
    return 0 if (page := mine.open_page()) is None else page.words[word]


def _write(words: Mapping[Word, int]) -> None:
    if (page := mine.open_page()) is not None:
        for word, value in words.items():
            page.words[word] = value


def request(multiple_of: int, divisor_of: int) -> None:
    """Ask for rounds whose world size is a multiple of the first number, and divides the second."""
    _write({Word.MULTIPLE_OF: multiple_of, Word.DIVISOR_OF: divisor_of, Word.BEGINS_AGAIN: 0})


def refuse(size: int, why: str) -> NoReturn:
    """Ask for a round of this world size in place of the present one, and end this process."""
    request(size, size)
    _exit(f"rdzv: this training cannot continue with {world_size()} in place of {size} workers, because {why}.")


def _exit(text: str) -> NoReturn:
    _write({Word.REFUSES_SIZE: 1})
    end(text)


def end(text: str) -> NoReturn:
    """End this process with an error. An exception would reach the script's handlers, which may train again from step
    0, or save a final model."""
    with suppress(Exception):  # the script may have replaced them
        sys.stdout.flush()
        sys.stderr.flush()
    with suppress(OSError):
        os.write(2, f"\n{WorldSizeError.__name__}: {text} {ADVICE}\n".encode(errors="replace"))
    os._exit(1)


def hide_from_children(*kinds: type) -> None:
    """Let a loader's process that is not forked get placeholders for objects of these classes. A collator may refer to
    the trainer, which refers to ours, and that process may be unable to import them."""

    def placeholder(ours: object) -> tuple[type, tuple[()], dict[str, object]]:
        return SimpleNamespace, (), {name: id for name in dir(type(ours)) if not name.startswith("__")}

    for kind in kinds:
        ForkingPickler.register(kind, placeholder)


def give_up(error: Exception, *, is_elastic: bool) -> None:
    """Keep the size of the job after an error in our own code, which leaves the stock trainer."""
    why = f"rdzvrun cannot follow its trainer ({type(error).__name__}: {error})"[:100]
    if is_elastic and (size := last_note().world_size) not in (0, world_size()):
        refuse(size, why)
    hold_size(why, is_elastic=is_elastic)


@contextmanager
def own_holds() -> Iterator[None]:
    """Let only a `hold_size` of this block apply in it, and none of those afterwards."""
    outer = observer.before_saves.pop(__name__, None)
    try:
        yield
    finally:
        observer.before_saves.pop(__name__, None)
        if outer is not None:
            observer.before_saves[__name__] = outer


def hold_size(why: str, *, is_elastic: bool, applies: Callable[[], bool] = lambda: True) -> None:
    """Keep the size of the job from the first save on for which `applies` is true. Refuse the present size if the job
    has had such a save at another one."""
    is_first = True

    def hold() -> None:
        nonlocal is_first
        _write_note(held=why)
        if is_elastic and is_first:
            request(world_size(), world_size())
            if os.environ.get("RANK") == "0":
                log.warning("rdzv: this job keeps its size from now on, because %s. %s", why, ADVICE)
        is_first = False

    def before_save() -> None:
        if applies():
            hold()

    observer.before_saves[__name__] = before_save
    if is_elastic and (note := last_note()).held:
        if note.world_size != world_size():
            refuse(note.world_size, note.held)
        request(world_size(), world_size())  # a daemon without memory has to learn it again
        is_first = False


class Keeper:
    """The training of one call of a trainer. The framework calls `choose`, then `begin`, and `record` in each save."""

    def __init__(self, *, is_elastic: bool, is_first_rank: bool) -> None:
        self.is_elastic = is_elastic
        self.saved: Training | None = None  # of the checkpoint from which it resumes
        self._is_first_rank = is_first_rank
        self._continues = False
        self._fixed, self._replica = FREE, 1
        self._training: Training | None = None
        self._has_requested = False

    def choose(
        self, before: Batch | None, now: Batch, fixed: Fixed, steps_with: Callable[[Batch], int] | None, replica: int
    ) -> Batch:
        """Return the numbers with which the trainer trains, as `world_size.keep` does, or refuse this size."""
        self._fixed, self._replica = fixed, replica
        if before is None:
            return now
        if self.saved is not None and before == self.saved.batch:
            self._continues = training.continues(self.saved, now, _job(), is_elastic=self.is_elastic)
            if not self._continues:
                return now
        try:
            return kept(before, now, fixed, steps_with)
        except WorldSizeError as error:
            if not self.is_elastic:
                return now
            self._request(before)
            _exit(str(error))

    def begin(self, batch: Batch, plan: Mapping[str, float], *, resumes: bool) -> None:
        """Call this before the first update. It may refuse this size."""
        plan = {**plan, "epoch": batch.steps} if batch.steps else plan
        now = self._training = Training(batch=batch, job=_job(), plan=plan)
        if not self.is_elastic:
            return
        saved = self.saved if self._continues else None
        if saved is not None and (why := training.plan_obstacle(saved, now)):
            refuse(saved.batch.workers * self._replica, why)
        if resumes:
            _write_note(saved=now)
            self._fix_batch(batch, is_news=saved is None or saved.job != now.job)
        else:
            _write({Word.BEGINS_AGAIN: 1})

    def record(self) -> dict[str, object]:
        """Return what a checkpoint must have. The first one fixes the batch of a new training."""
        if self._training is None:
            return {}
        _write_note(saved=self._training)
        if self.is_elastic and not self._has_requested:
            self._fix_batch(self._training.batch, is_news=True)
        return self._training.to_json()

    def close(self) -> None:
        """Call this after the training, whose work a join must no longer discard."""
        if self.is_elastic:
            _write({Word.BEGINS_AGAIN: 0})

    def _request(self, batch: Batch) -> None:
        multiple_of, divisor_of = training.sizes_of(batch, self._fixed)
        request(multiple_of * self._replica, divisor_of * self._replica)

    def _fix_batch(self, batch: Batch, *, is_news: bool) -> None:
        self._has_requested = True
        self._request(batch)
        if is_news and self._is_first_rank:
            slots = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
            workers = {nodes: divmod(nodes * slots, self._replica) for nodes in range(1, read(Word.ELASTIC_NODES) + 1)}
            counts = [
                nodes
                for nodes, (each, rest) in workers.items()
                if not rest and training.can_keep(batch, each, self._fixed)
            ]
            log.warning("%s", describe_sizes(batch, counts, self._fixed))
