"""Handle the checkpoints that a script saves inside its loop: record each one, or skip it during a resume."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, Protocol

import torch

from rdzv.api import reporting
from rdzv.rescue.worker.contract import Facts
from rdzv.rescue.worker.data.script_iterators import Iterators
from rdzv.rescue.worker.drivers.loop.declared import DeclaredTraining
from rdzv.rescue.worker.drivers.loop.steps import StepWatch
from rdzv.rescue.worker.files import room, torn_saves
from rdzv.rescue.worker.identity import fingerprints
from rdzv.rescue.worker.identity.record import Record
from rdzv.rescue.worker.run import Run
from rdzv.rescue.worker.stepping_aside import shown
from rdzv.rescue.worker.torch_hooks import TorchHooks

SAVES_MAX = 128  # keys that the record has. A sharded save has two
SAVED_FILES_MAX = 32


def weight_keys(declared: DeclaredTraining) -> list[str]:
    """Return the fingerprints of the present weights. At another size, only the first elements are equal."""
    return [declared.fingerprint(), fingerprints.of_first_elements(declared.model)]


def saved_step_of(declared: DeclaredTraining, record: Record) -> int | None:
    """Return the step at which the script has saved the present weights. None: it has not."""
    saves: dict[str, int] = record.fields.get("saves", {})
    return next((saves[key] for key in weight_keys(declared) if key in saves), None)


def save_in_probe(stock: Callable[..., None], /, obj: Any, f: Any, *more: Any, **named: Any) -> None:
    """Stands for `torch.save` in the loop of a probe, which must leave the files of the saved step as they are."""
    if not (isinstance(f, str | os.PathLike) and os.path.isfile(f) and os.path.getsize(f)):
        stock(obj, f, *more, **named)


class Moment(Protocol):
    """Where the script is in its loop."""

    def moment(self) -> int:
        """See `RepeatedFiles`."""

    def epoch_outside_pass(self) -> int | None:
        """Return the number of the present epoch, unless the script is in one of its passes."""

    def is_at_top(self) -> bool:
        """Return whether the script is before the first pass of an epoch."""

    def is_before_resumed_pass(self) -> bool:
        """Return whether it is repeating the beginning of an epoch that resumes in its middle."""


class ScriptSaves:
    """Records the step and the weights of each checkpoint, so that a later round knows what the script has loaded.

    It is the `Loop` of rdzv.rescue.worker.script_files.
    """

    def __init__(self, run: Run, declared: DeclaredTraining, steps: StepWatch, moment: Moment) -> None:
        self.counts = SavedCounts(run.record, run.iterators)
        self.epoch_outside_pass = moment.epoch_outside_pass
        self.is_at_top = moment.is_at_top
        self.moment = moment.moment
        self._is_early = moment.is_before_resumed_pass
        self._run = run
        self._declared = declared
        self._steps = steps
        self._noted_step: int | None = None

    def follow(self, hooks: TorchHooks) -> None:
        hooks.replace(torch, "save", self._save)

    def note_file(self, path: str, source: str, *, is_gone: bool) -> None:
        """Record the files of the newest checkpoints, to see later whether a person has deleted one."""
        record = self._run.record
        known = record.fields.get("saved_files", {})
        is_of_save = not source and self._steps.count == self._noted_step
        step = None if is_gone else self._steps.count if is_of_save else known.get(source)
        if record.is_kept and step != known.get(path):
            others = [(file, of_step) for file, of_step in known.items() if file != path][1 - SAVED_FILES_MAX :]
            record.update(saved_files=dict(others) | ({} if step is None else {path: step}))

    def _save(self, stock: Callable[..., None], /, obj: Any, f: Any, *more: Any, **named: Any) -> None:
        """Stands for `torch.save`. An early call keeps the file that the beginning of the epoch has written before."""
        run = self._run
        step = self._steps.count
        is_file = not hasattr(f, "getvalue")
        if self._is_early():
            is_path = isinstance(f, str | os.PathLike)
            if is_path and run.file_check is not None and run.file_check.has_saved(f, self.epoch_outside_pass()):
                return
            if is_file:  # it would get later weights
                run.resumption.require(Facts(changed_at_top=shown(str(f if is_path else getattr(f, "name", "a file")))))
        elif run.record.is_kept and is_file:
            self._note_weights(step)
            self.counts.at_save(step)
        if is_file:
            room.give_way()
            self._steps.note_save()
        run.check.note_pause(more=1)  # an iterator that reads ahead cannot go back to its checkpoint
        with reporting.save_phase() if is_file else nullcontext(), torn_saves.noted(run.folder, f):
            stock(obj, f, *more, **named)
        if is_file:
            room.note_checkpoint(step, is_complete=False)

    def _note_weights(self, step: int) -> None:
        """The first elements prove nothing until a step changes them."""
        if step == self._noted_step:
            return
        self._noted_step = step
        record = self._run.record
        first = record.fields.get("identity", {}).get("first_elements")
        keys = [key for key in weight_keys(self._declared) if key not in ("", first)]
        last = dict(list(record.fields.get("saves", {}).items())[-SAVES_MAX:])
        record.update(saves=last | dict.fromkeys(keys, step))


class SavedCounts:
    """Records the positions of a loop's iterators at each `torch.save` of the script.

    A script resumes at the beginning of an iteration or an epoch. So the counts of a checkpoint are those of that
    *boundary*, which may come before or after the save.
    """

    def __init__(self, record: Record, iterators: Iterators) -> None:
        self._record = record
        self._iterators = iterators
        self._boundary: tuple[int, dict[str, int]] = -1, {}  # its step, and the counts

    def at_boundary(self, step: int, *, is_epoch: bool = False) -> None:
        if is_epoch or step != self._boundary[0]:
            self._boundary = step, self._iterators.taken()
            if str(step) in self._record.fields.get("taken", ()):
                self.at_save(step)

    def at_save(self, step: int) -> None:
        known = self._record.fields.get("taken", {})
        counts = self._boundary[1] if step == self._boundary[0] else known.get(str(step)) or self._iterators.taken()
        if counts and counts != known.get(str(step)):
            self._record.update(taken=dict(list(known.items())[-SAVES_MAX:]) | {str(step): counts})
