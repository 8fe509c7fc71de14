"""Keep a resumed script from reading a file that is no longer as it was at the saved step.

NAME.written-RANK has the newest writes of a training. They may come after the saved step, so no snapshot can have them.
Unlike the times of files, this record stays true in a copy of the run.
"""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from rdzv.rescue.storage import posting
from rdzv.rescue.storage.errands import Put
from rdzv.rescue.storage.places.folder import Folder, Stamp, of_this_round
from rdzv.rescue.worker.contract import Facts
from rdzv.rescue.worker.process import file_events, openers
from rdzv.rescue.worker.process.file_events import Event, real_path
from rdzv.rescue.worker.process.openers import Opener
from rdzv.rescue.worker.process.written_files import Written, size_of, stamp_of
from rdzv.rescue.worker.stepping_aside import shown
from rdzv.state import exchange

WRITES_MAX = 64


class Write(NamedTuple):
    step: int
    stamp: Stamp | None  # see `Written`. Empty: it is the first opening of a log


class Suspects(NamedTuple):
    """The files that are not as they were at the saved step, by their real paths."""

    replaced: dict[str, int]  # the step of the later write, of each file that the saved step has recorded
    added: dict[str, int]  # the same for new files
    emptied: list[str]  # logs that lack rows
    repeated: list[str]  # logs that get some rows twice


