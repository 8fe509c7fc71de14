"""Name a change that a saved step may lack.

Not each step compares all large data, so its first change can be found late. The steps since all was last compared
are then *in doubt*. When a round breaks, the survivors compare what their last step has skipped.
"""

from __future__ import annotations

import json
import os
import threading
import time
import weakref

from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer import Watch, spelled
from rdzv.rescue.storage import posting
from rdzv.rescue.storage.errands import Append
from rdzv.rescue.storage.places.bundle import DOUBTS
from rdzv.rescue.storage.places.folder import Folder

LAST_LOOK_S = 2.0  # the launcher waits 10 s for an answer


class PossiblyStaleSteps:
    """Records the saved steps that may lack a change, so that the next round can name it.

    Writes a line of `NAME.doubts` for each late change: the first and the last step in doubt, and its name.
    """

    def __init__(self, folder: Folder, graph: Watch) -> None:
        self._folder, self._graph = folder, weakref.ref(graph)  # the script may free its model
        self._steps = range(0)  # that were read since all was compared
        self._overlooked: list[str] | None = None  # by the last step. None: that is not known
        self._looking = threading.Lock()

    def after_read(self, step: int, *, is_whole: bool) -> None:
        """`is_whole`: that step has compared all data."""
        if (graph := self._graph()) is not None:
            self._write(graph.take_late())
        self._steps, self._overlooked = range(step + 1 if is_whole else self._steps.start, step + 1), None

    def compare_skipped(self, seconds: float = LAST_LOOK_S) -> bool:
        """Return whether the last step is in doubt. Any thread may call this while the training stands still."""
        with self._looking, suppress(Exception):  # another thread of the script may change a container meanwhile
            if self._overlooked is None and (graph := self._graph()) is not None:
                self._overlooked = graph.take_late() or graph.overlooked(time.monotonic() + seconds)
                self._write(self._overlooked)
        return bool(self._overlooked)

    def _write(self, names: list[str]) -> None:
        if names and self._steps:
            line = json.dumps([self._steps[0], self._steps[-1], spelled(names[0])]) + "\n"
            posting.post(Append(os.fsencode(self._folder.stem), DOUBTS, line.encode()))


def take_stale_value(folder: Folder, step: int | None) -> str:
    """Return `stale_value_of`, and forget all such changes."""
    found = stale_value_of(folder, step)
    with suppress(OSError):
        folder.file(DOUBTS).unlink()
    return found


def stale_value_of(folder: Folder, step: int | None) -> str:
    """Return the name of a change that the saved state of this step may lack. Empty: none."""
    with suppress(OSError):
        return stale_value_in(folder.file(DOUBTS).read_bytes(), step)
    return ""


def stale_value_in(doubts: bytes, step: int | None) -> str:
    """The same for the lines that have come from a mover or a bucket."""
    for line in doubts.splitlines():
        with suppress(ValueError, TypeError):
            first, last, name = json.loads(line)
            if first <= step <= last:
                return str(name).strip("`")
    return ""
