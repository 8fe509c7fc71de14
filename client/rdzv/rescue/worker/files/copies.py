"""Copy files of the script, within the free room and without a wait for a hung file server."""

from __future__ import annotations

import shutil
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from pathlib import Path

from rdzv.rescue.storage.core.retention import room_needed
from rdzv.rescue.storage.places import place, quota
from rdzv.state import exchange, meanwhile
from rdzv.state.errors import Refused, Unreachable
from rendezvousd.common.threads import settle
from rendezvousd.common.whole_files import remove, replacing

CHUNK_BYTES = 16 << 20


def require_room(target: Path, size: int, subject: str) -> None:
    """Raises Refused if this many bytes would leave too few for the script."""
    if quota.free_bytes(target.parent) < room_needed(size):
        raise Refused(f"a copy of {subject} would take the room of checkpoints")


def publish(target: Path, write: Callable[[Path], None]) -> None:
    """Replace `target` with the file or folder that `write` makes, all at once. After an exception it is as before."""
    temporary = target.with_name(f"{target.name}.{exchange.rank()}.new")
    with replacing(target, temporary):
        remove(temporary)  # of a writer that was killed
        write(temporary)


class Copier:
    """Works on files in another thread. The caller waits only while that makes progress."""

    def __init__(self) -> None:
        self._moved_at = time.monotonic()
        self._is_given_up = False

    def run(self, work: Callable[[], None]) -> None:
        """Raises the errors of `work`. Raises Unreachable if it hangs, and from then on at once."""
        self.note_progress()
        result = Future[None]()
        thread = threading.Thread(target=settle, args=(result, work), name="rdzv-copy", daemon=True)
        thread.start()
        meanwhile.join(thread, gives_up=self._hangs)
        if not result.done():
            self._is_given_up = True
            raise Unreachable(place.HANGS)
        result.result()

    def copy(self, source: Path, target: Path) -> None:
        """Give `target` the content and the time of a file. Call this inside `run`. Raises OSError and Refused."""
        publish(target, partial(self._write, source))

    def _write(self, source: Path, target: Path) -> None:
        with source.open("rb") as old, target.open("wb") as new:
            while chunk := old.read(CHUNK_BYTES):
                new.write(chunk)
                self.note_progress()
        shutil.copystat(source, target)
        self.note_progress()

    def note_progress(self) -> None:
        """The script goes on after a hang, and may change both files. So a copy that wakes up must not finish."""
        if self._is_given_up:
            raise Unreachable(place.HANGS)
        self._moved_at = time.monotonic()

    def _hangs(self) -> bool:
        return time.monotonic() - self._moved_at > place.PROBE_S
