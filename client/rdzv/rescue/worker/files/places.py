"""Where the files of a training are: in `--rescue-dir`, beside its output folder, or else inside it.

The output folder is the script's. Many scripts refuse one that has files but no checkpoint, or sort all its entries.
"""

from __future__ import annotations

import hashlib
import os
import re
import secrets
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TypeVar

from rdzv.bare import unlisted
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.storage.core.entries import Answer, Doubt
from rdzv.rescue.storage.places import moves, privacy
from rdzv.rescue.storage.places.folder import HIDDEN, Damaged, Folder, forget_cached, stems_in
from rdzv.rescue.storage.places.place import PROBE_S, ask, may_pass, names_in, status_of, within
from rdzv.rescue.storage.recalling import record_of
from rdzv.rescue.worker import job, launcher_link
from rdzv.state import exchange, meanwhile
from rdzv.state.exchange import Exchange

T = TypeVar("T")

NAME_MAX = 56  # characters of an output folder's name in ours


class Absent:
    """The folders of the job's rescues that do not answer on this node. No call may go there, because it may hang."""

    def __init__(self) -> None:
        self._doubts: dict[Path, Doubt] = {}

    def probe(self, folder: Path) -> None:
        if self.doubt_about(folder) is None:
            node = f" on rank {exchange.rank()}" if exchange.size() > 1 else ""
            doubt = ask(f"read {folder}{node}", partial(within, PROBE_S, partial(forget_cached, folder))).doubt
            if doubt is not None and not doubt.is_definite:
                self._doubts[folder] = doubt

    def doubt_about(self, path: Path) -> Doubt | None:
        return next((doubt for folder, doubt in self._doubts.items() if path.is_relative_to(folder)), None)

    def folder(self, stem: Path) -> Folder:
        return Folder(stem, is_away=self.doubt_about(stem) is not None)

    def ask(self, stem: Path, read: Callable[[], T]) -> Answer[T]:
        """Return the answer of a training's folder."""
        doubt = self.doubt_about(stem)
        return ask(f"read {stem.parent}", read) if doubt is None else Answer(doubt=doubt)


def probe() -> Absent:
    """Try `--rescue-dir`, and the folders of the job's trainings."""
    present = job.present()
    away = Absent()
    for folder in dict.fromkeys(filter(None, [present.directory, *(str(stem.parent) for stem in present.trainings)])):
        away.probe(Path(folder))
    return away


def copied_along(output: Path, away: Absent) -> Answer[str]:
    """Return the old name that an output folder has in `--rescue-dir`, if both were copied or moved.

    Only rank 0 calls this, inside `meanwhile.voting`. A sweep may have left many places with one name.
    """
    directory = job.present().directory
    output = Path(os.path.realpath(output))
    own = Path(directory, _unique_name(output))

    def look() -> str:
        if status_of(own) is not None:
            return ""
        failure = None
        for name in names_in(own.parent):
            try:
                if name.rpartition("-")[0] == output.name[:NAME_MAX] and _has_come_with(own.with_name(name), output):
                    return name
            except OSError as error:
                log_swallowed()
                if may_pass(error):  # a place of another user refuses
                    failure = error
        if failure is not None:
            raise failure
        return ""

    return away.ask(own, look) if directory and away.doubt_about(own) is None else Answer()


def _has_come_with(place: Path, output: Path) -> bool:
    """Raises OSError."""
    meanwhile.beat()
    for stem in stems_in(place):
        with suppress(Damaged):
            if "identity" in (record := Folder(stem).load()):
                return moves.FORMER in record and record["identity"].get("output") == str(output)
    return False


def _unique_name(output: Path) -> str:
    return f"{output.name[:NAME_MAX]}-{hashlib.sha256(os.fsencode(output)).hexdigest()[:8]}"


def places_of(output: Path, away: Absent | None = None, *, old_name: str = "") -> list[Path | None]:
    """Return the places for this output folder, the best one first. None: this one cannot be used here.

    Existing ones are closed to other users. `old_name`: see `copied_along`.
    """

    def usable(place: Path) -> Path | None:
        if away is not None and away.doubt_about(place):
            return None
        with suppress(OSError):  # a use of the place checks its owner again
            return privacy.of_this_user(place)
        return place

    output = Path(os.path.realpath(output))
    unique = _unique_name(output)
    name = output.name if len(output.name) <= NAME_MAX else unique
    own = usable(Path(chosen, old_name or unique)) if (chosen := job.present().directory) else None
    if chosen and own is None and not (away and away.doubt_about(Path(chosen, unique))):
        name_unusable(Path(chosen), f"{unique} there belongs to another user")
    beside, inside = usable(output.parent / f".{name}{HIDDEN}"), output / HIDDEN
    is_usable = bool(name) and beside is not None and is_same_mount(output, beside)
    found = [own, beside if is_usable else None, inside if usable(inside) == inside else None]
    for it in filter(None, found):
        privacy.close(it)
    return found


