"""Marks that show the next daemon which jobs of the local backend were still live (Continued job).

    <folder>/<digest of the job uid>.live              empty; its mtime is when the job was last seen with nodes
    /dev/shm/rendezvousd-<digest of the job uid>.void  empty; it overrules a mark that could not be removed

A record in state.db cannot show this, because a full disk keeps it after the job's end. It still allows an unlink.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from rendezvousd.backends.folder_files import Lane
from rendezvousd.common import aio
from rendezvousd.common.folder_tree import sync_directory

SUFFIX = ".live"
MEMORY = Path("/dev/shm")
RENEW_S = 20.0
CLOSE_S = 1.0  # for the last changes


class LiveMarks:
    """Changes reach the folder while `write_for_ever` runs. A mark that cannot be written is left out."""

    def __init__(self, folder: Callable[[], str]) -> None:
        self._folder = folder
        self._lane = Lane()
        self._ages_s: dict[str, float] = {}  # by digest, as loaded
        self._wanted: set[str] = set()
        self._renewed: set[str] = set()  # those of them whose jobs have nodes
        self._dropped: set[str] = set()  # their files are still to be removed
        self._changed = asyncio.Event()

    async def load(self) -> None:
        """Read the marks of the last daemon. The next call of `keep` drops those that it does not name."""
        with contextlib.suppress(OSError):
            self._ages_s = await self._lane.run(partial(_read, Path(self._folder())))
        self._wanted = set(self._ages_s)

    def was_live(self, job_uid: str, within_s: float) -> bool:
        """Return whether the last daemon has marked this job at most `within_s` before `load`."""
        digest = _digest(job_uid)
        return digest in self._ages_s and self._ages_s[digest] <= within_s and not _void(digest).exists()

    def keep(self, seen: Iterable[str], awaited: Iterable[str]) -> None:
        """Renew the marks of the `seen` job uids, let those of the `awaited` ones age, and drop all others."""
        renewed = set(map(_digest, seen))
        wanted = renewed | self._wanted.intersection(map(_digest, awaited))
        for digest in self._wanted - wanted:
            self._dropped.add(digest)
            with contextlib.suppress(OSError):  # it comes first, because the folder may hang
                _void(digest).touch(0o600, exist_ok=False)  # this follows no link of another user
        if (wanted, renewed) != (self._wanted, self._renewed):
            self._wanted, self._renewed = wanted, renewed
            self._changed.set()

    async def write_for_ever(self) -> None:
        while True:
            self._changed.clear()
            await self._write()
            with contextlib.suppress(TimeoutError):
                await aio.wait_for(self._changed.wait(), RENEW_S)

    async def close(self) -> None:
        with contextlib.suppress(TimeoutError):
            await aio.wait_for(self._write(), CLOSE_S)
        self._lane.close()

    async def _write(self) -> None:
        for digest in list(self._dropped):
            with contextlib.suppress(OSError):
                await self._lane.run(partial(_remove, self._mark(digest)))
                self._dropped.discard(digest)
                _void(digest).unlink()
        for digest in list(self._renewed):
            with contextlib.suppress(OSError):
                await self._lane.run(partial(self._mark(digest).touch, 0o600))

    def _mark(self, digest: str) -> Path:
        return Path(self._folder(), digest + SUFFIX)


def _read(folder: Path) -> dict[str, float]:
    """Return the age of each mark in seconds, by digest. Raises OSError."""
    return {path.stem: abs(time.time() - path.stat().st_mtime) for path in folder.glob(f"*{SUFFIX}")}


def _remove(mark: Path) -> None:
    """Remove a mark, so that no power cut brings it back. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        mark.unlink(missing_ok=True)
        sync_directory(str(mark.parent))


def _digest(job_uid: str) -> str:
    """Return a name for files. A job uid may come from a node, so it is not safe in a path."""
    return hashlib.sha256(job_uid.encode()).hexdigest()[:32]


def _void(digest: str) -> Path:
    return MEMORY / f"rendezvousd-{digest}.void"
