"""Record the files that a training writes, and name those that would keep a restart from resuming it.

NAME.later has a file of a finished training that the script has changed since, or the files that a restart's set-up
has changed. file_check.py reads these records.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Protocol

from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import contract, stepping_aside
from rdzv.rescue.worker.contract import Facts
from rdzv.rescue.worker.process import file_calls, file_events, file_names, open_files, openers, set_up, watch
from rdzv.rescue.worker.process.file_calls import TORCH_SAVE, Effect, FileCall
from rdzv.rescue.worker.process.file_events import Event, real_path
from rdzv.rescue.worker.process.hand_overs import HandOvers
from rdzv.rescue.worker.process.later_files import LaterFiles
from rdzv.rescue.worker.process.openers import Opener
from rdzv.rescue.worker.process.written_files import (
    FILES_MAX,
    Head,
    Written,
    WrittenFiles,
    checksum_of,
    size_of,
    stamp_of,
)
from rdzv.rescue.worker.stepping_aside import shown
from rdzv.rescue.worker.torch_hooks import TorchHooks
from rdzv.state.errors import Refused

CHECKSUMS_MAX = 16  # of new files, in one saved step
EMPTIED = 'a restart empties the log {}, and --rescue will step aside if the script then reads it. Open a log with "a"'
MAPPED = "it writes to {}, which is mapped into memory. Keep what changes in an array, or map the file read-only"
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
        self.written = WrittenFiles(folder, Head(os.getcwd(), dict(set_up.of_process.folders)))
        self.later = LaterFiles(folder, step)
        self._hand_overs = HandOvers(self.later, step)
        self.texts = file_names.texts_of_set_up()
        self.of_set_up = dict(set_up.of_process.changed)
        self._loop = loop
        self._folder = folder
        self._hidden = "" if folder.is_away else os.path.realpath(folder.stem.parent)
        self._new: set[str] = set()  # written since the last saved step
        self._is_paused = False
        self.new_places: list[str] = []  # the folders that a restart has replaced. A new log there may lack rows
        self._thread = threading.get_ident()
        self._opened: dict[str, None] = {}  # by Python, since the last saved step
        self._open: set[str] = set()  # the logs that may grow without an event
        self._of_top: set[str] = set()  # those of `_opened` that the top of an epoch has emptied
        self._named: set[str] = set()
        self._resumed_logs: set[str] = set()  # that this process has not opened yet

    def follow(self, hooks: type[TorchHooks], stack: ExitStack) -> None:
        """Record the files until `stack` closes. What the script does then is the set-up of its next training."""
        file_events.stop()
        file_calls.follow(hooks(stack), Effect.SAVES | Effect.COPIES | Effect.MOVES | Effect.REMOVES, self._change)
        self._hand_overs.follow(hooks(stack))
        if self.later.is_guarding:
            file_calls.follow(hooks(stack), Effect.LOADS, self._load)
        self._open = set(filter(self._counts, open_files.written_paths()))
        self._resumed_logs = {path for path, written in self.written.all().items() if written.log_bytes is not None}
        file_events.add_guard(self._before_event)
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
        """Measure the logs, and name a file that would keep this step from resuming. Raises Refused."""
        self._refuse_mapped()
        self._measure()
        while _changed_later:
            self._forecast(Facts(changed_later=shown(_changed_later.pop()), has_ended=True))
        if not self._new:
            return
        new, self._new = self._new, set()
        new = set(filter(self.written.get, new.copy()))  # a temporary one has been renamed by now
        # A restart gives another name to a file with the id of its process, as that of a SummaryWriter has.
        new = {path for path in new if str(os.getpid()) not in os.path.basename(path).split(".")}
        if not self.written.head.taken:  # that has had its line
            self._forecast(Facts(changed_by_set_up=shown(contract.first_changed(sorted(new), self.of_set_up))))
        if self.written.has_forgotten:
            self._name_once(TOO_MANY_FILES)

    def _counts(self, path: str) -> bool:
        return not (self.is_ours(path) or openers.is_scratch(path))

    def _before_event(self, event: Event, given: str) -> None:
        if event is Event.MAKES_FOLDER:
            set_up.of_process.note_if_temporary(given)
        elif event is Event.MAPS:
            set_up.of_process.note(event, given)
        elif event is Event.OVERWRITES and self._hand_overs.is_in_task:
            if not self.is_ours(path := os.path.realpath(given)) and openers.of_this_call() is Opener.SCRIPT:
                self._hand_overs.note_write(path)
        elif event in (Event.WRITES, Event.APPENDS) and not self._is_paused:
            self._note_opening(os.path.realpath(given), appends=event is Event.APPENDS)

    def _note_opening(self, path: str, *, appends: bool) -> None:
        known = self.written.get(path)
        was_log = path in self._resumed_logs
        # The records already have a write after the last saved step, or have the file as a log.
        is_same_use = known is not None and bool(known.stamp) and appends == (known.log_bytes is not None)
        if is_same_use and not was_log and (appends or path in self._opened):
            self._note_log(path)
            return
        opener = openers.of_this_call()
        is_of_logger = opener is Opener.LOGGER
        if opener is Opener.CACHE or (is_of_logger and not appends) or not self._counts(path):
            return
        self._resumed_logs.discard(path)
        is_begun_again = appends and known is None and path.startswith(tuple(self.new_places))
        if is_of_logger or is_begun_again or (was_log and not appends):
            self.later.note_emptied(path)
        stamp = [time.time_ns()]
        self.written.add(path, Written(stamp, None, max(0, size_of(path)) if appends else None, is_of_logger))
        self.later.names |= file_names.used_in(path, self.texts)
        self.later.note_writes({path: [] if appends else stamp})
        self._note_log(path)
        self._new.add(path)
        if not appends and self._loop is not None and self._loop.is_at_top():
            self._of_top.add(path)
        if not appends:
            self._note_for_others(path, is_final=False)

    def _note_log(self, path: str) -> None:
        """Let the next saved step look at a file. One that another thread keeps open is a checkpoint, and no log."""
        self._opened[path] = None
        if threading.get_ident() == self._thread:
            self._open.add(path)

    def _measure(self) -> None:
        opened, self._opened = self._opened, {}
        paths = [*opened.copy(), *self._open.difference(opened)]
        if opened:
            self._open &= open_files.written_paths()
        for number, path in enumerate(paths):
            written = self.written.get(path) or Written(None)
            if (size := size_of(path)) < 0:
                self.written.remove(path)
            elif path in self._open or written.log_bytes is not None:
                if path in self._of_top and path in self._open:
                    self._forecast(Facts(changed_at_top=shown(path)))
                elif not written.stamp and path in self.of_set_up and written.log_bytes not in (None, size):
                    self._name_once(EMPTIED.format(shown(path)))
                self.written.add(path, written._replace(log_bytes=size))
            elif written.stamp and number < CHECKSUMS_MAX:
                self.written.add(path, written._replace(checksum=checksum_of(path)))
        self._of_top.clear()

    def _refuse_mapped(self) -> None:
        """No event shows the reads and writes of a mapping, which keeps its file open."""
        if mapped := set_up.of_process.mapped:
            mapped &= {path for path in open_files.written_paths() if self._counts(path)}
        for path in sorted(mapped):
            if (stamp_of(path) or [0])[0] >= set_up.of_process.began_ns:
                raise Refused(MAPPED.format(shown(path)))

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
        if call.effect is Effect.MOVES and not sources and os.path.isfile(path):
            self._note_opening(path, appends=False)
        self._add(call, {path: ""} if call.effect is Effect.SAVES else sources)
        return result

    def _load(self, call: FileCall) -> Any:
        """Stands for each function that loads a file. No event shows the native reader of safetensors."""
        self.later.before_event(Event.READS, call.path)
        return call.run()

    def _note_for_others(self, path: str, *, is_final: bool = True) -> None:
        """Call this before the change, because a kill may follow it at once."""
        if taken := set_up.of_process.note_change(path, is_final=is_final):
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
            self.written.add(file, Written(stamp_of(file), epoch))
            self._new.add(file)
            self.later.names |= file_names.used_in(file, self.texts)
            if loop is not None:
                loop.note_file(file, source, is_gone=False)
            if call.effect is Effect.MOVES and source != file:
                self._forget(source)
        if sources:
            self.later.note_writes({file: stamp_of(file) for file in sources})
        if sources and epoch is None and loop is not None and loop.is_at_top() and not self._hand_overs.is_in_task:
            self._forecast(Facts(changed_at_top=shown(next(iter(sources)))))

    def _forget(self, file: str) -> None:
        self.written.remove(file)
        self.later.note_removal(file)
        if self._loop is not None:
            self._loop.note_file(file, "", is_gone=True)

    def _forecast(self, facts: Facts) -> None:
        self._name_once(stepping_aside.forecast(facts))

    def _name_once(self, line: str) -> None:
        if line and line not in self._named:
            self._named.add(line)
            watch.print_once(self._folder, line)

    def _end(self) -> None:
        self._loop = None  # it has the model
        self.later.end()
        file_events.remove_guard(self._before_event)
        left = (path for path, written in self.written.all().items() if written.log_bytes is None)
        set_up.of_process.add_training(left, partial(_record_later_change, self._folder))
        set_up.watch()


def _record_later_change(folder: Folder, path: str) -> None:
    stepping_aside.write_record(folder.stem, ".later", {"changed": shown(path)})
    _changed_later.append(path)
