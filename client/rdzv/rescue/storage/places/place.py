"""The calls of all places, and how their errors become answers."""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable, Collection
from concurrent.futures import wait
from pathlib import Path
from typing import Protocol, TypeVar

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.storage.core import waiting
from rdzv.rescue.storage.core.entries import Answer, Doubt, Entry, State, Training
from rdzv.rescue.storage.core.label import Name
from rdzv.rescue.storage.core.retention import JobEnd
from rdzv.state.errors import Refused, Unreachable
from rendezvousd.common.threads import in_thread

T = TypeVar("T")

ABSENT = (FileNotFoundError, NotADirectoryError)
PROBE_S = 15.0  # after this, a file server hangs
HANGS = "the file system does not respond"
_REFUSALS = (errno.EACCES, errno.EPERM, errno.EROFS, errno.EISDIR, errno.ELOOP, errno.ENAMETOOLONG, errno.EEXIST)
_LACKS = (errno.ENOSPC, errno.EDQUOT, errno.ENOMEM)


class Place(Protocol):
    """Memory, partner, folder or bucket. Calls raise OSError or Refused, and never take an error for an empty list."""

    def entries(self, training: str, whole: Collection[Name] = ()) -> list[Entry]:
        """Return the snapshots of a training. Those in `whole` are known to be, so their shards need not be read."""

    def mark(self, training: str, names: Collection[Name], state: State) -> None:
        """Give snapshots another state. Memory keeps only those that are in use."""

    def delete(self, training: str, names: Collection[Name]) -> None: ...


class Lasting(Place, Protocol):
    """A place that outlives its job: a folder or a bucket."""

    def trainings(self, end: JobEnd) -> list[Training]:
        """Return those of a job, and those beside them. One that cannot be read is left out, so it stays."""

    def remove(self, training: str) -> None: ...

    def path_of(self, training: str) -> str:
        """Return the name of a training for people, and for `--rescue-from`."""


def may_pass(error: BaseException) -> bool:
    """Return whether an error is no definite answer, so that the same call may succeed later."""
    if isinstance(error, OSError):
        return not isinstance(error, ABSENT) and error.errno not in (*_REFUSALS, *_LACKS)
    return isinstance(error, Unreachable)


def ask(doing: str, read: Callable[[], T]) -> Answer[T]:
    """Return the answer of a place. `doing` follows "cannot" in the line of a doubt."""
    try:
        return Answer(read())
    except ABSENT:
        log_swallowed()
        return Answer()
    except (OSError, Refused) as error:
        why = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
        return Answer(doubt=Doubt(f"cannot {doing}: {why}", is_definite=not may_pass(error)))


def insist(doing: str, read: Callable[[], T], limit_s: float) -> Answer[T]:
    """Ask until the place answers, or `waiting.rule` gives up. This is for a process that waits alone."""
    began_at = time.monotonic()
    while (answer := ask(doing, read)).doubt is not None:
        ruling = waiting.rule(answer.doubt, waited_s=time.monotonic() - began_at, limit_s=limit_s, may_lose_steps=True)
        if ruling.action is not waiting.Action.WAIT:
            break
        time.sleep(ruling.pause_s)
    return answer


def within(seconds: float, call: Callable[[], T]) -> T:
    """Return the result of a call that may hang in a file system. Raises Unreachable, and the errors of the call."""
    try:
        result = in_thread(call, "rdzv-files")
    except RuntimeError as error:
        raise Unreachable(str(error)) from None
    if wait([result], seconds).not_done:
        raise Unreachable(HANGS)
    return result.result()


def names_in(folder: Path) -> list[str]:
    """Return the entries of a folder, if it exists. Unlike `glob`, this hides no error. Raises OSError."""
    with suppress(*ABSENT):
        return sorted(os.listdir(folder))
    return []


def status_of(path: Path) -> os.stat_result | None:
    """Return None if there is no such file. Unlike `exists`, this hides no error. Raises OSError."""
    with suppress(*ABSENT):
        return os.lstat(path)
    return None