def agree(ranks: Exchange, stems: Sequence[Path | None], *, takes_rank_0s: bool) -> Folder | None:
    """Return the first folder in which all ranks see the record that rank 0 writes. None: there is none.

    `stems`: those of this rank, whose node may have mounted the folder elsewhere. `takes_rank_0s`: a rank may also use
    the path of rank 0, because a script may make up another name on each rank.
    """
    unshared = None
    for stem in stems:
        is_new = exchange.rank() == 0 and stem is not None and _is_new(stem)
        token = secrets.token_hex(8)  # nodes with their own disks may each have a record of this round
        first, token = ranks.of_rank_0(_begin_shared(stem, token) if exchange.rank() == 0 else (None, ""))
        if first is None or not token:
            continue
        paths = [*([first] if takes_rank_0s else []), *([stem.with_name(first.name)] if stem is not None else [])]
        found = next((Folder(it, token=token) for it in paths if Folder(it).read().get("token") == token), None)
        if ranks.all(found is not None):
            if first.parent.name == HIDDEN:
                unlisted.hide(HIDDEN)
            if unshared is not None:
                name_unusable(unshared, "not all nodes see the same files there")
            return found
        unshared = unshared or first
        if is_new:
            with suppress(OSError):
                Folder(first).remove()
    return None


def agree_on_own_disks(ranks: Exchange, stems: Sequence[Path | None]) -> Folder | None:
    """Return the first of rank 0's folders that each node can make on its own disk. None: there is none."""
    for stem in stems:
        if (first := ranks.of_rank_0(_begin_own(stem) if exchange.rank() == 0 else None)) is None:
            continue
        must_make = is_first_on_node() and not Folder(first).is_of_this_round()
        if ranks.all(not must_make or _begin_own(first)):
            if first.parent.name == HIDDEN:
                unlisted.hide(HIDDEN)
            return Folder(first)
        name_unusable(first, "another node cannot write there")
    return None


def name_unusable(place: Path, why: str) -> None:
    """Print why the rescues are not kept in this place, if the user has chosen it."""
    chosen = job.present().directory
    if chosen and place.is_relative_to(chosen):
        launcher_link.say_once(
            f"--rescue-dir={chosen} is not used: {why}. The rescues go beside the output folder, and end with its disk"
        )


def is_first_on_node() -> bool:
    return os.environ.get("LOCAL_RANK", "0") == "0"


def _is_new(stem: Path) -> bool:
    with suppress(OSError):
        return status_of(Folder(stem).file(".json")) is None and stem not in job.present().trainings
    return False


def _begin_shared(stem: Path | None, token: str) -> tuple[Path | None, str]:
    """Return the stem and the token of its record. If the disk is full, that of the last round proves as much."""
    return stem, token if stem is None or _begin(stem, token=token) else Folder(stem).read().get("token", "")


def _begin_own(stem: Path | None) -> Path | None:
    return stem if stem is not None and (_begin(stem) or Folder(stem).read().get("is_local")) else None


def _begin(stem: Path | None, **fields: str) -> Path | None:
    if stem is None:
        return None
    try:
        Folder(stem).write(**record_of(Folder(stem), launcher_link.log.debug) | fields)
    except OSError as error:
        if not Folder(stem).read() and stem not in job.present().trainings:
            name_unusable(stem, f"cannot write or rename a file there ({error.strerror or error})")
        return None
    return stem


def is_same_mount(one: Path, other: Path) -> bool:
    """Return whether a file can be renamed from one path to the other. Two mounts of one file system do not allow it,
    and the parent of a mount point is often not shared, or ends with its container."""
    return _mount_of(one) == _mount_of(other)


def _mount_of(path: Path) -> object:
    for it in (path, *path.parents):
        with suppress(OSError):
            descriptor = os.open(it, os.O_PATH)
            try:
                found = None
                with suppress(OSError):  # there is no /proc
                    found = re.findall(r"mnt_id:\s*(\d+)", Path(f"/proc/self/fdinfo/{descriptor}").read_text())
                return os.fstat(descriptor).st_dev, found
            finally:
                os.close(descriptor)
    return None
