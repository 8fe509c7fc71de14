"""Collect the facts about a resumed training's files for rdzv.rescue.worker.contract."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from rdzv.rescue.storage.places import moves
from rdzv.rescue.worker import contract, folder_change, launcher_link
from rdzv.rescue.worker.contract import Compared, Facts
from rdzv.rescue.worker.formats import dated_folders, shared_paths
from rdzv.rescue.worker.identity import loop_items
from rdzv.rescue.worker.process import file_events, file_names, new_folder, set_up
from rdzv.rescue.worker.process.file_events import Event, real_path
from rdzv.rescue.worker.process.later_files import Suspects
from rdzv.rescue.worker.process.new_folder import Move
from rdzv.rescue.worker.process.written_files import Head, Written, checksum_of, stamp_of
from rdzv.rescue.worker.resumption import Resumption
from rdzv.rescue.worker.script_files import ScriptFiles
from rdzv.rescue.worker.setups import Setup
from rdzv.rescue.worker.stepping_aside import shown, write_record
from rdzv.state import exchange, meanwhile, values
from rdzv.state.exchange import Exchange
from rendezvousd.common.alert_kinds import LOST_ROWS
from rendezvousd.common.text import listed

SENT_MAX = 256  # of the newest paths of each kind, which rank 0 gets from each other rank
UNCHECKED = "an earlier release has saved this step, so the script's files are not checked"


class _OfRank(NamedTuple):
    files: list[str]
    logs: list[str]  # to copy
    changed: list[str]  # by its set-up
    moves: list[Move]
    made: list[Move]  # those to a folder that its set-up has made
    new: list[str]  # folders that did not exist before its set-up. Any rank of a host may be the first to make one
    replaced: dict[str, int]  # see `Suspects` for these four
    added: dict[str, int]
    emptied: list[str]
    repeated: list[str]


class FileCheck:
    """The files of one rank's saved step."""

    def __init__(self, resumption: Resumption, files: ScriptFiles) -> None:
        chosen = resumption.chosen
        self._resumption = resumption
        self._folder = resumption.folder
        self._files = files
        self._require = resumption.require
        self._spans = (chosen.record or {}).get("spans", [])[:-1]  # those of the earlier rounds
        self._has_record = True
        self._moves: list[Move] = []
        self._rewritten: set[str] = set()  # by the top of the resumed epoch
        relocated = partial(moves.relocated, former=chosen.former_folders, new=moves.place_of(self._folder.stem))
        self._relocated = relocated
        head, saved = files.written.saved()
        self._head = Head(*relocated(list(head)))
        self._saved = {relocated(path): written for path, written in saved.items()}
        files.written.head = files.written.head._replace(taken=self._head.taken)
        files.written.begin(self._saved)

    def check_set_up(self, setup: Setup) -> None:
        """Return only if the script has left the files alone so far. All ranks call this. Raises Refused."""
        saved = self._resumption.step
        assert saved is not None
        has_ended = self._resumption.chosen.has_ended
        record = self._folder.read(".later")
        later = record if has_ended else {}
        changed_later = later.get("changed") or shared_paths.shared_path(later) or self._taken_from_repeated()
        self._require_unchanged(self._needed(), self._files.of_set_up)
        stamps = record.get("stamps", {})
        before = next((path for path in stamps if path in self._saved and stamp_of(path) == stamps[path]), "")
        self._require(Facts(changed_later=changed_later, has_ended=True, changed_before=shown(before)))
        self._has_record = setup.has_files
        if not setup.has_files:
            launcher_link.say_once(UNCHECKED)
            shared_paths.guard_loads(later, self._require)
        self._require(Facts(unfinished=shown(self._files.later.lost_write(saved.step))))
        own = self._files.later.resume(saved.step, self._saved, self._relocated)
        self._name_emptied_logs(own.emptied)
        if saved.is_final:  # a trainer repeats nothing then
            own = own._replace(replaced={}, added={})
        self._moves, suspects, new = self._agree(setup, own)
        targets = new_folder.targets_of(self._saved, self._moves)
        gone = {*new, *(move.old for move in self._moves if not os.path.isdir(move.old))}
        lost = (file for file in self._whole() if contract.first_changed([file], gone))
        self._require(Facts(gone=shown(next((it for it in lost if not os.path.lexists(targets.get(it, it))), ""))))
        self._saved = {targets.get(path, path): written for path, written in self._saved.items()}
        self._files.written.begin(self._saved)
        later_files = self._files.later
        for target in targets.values():
            later_files.names |= file_names.used_in(target, self._files.texts)
        later_files.guard(suspects, targets, self._require)
        self._require_same_names(targets.values())

    def first_path(self, path: str) -> str:
        """Return the path that a file has had in the output folder of the saved step."""
        if not self._moves:
            return path
        real = real_path(path, follows_link=False)
        return new_folder.targets_of([real], [Move(new, old) for old, new in self._moves]).get(real, path)

    def guard_top(self) -> None:
        """Step aside if the repeated lines of an epoch change a file, until `end_top`."""
        file_events.listen(self._before_event)

    def end_top(self) -> None:
        """Return only if those lines have written the same bytes as before."""
        file_events.stop()
        while self._rewritten:
            if not self._has_same_bytes(path := self._rewritten.pop()):
                self._require(Facts(changed_at_top=shown(path)))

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
            if changed in self._saved and self._saved[changed].checksum is not None:
                self._rewritten.add(changed)
            else:
                self._require(Facts(changed_at_top=shown(contract.first_changed(self._needed(), {changed}))))

    def _name_emptied_logs(self, emptied: Iterable[str]) -> None:
        """Raise the alert that the job's last line repeats. A logger only loses its buffer."""
        logs = {path: self._saved[path] for path in emptied if path in self._saved and path in self._files.of_set_up}
        if names := [shown(path) for path, written in logs.items() if not written.is_of_logger]:
            launcher_link.alert(LOST_ROWS, f'a restart has emptied the log {listed(names)}; open a log with "a"')

    def _whole(self) -> list[str]:
        return [path for path, written in self._saved.items() if written.log_bytes is None]

    def _needed(self) -> list[str]:
        """Return the files that a restart must not change. A log that only the set-up opens counts if it is read."""
        return [path for path, written in self._saved.items() if written.stamp is not None]

    def _has_same_bytes(self, path: str, copy: str = "") -> bool:
        checksum = self._saved[path].checksum if path in self._saved else None
        return checksum is not None and checksum == checksum_of(copy or path)

    def _require_unchanged(self, files: Collection[str], by_set_up: Collection[str]) -> None:
        """The change has happened already. If the job ends here, a corrected script must not resume with it."""
        touched = (file for file in files if contract.first_changed([file], by_set_up))
        if changed := [file for file in touched if not self._has_same_bytes(file)]:
            stamps = {file: stamp_of(file) for file in changed}
            write_record(self._folder.stem, ".later", self._folder.read(".later") | {"stamps": stamps})
            self._require(Facts(changed_by_set_up=shown(changed[0])))

    def _taken_from_repeated(self) -> str:
        """A new host lacks NAME.later of the earlier training, so the saved step of the later one has that file too."""
        taken = self._head.taken
        return shown(taken) if any(taken in training.unchanged for training in set_up.of_process.finished) else ""

    def _moves_of_rank(self, setup: Setup) -> tuple[list[Move], list[Move]]:
        """Return the folders that have other names now, and those of them that this set-up has made for a loop."""
        made = set_up.of_process.new_folders
        if not self._files.is_loop:
            return sorted(new_folder.moves_between(self._head, self._files.written.head)), []
        if not setup.has_files:
            found = sorted(dated_folders.moves(setup.folders, made))
            return found, found
        found = sorted(new_folder.moves_between(self._head, self._files.written.head))
        return found, [move for move in found if move.new in made]

    def _agree(self, setup: Setup, suspects: Suspects) -> tuple[list[Move], Suspects, set[str]]:
        """Let rank 0 compare the paths of all ranks, and copy. Return the moves, all suspects and the new folders."""
        rows: list[_OfRank] = []

        def collect(of_ranks: list[Any]) -> list[None]:
            rows.extend(_OfRank(*row) for row in of_ranks)
            return [None] * len(of_ranks)

        ranks = Exchange()
        own_moves, made = self._moves_of_rank(setup)
        logs = _newest(path for path, it in self._saved.items() if it.log_bytes is not None and not it.is_of_logger)
        own_files = [path for path in self._whole() if path not in self._files.of_set_up]  # the others are checked
        new = sorted(set_up.of_process.new_folders)[:SENT_MAX]
        own = _OfRank(_newest(own_files), logs, _newest(self._files.of_set_up), own_moves, made, new, *suspects[:])
        ranks.judged(own, collect)
        files = sorted({file for row in rows for file in row.files}.union(own_files if exchange.rank() == 0 else ()))
        logs = sorted({log for row in rows for log in row.logs})
        found = sorted({Move(*move) for row in rows for move in row.moves})
        targets = new_folder.targets_of(files, found)
        changed = {path for row in rows for path in row.changed}
        files = [file for file in files if not (file in targets and self._has_same_bytes(file, targets[file]))]
        self._require_unchanged([*files, *new_folder.targets_of(files, found).values()], changed)
        whole = {Move(*move) for row in rows for move in row.made}
        has_spans = setup.has_files and bool(self._spans)  # without them, the time of a file shows nothing
        if self._files.is_loop and has_spans:
            whole.update(move for file in (*targets, *logs) for move in new_folder.move_of(file, found))
        spans = self._spans if has_spans else [[0]]
        with meanwhile.voting(ranks.any):
            brought = folder_change.bring(files, logs, found, sorted(whole), spans, self._is_in_state)
        self._require(Facts(uncopied=brought.problem))
        if not setup.has_files and self._files.is_loop and exchange.rank() == 0:
            self._name_old_folder(setup, found)

        def present(path: str) -> str:
            return new_folder.targets_of([path], brought.moves).get(path, path)

        repeated = {path for row in rows for path in row.repeated}
        moved_logs = new_folder.targets_of(repeated, brought.moves)  # a plain start would make another folder
        emptied = {present(path) for row in rows for path in row.emptied}
        of_all = Suspects(
            replaced={present(path): step for row in rows for path, step in row.replaced.items()},
            added={present(path): step for row in rows for path, step in row.added.items()},
            emptied=_newest({*brought.shortened, *moved_logs.values(), *emptied}),
            repeated=_newest(repeated - moved_logs.keys()),
        )
        new = sorted({folder for row in rows for folder in row.new})[:SENT_MAX]
        moved, shared, new = ranks.of_rank_0((brought.moves, of_all[:], new))
        return [Move(*move) for move in moved], Suspects(*shared), {*new, *set_up.of_process.new_folders}

    def _name_old_folder(self, setup: Setup, found: Sequence[Move]) -> None:
        """Name an output folder from which nothing could be copied, for a step without a record of its files."""
        named = (os.path.abspath(text) for text in self._files.texts.values() if "/" in text)
        for move in found or dated_folders.moves(setup.folders, named):
            if not (found and os.path.isdir(move.old)):
                why = "the old folder is gone" if found else "the set-up has not made the new folder"
                folder_change.name_folders(*move, f", without its files: {why}")

    def _require_same_names(self, copied: Collection[str]) -> None:
        """Step aside if a file has another path now, and no copy there. A log with a new path counts if it is read."""
        files = self._files
        changed = file_names.changed(files.later.names, files.texts, has_checkpoint=self._resumption.has_checkpoint)
        for old, new in file_names.renamed(sorted(set(self._whole()).difference(copied)), changed):
            self._require(Facts(renamed=Compared(shown(old), shown(new))))
        for log in self._saved.keys() - set(copied):
            for old, new in changed.items():
                if old in log and new not in log:
                    files.later.note_emptied(new.join(log.rsplit(old, 1)))
        if not files.is_loop:
            files.new_places = [os.path.join(move.new, "") for move in self._moves]

    def _is_in_state(self, folder: str) -> bool:
        """Return whether a restored value names this folder, or that of a still earlier start, with other digits."""
        saved = self._resumption.step
        assert saved is not None
        name = os.path.basename(folder)
        text = name if loop_items.without_stamps(name) != name else os.path.join(*shown(folder).split("/")[-2:])
        pattern = re.sub(rb"\d", rb"\\d", re.escape(os.fsencode(text)))
        return not saved.has_old_format and bool(re.search(pattern, values.encode(saved.row.small()["parts"])))


def _newest(paths: Iterable[str]) -> list[str]:
    return list(paths)[-SENT_MAX:]
