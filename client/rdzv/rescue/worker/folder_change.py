"""Bring the files of a resumed training to its new output folder, and find what that folder lacks."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.process import new_folder
from rdzv.rescue.worker.process.new_folder import Move
from rdzv.rescue.worker.process.written_files import size_of
from rdzv.rescue.worker.stepping_aside import shown
from rdzv.state.errors import Refused, reason
from rendezvousd.common.alert_kinds import NEW_FOLDER

OLD_VALUES = ". Restored values still name the old folder"


class Brought(NamedTuple):
    moves: list[Move]  # those whose files are in their new folder
    shortened: list[str]  # logs that the set-up has begun again there
    problem: str = ""  # why it lacks other files


def bring(
    recorded: Collection[str],
    logs: Collection[str],
    moves: Collection[Move],
    whole: Collection[Move],
    spans: Sequence[Sequence[int]],
    is_in_state: Callable[[str], bool],
) -> Brought:
    """Copy the recorded files and logs, and all others from the `spans` of the training in the folders of `whole`.

    Only rank 0 calls this, inside `meanwhile.voting`. `is_in_state` returns whether the saved step has a text.
    """
    problem = ""
    others = list(logs)
    for move in whole:
        try:
            others += (file for file in new_folder.written_in(move.old, spans) if file not in {*recorded, *logs})
        except (OSError, Refused) as error:
            problem = reason(error)
    moved = next((move for file in (*recorded, *others) for move in new_folder.move_of(file, moves)), None)
    if moved is None:
        return Brought(sorted(moves), [])
    targets = new_folder.targets_of(recorded, moves)
    more = new_folder.targets_of(others, moves)
    failure = new_folder.copy(targets) if targets or more else "its new folder is in doubt"
    problem = failure or new_folder.copy(more) or problem
    # The set-up and the repeated steps write some files again, such as a configuration.
    shortened = [target for source, target in more.items() if 0 <= size_of(target) < size_of(source)]
    if not problem and (kept := new_folder.kept(targets)):
        problem = f"{shown(kept[0])} exists already"
    how = ", with copies of its files" if os.path.isdir(moved.old) else ", without its files: the old folder is gone"
    if not problem:
        name_folders(*moved, how + (OLD_VALUES if is_in_state(moved.old) else ""))
    return Brought(sorted(moves), shortened, problem)


def name_folders(old: str, new: str, more: str = "") -> None:
    """Raise the alert that the job's last line repeats."""
    launcher_link.alert(NEW_FOLDER, f"the training was in {shown(old)} and continued in {shown(new)}{more}")
