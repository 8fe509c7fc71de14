"""The saves of the jobs that share a `--checkpoint-dir`, in a file beside that folder. Each function blocks.

The file only shows where to look and whose a save is. A search checks the saves themselves. Its paths are relative to
the folder, so both can be moved together.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from rdzv.api.checkpoints import layouts
from rdzv.api.checkpoints.files import Incomplete
from rendezvousd.common.whole_files import write_whole

VERSION = 1
JOBS_MAX = 1000
RECENT_JOBS, OLD_SAVES = 8, 3  # each older job keeps only this number of its saves
BYTES_MAX = 16 << 20


class _Damaged(ValueError):
    """The next save replaces such a file."""


class Entry(NamedTuple):
    path: str  # below the folder
    written_ns: int  # of its last file. Another time shows that it was replaced
    step: int | None
    world_size: int
    is_torn: bool


class Job(NamedTuple):
    uid: str
    run_id: str
    command: str  # a digest of the script, its arguments and the working directory
    words: Sequence[str]  # the script and its arguments, without secrets
    saves: Sequence[Entry] = ()  # the newest first


def path_of(folder: Path) -> Path:
    """Trainers list their folder, and some refuse one that is not empty. Raises ValueError for the root."""
    real = Path(os.path.realpath(folder))
    return real.with_name(f".{real.name}.rdzv-saves")


def relative(path: str, folder: Path) -> str | None:
    """Return a path as the record has it. None: it is outside of the folder."""
    real = Path(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
    for inner, outer in (
        (Path(path), folder),
        (real, os.path.realpath(folder)),
        (Path(path).resolve(), folder.resolve()),
    ):
        if inner.is_relative_to(outer):
            return str(inner.relative_to(outer))
    return None


def written_ns(path: Path) -> int:
    """Return the time of a save's last file. 0: it has none."""
    with suppress(OSError, ValueError):
        try:
            return layouts.last_file(path).stat().st_mtime_ns
        except Incomplete:
            return path.stat().st_mtime_ns
    return 0


def read(folder: Path, warn: Callable[[str], None] = lambda _: None) -> list[Job]:
    """Return the jobs, the one that has saved last first. Empty: the file is missing or cannot be used."""
    try:
        return _read(path_of(folder))
    except (OSError, ValueError) as error:
        if folder.name:  # the root has no such file
            warn(f"the search does not find what earlier jobs have saved in deeper folders: {error}")
        return []


def world_size_of(save: Path) -> int:
    """Return the size of the round that has written this save. 0: no folder above it has a record of it."""
    real, written = save.resolve(), written_ns(save)
    for folder in real.parents:
        for entry in (entry for job in read(folder) for entry in job.saves):
            if folder / entry.path == real and entry.written_ns == written:
                return entry.world_size
    return 0


def add(folder: Path, job: Job) -> None:
    """Replace the saves of this job. Raises OSError, and ValueError for the file of a later release.

    Where the file system has no locks, two jobs may lose each other's update. Each repeats all its saves next time.
    """
    path = path_of(folder)
    with _locked(path.parent):
        jobs = [job]
        with suppress(_Damaged):
            jobs += [other for other in _read(path) if other.uid != job.uid][: JOBS_MAX - 1]
        rows = [
            it._asdict() | {"saves": [entry._asdict() for entry in it.saves[: None if at < RECENT_JOBS else OLD_SAVES]]}
            for at, it in enumerate(jobs)
        ]
        write_whole(path, json.dumps({"version": VERSION, "jobs": rows}).encode())


def _read(path: Path) -> list[Job]:
    if not path.is_file():
        return []
    if path.stat().st_size > BYTES_MAX:
        raise _Damaged(f"{path} is too large")
    try:
        stored = json.loads(path.read_bytes())
        if int(stored["version"]) == VERSION:
            return [_job(row) for row in stored["jobs"]]
    except (ValueError, LookupError, TypeError, RecursionError, OverflowError) as error:
        raise _Damaged(f"{path} is damaged") from error
    raise ValueError(f"{path} is of a later release")


def _job(row: dict[str, list[dict[str, int]]]) -> Job:
    saves = [
        Entry(str(it["path"]), int(it["written_ns"]), it["step"], int(it["world_size"]), bool(it["is_torn"]))
        for it in row["saves"]
    ]
    inside = [it for it in saves if "\0" not in it.path and it.path[:1] != "/" and ".." not in it.path.split("/")]
    return Job(str(row["uid"]), str(row["run_id"]), str(row["command"]), list(map(str, row["words"])), inside)


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    with ExitStack() as stack:
        with suppress(OSError):
            descriptor = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
