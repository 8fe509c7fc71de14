"""Look at the script's files and timers between its steps, and name each finding once in a job."""

from __future__ import annotations

import os
import re
import time
import zlib
from functools import partial

from rdzv.api import worker
from rdzv.compat import frames
from rdzv.compat.swallowed import log_swallowed
from rdzv.rescue.observer import GraphPart, Watch, spelled
from rdzv.rescue.storage import posting
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.process import sources, timers
from rdzv.rescue.worker.process.open_files import OpenFiles
from rdzv.state import policy
from rdzv.state.clock import work_time

REST = 300  # times the cost of a look, until the next one
REST_MAX_S = 2.5  # a single costly look, with a search of the heap, must not delay the next for longer
CLOCK = (
    "{} is a reading of a monotonic clock, and a rescue can carry it. On another host it is wrong by the difference of "
    "their uptimes. Use time.time()"
)


class ProcessWatch:
    """Follows one training of one rank, from the training thread. It makes no collective, and raises nothing."""

    def __init__(self, folder: Folder, *, is_loop: bool = False) -> None:
        """`is_loop`: a resume can also restore numbers that no step has changed, such as those of an epoch's top."""
        self._is_loop = is_loop
        self._folder = folder
        self._files = OpenFiles()
        self._settled: set[str] = set()  # values that need no further line
        self._due_at = 0.0

    def before_saving(self, graph: Watch | None, *, is_audit: bool) -> None:
        """Flush the rows of a step that is about to be saved, and look around if that is due.

        `graph` has the carried values. It is None if the script saves its own checkpoint.
        """
        followed = () if graph is None else graph.names
        if not (is_audit or time.monotonic() >= self._due_at or self._files.has_lost_one()):
            self._files.flush(followed)
            return
        began = work_time()
        try:
            self._files.search(is_audit=is_audit)
            self._files.flush(followed)
            if graph is not None:
                self._name_timers(graph)
        except Exception:  # noqa: BLE001  a script may have any kind of object, and its rescue does not need these lines
            launcher_link.log.debug("rdzv: cannot look at the script's files and timers", exc_info=True)
        self._due_at = time.monotonic() + min(REST * (work_time() - began), REST_MAX_S)

    def _name_timers(self, graph: Watch) -> None:
        running = tuple(dict.fromkeys(map(frames.file_of, sources.running())))
        by_module: dict[str, frozenset[str]] = {}
        section = graph.section(GraphPart.OBJECTS)
        for node in section.awake():
            module = getattr(node.owner, "__module__", str(node.owner))
            if module not in by_module:
                by_module[module] = timers.deciding(module, running) - self._settled
            if not (by_module[module] and isinstance(node.place, dict) and len(node.place) <= policy.LONG):
                continue
            for key in node.place if self._is_loop else node.dirty:
                if type(key) is not str or type(node.place.get(key)) not in (int, float):
                    continue
                name = key.rpartition(".")[2]  # the key of an outer variable begins with its function
                if name in by_module[module] and name not in self._settled:
                    self._settled.add(name)
                    print_once(self._folder, CLOCK.format(spelled(f"{node.name}.{key}")))


def print_once(folder: Folder, line: str) -> None:
    """Print a line about a training once in a job, from any rank."""
    posting.beside(partial(_print_if_first, folder, line))


def _print_if_first(folder: Folder, line: str) -> None:
    """The first worker that makes a marker prints the line. Lines that differ only in a number, such as a rank or a
    date, count as one."""
    kind = os.environ[worker.JOB_UID] + re.sub(r"\d+", "", line)
    marker = folder.file(f".named-{zlib.crc32(os.fsencode(kind)):08x}")
    try:
        marker.touch(0o600, exist_ok=False)
    except FileExistsError:
        log_swallowed()
        return
    except OSError:
        log_swallowed()
        launcher_link.say_once(line)
    else:
        launcher_link.log.warning("rdzv: %s", line)
