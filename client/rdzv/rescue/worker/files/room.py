"""Let our files give way to those of the script when their disk gets full. One rank of each disk does this."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from rdzv.compat.swallowed import suppress
from rdzv.page import mine
from rdzv.page.layout import Word
from rdzv.rescue.storage import posting
from rdzv.rescue.storage.core.retention import GAVE_WAY, GIVING_WAY, SPARE_BYTES
from rdzv.rescue.storage.errands import Delete, DeleteSpare, Errand
from rdzv.rescue.storage.places import quota
from rdzv.rescue.storage.places.files import ENDING, Files
from rdzv.rescue.storage.places.folder import Folder, Stamp, stamp_of
from rdzv.rescue.storage.places.place import may_pass
from rdzv.rescue.worker import launcher_link

POLL_S = 0.2
ROOMY_POLL_S = 1.0
ROOMY_BYTES = 16 << 30  # beyond the need. A node cannot write this much between two such looks
TIGHT_FACTOR = 2  # with more than this many times the need to spare, no save waits for a quota server


@dataclass(frozen=True)
class _Kept:
    stamp: Stamp | None  # a later file of this name is a new rescue, which the next round needs. None: any
    needed: int
    on_removal: Callable[[], None] | None = None
    has_other_copy: Callable[[], bool] | None = None  # memory or a complete checkpoint has its step, or a later one


class _Files:
    def __init__(self) -> None:
        self.kept: dict[tuple[Path, str], _Kept] = {}  # by stem and ending
        self.looking = threading.Lock()
        self.looks_since: float | None = None
        self.is_watched = False
        self.checkpoint_step = 0
        self.over_quota: set[Path] = set()  # stems. The mark on disk is removed with their snapshots
        self.is_roomy = False  # each disk was, at the last look


_files = _Files()


def _forget() -> None:
    global _files
    _files = _Files()


os.register_at_fork(after_in_child=_forget)


def keep_free(folder: Folder, needed: int) -> None:
    """From now on, remove the present large files of a training if their disk has fewer bytes left."""

    def note() -> None:
        for ending in GIVING_WAY:
            if ending != ENDING and (stamp := stamp_of(Folder(stem).file(ending))) is not None:
                _keep(stem, ending, _Kept(stamp, needed + SPARE_BYTES))
        _look()

    stem = folder.stem
    posting.beside(note, wait_s=0.0 if folder.is_away else _patience_s())


def keep_free_of_snapshots(
    stem: Path, needed: int, on_removal: Callable[[], None], has_other_copy: Callable[[], bool]
) -> None:
    """The same for whatever snapshots a training has by then. This does not wait for the file system."""
    _keep(stem, ENDING, _Kept(None, needed + SPARE_BYTES, on_removal, has_other_copy))


def give_way() -> None:
    """Make room now, if it is needed. Call this before a save of the script."""
    if _files.kept and (wait_s := _patience_s()):
        posting.beside(_look_before_save, wait_s=wait_s)


def note_checkpoint(step: int, *, is_complete: bool) -> None:
    """Call this after a save of the script. `is_complete`: the training is known to be able to resume from it."""
    if is_complete:
        _files.checkpoint_step = step
    if (page := mine.page()) is not None:
        page.words[Word.CHECKPOINT_STEP] = step


def checkpoint_step() -> int:
    """Return the step of the last complete checkpoint. 0: this round has made none."""
    return _files.checkpoint_step


def _patience_s() -> float:
    since = _files.looks_since
    return posting.SETTLE_S if since is None else max(0.0, since + posting.SETTLE_S - time.monotonic())


def _keep(stem: Path, ending: str, kept: _Kept) -> None:
    _files.kept[stem, ending] = kept
    if not _files.is_watched:
        with suppress(RuntimeError):  # the next call tries again
            threading.Thread(target=_watch, name="rdzv-room", daemon=True).start()
            _files.is_watched = True


def _watch() -> None:
    while True:
        time.sleep(ROOMY_POLL_S if _files.is_roomy else POLL_S)
        _look()


def _look_before_save() -> None:
    _look(is_before_save=True)


def _look(*, is_before_save: bool = False) -> None:
    with _files.looking:
        _files.looks_since = time.monotonic()
        _files.is_roomy = bool(_files.kept)
        for file, kept in sorted(_files.kept.copy().items(), key=lambda item: item[0][1] == ENDING):
            try:
                is_settled = _remove_if_short(*file, kept, is_before_save=is_before_save)
            except OSError as error:
                is_settled = not may_pass(error)
            if is_settled and _files.kept[file] is kept:
                del _files.kept[file]
        _files.looks_since = None


def _remove_if_short(stem: Path, ending: str, kept: _Kept, *, is_before_save: bool) -> bool:
    """Return whether the file needs no further look. Raises OSError.

    Rule "The script saves first": Our files go if the disk or the quota lacks room for two checkpoints, the older ones
    first. After EDQUOT at a quota that is not shown, the last snapshot goes before a save, if its step is elsewhere.
    Why: A save that fits under torchrun must not fail.
    Checked in tests/rescue/unit/worker/stores/test_scarcity.py.
    """

    def has_room(*, may_be_stale: bool) -> bool:
        spare = quota.free_bytes(stem.parent, may_be_stale=True) - kept.needed
        if not may_be_stale and spare < TIGHT_FACTOR * kept.needed:
            spare = quota.free_bytes(stem.parent) - kept.needed
        _files.is_roomy &= spare >= ROOMY_BYTES
        return spare >= 0

    heeds_mark = is_before_save and ending == ENDING
    if heeds_mark and Files(str(stem)).is_over_quota():
        _files.over_quota.add(stem)
    is_over_quota = heeds_mark and stem in _files.over_quota
    if has_room(may_be_stale=not is_before_save) and not is_over_quota:
        return False
    _run(DeleteSpare(os.fsencode(stem), ENDING))
    is_expendable = is_over_quota and kept.has_other_copy is not None and kept.has_other_copy()
    if has_room(may_be_stale=False) and not is_expendable:
        return False
    path = Folder(stem).file(ending)
    if (stamp := stamp_of(path)) is not None and kept.stamp in (None, stamp):
        if kept.on_removal is not None:
            kept.on_removal()
        _run(Delete(os.fsencode(stem), ending))
        launcher_link.log.warning("rdzv: %s (on host %s)", GAVE_WAY.format(path), os.uname().nodename)
    return True


def _run(errand: Errand) -> None:
    posting.post(errand)
    posting.settle()
