"""Record the files that a training writes, and name those that would keep a restart from resuming it.

NAME.later has a file of a finished training that the script has changed since, or the files that a restart's set-up
has changed. file_check.py reads these records.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Protocol

from rdzv.rescue.storage import posting
from rdzv.rescue.storage.errands import Put
from rdzv.rescue.storage.places.folder import Folder, of_this_round
from rdzv.rescue.worker import contract, stepping_aside
from rdzv.rescue.worker.contract import Facts
from rdzv.rescue.worker.process import file_calls, file_events, file_names, set_up, watch
from rdzv.rescue.worker.process.file_calls import TORCH_SAVE, Effect, FileCall
from rdzv.rescue.worker.process.file_events import Event, real_path
from rdzv.rescue.worker.process.later_files import LaterFiles
from rdzv.rescue.worker.process.written_files import FILES_MAX, Head, WrittenFiles
from rdzv.rescue.worker.stepping_aside import shown
from rdzv.rescue.worker.torch_hooks import TorchHooks

TOO_MANY_FILES = f"this training has over {FILES_MAX} files, so a resume checks only the newest ones"
TOO_MANY_CHANGES = f"the script changes over {set_up.CHANGES_MAX} files before its training, and only these are checked"

_changed_later: list[str] = []  # without a line so far. A script that only cleans up after its last training needs none


class Loop(Protocol):
    """What the record needs of a hand-written loop."""

    def moment(self) -> int:
        """See `RepeatedFiles`."""

    def epoch_outside_pass(self) -> int | None:
        """Return the number of the present epoch, unless the script is in one of its passes."""

    def is_at_top(self) -> bool:
        """Return whether the script is before the first pass of an epoch."""

    def note_file(self, path: str, source: str, *, is_gone: bool) -> None:
        """A file was saved, was made from the recorded file `source`, or is gone."""


class ScriptFiles:
    """Follows the files of one rank in one training."""

    def __init__(self, folder: Folder, loop: Loop | None, step: Callable[[], int]) -> None:
        self.is_loop = loop is not None
        self.written = WrittenFiles(folder, Head(os.getcwd(), dict(set_up.of_process.folders)), is_loop=self.is_loop)
        self.later = LaterFiles(folder, step)
        self.texts = file_names.texts_of_set_up()
        self.of_set_up = dict(set_up.of_process.changed)
        self._loop = loop
        self._folder = folder
        self._hidden = "" if folder.is_away else os.path.realpath(folder.stem.parent)
        self._new: set[str] = set()  # written since the last saved step
        self._is_paused = False

    def follow(self, hooks: type[TorchHooks], stack: ExitStack) -> None:
        """Record the files until `stack` closes. What the script does then is the set-up of its next training."""
        file_events.stop()
        file_calls.follow(hooks(stack), Effect.SAVES | Effect.COPIES | Effect.MOVES | Effect.REMOVES, self._change)
        if self.later.is_guarding:
            file_calls.follow(hooks(stack), Effect.LOADS, self._load)
        stack.callback(self._end)
        if not set_up.of_process.is_complete:
            watch.print_once(self._folder, TOO_MANY_CHANGES)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Record no file of a trainer's own checkpoint, which has its proof."""
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False

    def is_ours(self, path: str) -> bool:
        """Return whether a real path is no file of the script."""
        return bool(contract.first_changed([path], {self._hidden, os.devnull}))

    def before_saving(self) -> None:
        """Name a file that would keep this step from resuming. A temporary one has been renamed by now."""
        while _changed_later:
            self._forecast(Facts(changed_later=shown(_changed_later.pop()), has_ended=True))
        if not self._new:
            return
        new = list(filter(self.written.get, sorted(self._new)))
        self._new = set()
        if not self.written.head.taken:  # that has had its line
            self._forecast(Facts(changed_by_set_up=shown(contract.first_changed(new, self.of_set_up))))
        if self.written.has_forgotten:
            watch.print_once(self._folder, TOO_MANY_FILES)

    def _change(self, call: FileCall) -> Any:
        """Stands for each function that changes a file."""
        if self._is_paused:
            return call.run()
        is_write = bool(call.effect & (Effect.SAVES | Effect.COPIES))
        path = real_path(call.path, follows_link=is_write)
        source = call.source and real_path(call.source, follows_link=is_write)
        if self.is_ours(path):
            return call.run()
        self._note_for_others(path)
        if call.effect is Effect.MOVES:
            self._note_for_others(source)
        if call.effect is Effect.REMOVES:
            return self._remove(call, path)
        sources = {path + file.removeprefix(source): file for file in self.written.at_or_below(source) if source}
        result = call.run()
        self._add(call, {path: ""} if call.effect is Effect.SAVES else sources)
        return result

    def _load(self, call: FileCall) -> Any:
        """Stands for each function that loads a file. No event shows the native reader of safetensors."""
        self.later.before_event(Event.READS, call.path)
        return call.run()

    def _note_for_others(self, path: str) -> None:
        """Call this before the change, because a kill may follow it at once."""
        if taken := set_up.of_process.note_change(path, is_final=True):
            self.written.note_taken(taken)

    def _remove(self, call: FileCall, path: str) -> Any:
        """A repeated step may find the file gone already."""
        try:
            return call.run()
        finally:
            for file in self.written.at_or_below(path):
                if not os.path.lexists(file):
                    self._forget(file)

    def _add(self, call: FileCall, sources: Mapping[str, str]) -> None:
        """`sources` has the new files, each with the recorded one from which it was made."""
        loop = self._loop
        epoch = loop.epoch_outside_pass() if loop is not None and call.name == TORCH_SAVE else None
        for file, source in sources.items():
            self.written.add(file, epoch)
            self._new.add(file)
            self.later.names |= file_names.used_in(file, self.texts)
            if loop is not None:
                loop.note_file(file, source, is_gone=False)
            if call.effect is Effect.MOVES and source != file:
                self._forget(source)
        if sources:
            self.later.note_writes(sources)
        if sources and epoch is None and loop is not None and loop.is_at_top():
            self._forecast(Facts(changed_at_top=shown(next(iter(sources)))))

    def _forget(self, file: str) -> None:
        self.written.remove(file)
        self.later.note_removal(file)
        if self._loop is not None:
            self._loop.note_file(file, "", is_gone=True)

    def _forecast(self, facts: Facts) -> None:
        if line := stepping_aside.forecast(facts):
            watch.print_once(self._folder, line)

    def _end(self) -> None:
        self._loop = None  # it has the model
        self.later.end()
        set_up.of_process.add_training(self.written.all(), partial(_record_later_change, self._folder))
        set_up.watch()


def write_later(folder: Folder, fields: dict[str, Any]) -> None:
    """Replace NAME.later, and wait for that."""
    posting.post(Put(os.fsencode(folder.stem), ".later", json.dumps(of_this_round(fields)).encode()))
    posting.settle()


def _record_later_change(folder: Folder, path: str) -> None:
    write_later(folder, {"changed": shown(path)})
    _changed_later.append(path)
