"""Find the saves among the files that a worker has written.

The launcher calls this in a thread, because each function blocks. It opens no file of a save, since NFS does not let
the script remove a folder with an open file. The worker has sent what each file holds.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from rdzv.api.checkpoints import deepspeed, kinds, layouts, names
from rdzv.api.checkpoints.content import Content
from rdzv.api.checkpoints.kinds import Kind, Saved

STATS_MAX = 2000  # in the search for a renamed file, if the listing of its folder has no inodes
_PUBLISHED = re.compile(r"/\.([^/]+)\.[0-9a-f]{8}\.tmp/\1(?=/|$)")  # see rdzv.publish


class Written(NamedTuple):
    """A file that a call has written, or the folder of a sharded save."""

    path: str
    inode: int = 0
    folder_inode: int = 0
    is_sharded: bool = False
    content: Content = Content()
    size: int = 0  # of the buffer that the script may be writing to it; 0: a call has written it
    before_ns: int = 0  # its time before the call; 0: it did not exist
    has_failed: bool = False


class Found(NamedTuple):
    saves: tuple[Saved, ...] = ()  # the best one first
    is_unfinished: bool = False  # a name is still temporary, or a layout lacks its last file
    torn: tuple[str, ...] = ()  # what a failed call has changed
    lookalikes: frozenset[Path] = frozenset()  # folders of the script's own layout, with names of a framework

    @property
    def may_be_checkpoint(self) -> bool:
        """Whether these files may belong to a state. A script can write any number of other ones, also with weights."""
        named = (it.kind is not Kind.LOOSE or it.checkpoint.parts or it.checkpoint.counters for it in self.saves)
        return self.is_unfinished or any(named)


def inspect(written: Sequence[Written], *, has_gone_on: bool = False) -> Found:
    """Return what the files of one save are by now. `has_gone_on`: the worker will add no file to it."""
    lookalikes: set[Path] = set()
    is_whole = has_gone_on and not any(file.has_failed or file.is_sharded for file in written)
    may_be_own = cache(layouts.may_be_own)
    entries: dict[Path, Content | Exception] = {}
    sharded: dict[Path, Saved] = {}
    torn: list[Path] = []
    short: list[Path] = []
    is_unfinished = False
    beside = cache(lambda folder: layouts.folder_of(folder / "any file"))  # it lists folders, which may be large
    for file in written:
        with suppress(OSError, ValueError):
            for path in _present_names(file):
                folder, stat = layouts.folder_of(path) if path.is_dir() else beside(path.parent), path.stat()
                if is_whole and folder is not None and may_be_own(folder):
                    lookalikes.add(folder)
                    folder = None
                is_changed = stat.st_mtime_ns != file.before_ns or file.is_sharded
                if _is_temporary(path, folder):
                    is_unfinished = True
                elif file.has_failed:
                    is_worth = file.content.has_optimizer or file.content.has_weights or kinds.has_known_name(path)
                    torn += [folder or path] if is_changed and (is_worth or folder) else []
                elif file.size and (stat.st_size != file.size or not is_changed):
                    short += [path] if stat.st_size < file.size or not is_changed else []
                elif file.is_sharded and folder in (None, path):  # the call has waited for all ranks
                    found = layouts.Checkpoint(path, path, stat.st_mtime_ns, names.counters(path.name), {})
                    sharded[path] = Saved(Kind.SPARE if names.is_average(path.name) else Kind.STATE, found)
                elif folder is None:
                    entries[path] = file.content
                elif deepspeed.model_file(folder) is None or deepspeed.latest_tag(folder.parent) in (None, folder):
                    entries[folder] = Content()
                else:
                    is_unfinished = True
    evaluated = kinds.Evaluated([], {})
    with suppress(OSError, ValueError):
        evaluated = kinds.evaluate({path: content for path, content in entries.items() if path not in torn})
    # The script may write other files after its buffer, such as one with the name of the checkpoint.
    short = [path for path in short if path not in entries and (names.stem(path.name) or not entries)]
    torn += [path for path in short if names.stem(path.name)]
    saves = sorted([*sharded.values(), *evaluated.saves], key=lambda saved: (-saved.kind, saved.path.name))
    is_unfinished = is_unfinished or bool(short or evaluated.faults)
    return Found(tuple(saves), is_unfinished, tuple(map(str, torn)), frozenset(lookalikes))


def _is_temporary(path: Path, folder: Path | None) -> bool:
    """Return whether it will be renamed. A script may well keep its checkpoints in /tmp/tmp_x or in .cache."""
    if names.is_temporary(path.name) or _PUBLISHED.search(str(path)):
        return True
    name = path.parent.name
    is_staging = names.is_temporary(name) and names.is_checkpoint(re.sub(r"^\.?tmp|tmp$", "", name).strip("-_."))
    return is_staging and folder != path


def _present_names(file: Written) -> list[Path]:
    """Return the names that the file has now, after a rename of itself or of its folder."""
    if not file.path:
        return []
    path, published = Path(file.path), Path(_PUBLISHED.sub(r"/\1", file.path))
    if path.exists():
        return [path] if path.is_file() or path.is_dir() else []
    if published != path:  # after an exception, the final name has the earlier file
        is_moved = published.stat().st_ino == file.inode or published.stat().st_size == file.size > 0
        return [published] if is_moved else []
    if not path.parent.is_dir():
        moved = [folder / path.name for folder in _with_inode(path.parent.parent, file.folder_inode)]
        return moved or _with_inode(path.parent.parent, file.inode)
    return _with_inode(path.parent, file.inode) or _with_inode(path.parent.parent, file.inode)


def _with_inode(folder: Path, inode: int) -> list[Path]:
    if not inode:
        return []
    with os.scandir(folder) as entries:
        if found := [Path(entry.path) for entry in entries if entry.inode() == inode]:
            return found
    with os.scandir(folder) as entries:
        for entry in islice(entries, STATS_MAX):
            with suppress(FileNotFoundError):
                found += [Path(entry.path)] if entry.stat(follow_symlinks=False).st_ino == inode else []
    return found