class LaterFiles:
    """Records the writes of one rank in one training. After a resume, it guards the reads until the process ends."""

    def __init__(self, folder: Folder, step: Callable[[], int]) -> None:
        self.names: dict[str, str] = {}  # the texts of the set-up that are in the path of a written file, by variable
        self._folder = folder
        self._ending = f".written-{exchange.rank()}"
        self._step: Callable[[], int] | None = step  # None: the training has ended
        self._writes: dict[str, Write] = {}
        self._suspects = Suspects({}, {}, [], [])
        self._stamps: dict[str, Stamp | None] = {}  # of the suspects, at the resume
        self._read: set[str] = set()  # the added files that repeated steps have read
        self._listed: dict[str, int] = {}  # the step of the last listing, of each folder with an added file
        self._unfinished: dict[object, tuple[str, int]] = {}  # a file and the step of the hand-over, by task
        self._last_repeated = -1  # the step of the last known write
        self._require: Callable[[Facts], None] | None = None  # None: it has not resumed
        self._lock = threading.RLock()  # any thread may save, and so may a signal handler

    @property
    def is_guarding(self) -> bool:
        return bool(self._stamps)

    def lost_write(self, step: int) -> str:
        """Return a file that a thread was writing when an earlier round ended, if this saved step does not repeat the
        hand-over. Empty: there is none."""
        unfinished = self._folder.read(self._ending).get("unfinished", ())
        return next((path for path, handed_over in unfinished if handed_over <= step), "")

    def resume(self, step: int, saved: Mapping[str, Written], relocated: Callable[[Any], Any]) -> Suspects:
        """Take over the record of the earlier rounds, and return the files that it shows beyond this saved step."""
        record = self._folder.read(self._ending)
        self.names = record.get("names", {})
        self._writes = {relocated(path): Write(*write) for path, write in record.get("writes", {}).items()}
        found = Suspects({}, {}, relocated(record.get("emptied", [])), relocated(record.get("repeated", [])))
        for path, write in self._writes.items():
            if write.step >= step and write.stamp == [] and path not in saved:
                found.repeated.append(path)
            elif write.step >= step and write.stamp != [] and (path not in saved or saved[path].stamp != write.stamp):
                (found.replaced if path in saved else found.added)[path] = write.step
        for path, written in saved.items():
            if written.log_bytes is not None and path not in found.replaced:
                growth = size_of(path) - written.log_bytes
                if growth or written.is_of_logger:  # the buffer of a logger is lost
                    (found.emptied if growth < 0 or written.is_of_logger else found.repeated).append(path)
        return found

    def guard(self, suspects: Suspects, targets: Mapping[str, str], require: Callable[[Facts], None]) -> None:
        """Follow the reads of these files. `targets` has the present paths of those in a new folder."""
        self._suspects = suspects
        self._require = require
        self._writes = {targets.get(path, path): write for path, write in self._writes.items()}
        self._stamps = {path: stamp_of(path) for paths in suspects for path in paths}
        self._last_repeated = max([*suspects.replaced.values(), *suspects.added.values()], default=-1)
        if self._stamps:
            file_events.add_guard(self.before_event)
        if suspects.emptied or suspects.repeated or targets:
            self._post()

    def note_emptied(self, path: str) -> None:
        """Guard a log that a resumed training has begun again."""
        with self._lock:
            if self._require is not None and path not in self._suspects.emptied:
                self._suspects.emptied.append(path)
                self._stamps[path] = None
                file_events.add_guard(self.before_event)
                self._post()

    def forget(self) -> None:
        """The script goes on from its own checkpoint, and reads what it would read under torchrun."""
        self._stamps = {}
        self._require = None
        self._suspects = Suspects({}, {}, [], [])
        file_events.remove_guard(self.before_event)

    def end(self) -> None:
        self._step = None  # it has the model

    def note_writes(self, stamps: Mapping[str, Stamp | None]) -> None:
        with self._lock:
            for path, stamp in stamps.items():
                self._writes.pop(path, None)
                self._writes[path] = Write(0 if self._step is None else self._step(), stamp)
            self._writes = dict(list(self._writes.items())[-WRITES_MAX:])
            self._post()

    def note_unfinished(self, task: object, path: str, step: int) -> None:
        with self._lock:
            if task not in self._unfinished:
                self._unfinished[task] = path, step
                self._post()

    def note_finished(self, task: object) -> None:
        with self._lock:
            if self._unfinished.pop(task, None) is not None:
                self._post()

    def note_removal(self, path: str) -> None:
        with self._lock:
            self._writes.pop(path, None)

    def before_event(self, event: Event, given: str) -> None:
        if event not in (Event.READS, Event.OVERWRITES, Event.LISTS) or not self._stamps:
            return
        path = real_path(given, follows_link=True)
        if event is Event.LISTS:
            self._note_listing(path)
            return
        if event is Event.OVERWRITES and self._listed:
            self._check_listings(path)
        self._before_use(event, path)

    def _before_use(self, event: Event, path: str) -> None:
        """Step aside before the script reads a file that is not as it was at the saved step.

        A new file may be a cache, which a repeated step would fill in the same way. It counts only if the script reads
        it and then replaces it.
        """
        if path not in self._stamps or openers.of_this_call(is_read=True) is not Opener.SCRIPT:
            return
        is_repeated = self._step is not None and self._step() <= self._last_repeated
        if event is Event.OVERWRITES:
            if path in self._read:
                self._react(path, is_repeated=is_repeated)
            self._settle(path)
        elif path in self._suspects.emptied:
            self._doubt(path, Facts(read_emptied=shown(path)))
        elif path in self._suspects.repeated:
            self._doubt(path, Facts(read_repeated=shown(path)))
        elif self._stamps[path] is None or stamp_of(path) != self._stamps[path]:  # another rank has written it again
            self._settle(path)
        elif path in self._suspects.replaced:
            self._react(path, is_repeated=is_repeated)
        elif is_repeated:
            self._read.add(path)

    def _note_listing(self, folder: str) -> None:
        if self._step is not None and self._added_below(folder, self._last_repeated) and openers.is_listed_by_script():
            self._listed[folder] = self._step()

    def _check_listings(self, path: str) -> None:
        """Step aside before the script writes a new file into a folder that it has listed in this step, if that has
        shown it a file of an earlier round which this step should be writing instead.

        The name then follows from the listing. A script that only removes old files writes the same names again.
        """
        step = None if self._step is None else self._step()
        for folder in [folder for folder, listed in self._listed.copy().items() if listed == step]:
            is_new = path.startswith(os.path.join(folder, "")) and not os.path.lexists(path)
            if is_new and not openers.is_scratch(path) and (file := self._added_below(folder, step or 0)):
                self._doubt(file, Facts(listed_too_new=shown(file)))

    def _added_below(self, folder: str, step: int) -> str:
        """Return a file in a folder that an earlier round has added up to this step, and that is still as it was."""
        inside = os.path.join(folder, "")
        added = (path for path, at in self._suspects.added.items() if at <= step and path.startswith(inside))
        return next((path for path in added if self._stamps.get(path) and stamp_of(path) == self._stamps.get(path)), "")

    def _react(self, path: str, *, is_repeated: bool) -> None:
        self._doubt(path, Facts(read_too_new=shown(path)) if is_repeated else Facts(read_late=shown(path)))

    def _doubt(self, path: str, facts: Facts) -> None:
        if self._require is not None:
            self._require(facts)
        self._settle(path)

    def _settle(self, path: str) -> None:
        self._stamps.pop(path, None)
        for logs in (self._suspects.emptied, self._suspects.repeated):
            logs[:] = [log for log in logs if log != path]
        if not self._stamps:
            file_events.remove_guard(self.before_event)

    def _post(self) -> None:
        logs = {"emptied": self._suspects.emptied, "repeated": self._suspects.repeated}
        fields = {"writes": self._writes, "names": self.names, "unfinished": list(self._unfinished.values()), **logs}
        content = json.dumps(of_this_round(fields)).encode()
        posting.post(Put(os.fsencode(self._folder.stem), self._ending, content))
