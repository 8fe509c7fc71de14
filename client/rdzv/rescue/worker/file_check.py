"""Collect the facts about a resumed training's files for rdzv.rescue.worker.contract, and bring them to its new
folder."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from rdzv.rescue.storage.places import moves
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import contract, launcher_link
from rdzv.rescue.worker.contract import Facts
from rdzv.rescue.worker.formats import v010_later
from rdzv.rescue.worker.process import file_events, new_folder, set_up, watch
from rdzv.rescue.worker.process.file_events import Event, real_path
from rdzv.rescue.worker.process.new_folder import Move
from rdzv.rescue.worker.process.written_files import Head, Written, stamp_of
from rdzv.rescue.worker.script_files import ScriptFiles, write_later
from rdzv.rescue.worker.stepping_aside import shown
from rdzv.state import exchange, meanwhile
from rdzv.state.exchange import Exchange
from rendezvousd.common.vitals import NEW_FOLDER

SENT_MAX = 256  # of the newest paths of each kind, which rank 0 gets from each other rank
UNCHECKED = "an earlier release has saved this step, so the script's files are not checked"
LOST = "the training has written {} before its saved step, and the folder of that file was gone"


class _OfRank(NamedTuple):
    files: list[str]
    changed: list[str]  # by its set-up
    moves: list[Move]


class FileCheck:
    """The files of one rank's saved step."""

    def __init__(
        self, folder: Folder, files: ScriptFiles, former_folders: Sequence[str], require: Callable[[Facts], None]
    ) -> None:
        """`former_folders`: see rdzv.rescue.storage.places.moves. `require`: see `stepping_aside.require`."""
        self._folder = folder
        self._files = files
        self._require = require
        self._has_record = True
        self._moves: list[Move] = []
        relocated = partial(moves.relocated, former=former_folders, new=moves.place_of(folder.stem))
        head, saved = files.written.saved()
        self._head = Head(*relocated(list(head)))
        self._saved = {relocated(path): written for path, written in saved.items()}
        files.written.head = files.written.head._replace(taken=self._head.taken)
        files.written.begin(self._saved)

    def check_set_up(self, *, has_record: bool, has_ended: bool) -> None:
        """Return only if the script has left the files alone so far. All ranks call this. Raises Refused.

        `has_record` is False if a release before 0.11 has saved the step.
        """
        record = self._folder.read(".later")
        later = record if has_ended else {}
        changed_later = later.get("changed") or v010_later.shared_path(later) or self._taken_from_repeated()
        self._require_unchanged(self._saved, self._files.of_set_up)
        stamps = record.get("stamps", {})
        before = next((path for path in stamps if path in self._saved and stamp_of(path) == stamps[path]), "")
        self._require(Facts(changed_later=changed_later, has_ended=True, changed_before=shown(before)))
        self._has_record = has_record
        if not has_record:
            launcher_link.say_once(UNCHECKED)
            v010_later.guard_loads(later, self._require)
        self._moves = self._agree()
        targets = new_folder.targets_of(self._saved, self._moves)
        if lost := contract.first_changed(self._saved.keys() - targets.keys(), set_up.of_process.new_folders):
            watch.print_once(self._folder, LOST.format(shown(lost)))
        self._saved = {targets.get(path, path): written for path, written in self._saved.items()}
        self._files.written.begin(self._saved)

    def first_path(self, path: str) -> str:
        """Return the path that a file has had in the output folder of the saved step."""
        if not self._moves:
            return path
        real = real_path(path, follows_link=False)
        return new_folder.targets_of([real], [Move(new, old) for old, new in self._moves]).get(real, path)

    def guard_top(self) -> None:
        """Step aside before the repeated lines of an epoch change a file. `file_events.stop` ends that."""
        file_events.listen(self._before_event)

    def has_saved(self, file: str | os.PathLike[str], epoch: int | None) -> bool:
        """Return whether these lines have saved this file before, and it is unchanged. This may step aside."""
        path = os.fsdecode(file)
        stamp = stamp_of(path)
        if not self._has_record:
            return stamp is not None and os.path.getsize(path) > 0
        is_unchanged = self._files.written.get(os.path.realpath(path)) == Written(stamp, epoch)
        if not is_unchanged:
            self._before_event(Event.OVERWRITES, path)
        return is_unchanged

    def _before_event(self, event: Event, path: str) -> None:
        if event in (Event.OVERWRITES, Event.REMOVES):
            changed = real_path(path, follows_link=event is Event.OVERWRITES)
            self._require(Facts(changed_at_top=shown(contract.first_changed(self._saved, {changed}))))

    def _require_unchanged(self, files: Collection[str], by_set_up: Collection[str]) -> None:
        """The change has happened already. If the job ends here, a corrected script must not resume with it."""
        if changed := [file for file in files if contract.first_changed([file], by_set_up)]:
            write_later(self._folder, self._folder.read(".later") | {"stamps": {it: stamp_of(it) for it in changed}})
            self._require(Facts(changed_by_set_up=shown(changed[0])))

    def _taken_from_repeated(self) -> str:
        """A new host lacks NAME.later of the earlier training, so the saved step of the later one has that file too."""
        taken = self._head.taken
        return shown(taken) if any(taken in training.unchanged for training in set_up.of_process.finished) else ""

    def _agree(self) -> list[Move]:
        """Let rank 0 compare the paths of all ranks. Return the folders whose files it has copied."""
        rows: list[_OfRank] = []

        def collect(of_ranks: list[Any]) -> list[None]:
            rows.extend(_OfRank(*row) for row in of_ranks)
            return [None] * len(of_ranks)

        ranks = Exchange()
        own_moves = sorted(new_folder.moves_between(self._head, self._files.written.head))
        ranks.judged(_OfRank(_newest(self._saved), _newest(self._files.of_set_up), own_moves), collect)
        files = sorted({file for row in rows for file in row.files}.union(self._saved if exchange.rank() == 0 else ()))
        found = sorted({Move(*move) for row in rows for move in row.moves})
        targets = new_folder.targets_of(files, found)
        changed = {path for row in rows for path in row.changed}
        self._require_unchanged([*files, *targets.values()], changed)
        with meanwhile.voting(ranks.any):
            problem = new_folder.copy(targets) if targets else "its new folder is in doubt"
        if moved := next((move for file in files for move in new_folder.move_of(file, found)), None):
            name_folders(*moved, f", without all its files: {problem}" if problem else ", with copies of its files")
        return [Move(*move) for move in ranks.of_rank_0([] if problem else found)]


def name_folders(old: str, new: str, more: str = "") -> None:
    """Raise the alert that the job's last line repeats."""
    launcher_link.alert(NEW_FOLDER, f"the training was in {shown(old)} and continued in {shown(new)}{more}")


def _newest(paths: Iterable[str]) -> list[str]:
    return list(paths)[-SENT_MAX:]
