"""Note the paths that a script writes in a rehearsal. rdzv.bare.hooks calls `watch`. It needs no torch."""

from __future__ import annotations

import functools
import os
import sys
from typing import Any

from rdzv.api.checkpoints.file_events import SAVE
from rdzv.api.worker import REHEARSAL
from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.places.folder import OF_REHEARSAL
from rdzv.rescue.worker import rehearsal
from rdzv.rescue.worker.rehearsal.records import WRITES


@functools.cache
def _log() -> int:
    return os.open(os.path.join(os.environ[REHEARSAL], WRITES), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)


def _note(path: object) -> None:
    if isinstance(path, str | bytes | os.PathLike):
        with suppress(OSError):
            os.write(_log(), os.fsencode(os.path.abspath(path)) + b"\0")


def _audit(event: str, args: tuple[Any, ...]) -> None:
    is_write = event == "open" and args[2] & (os.O_WRONLY | os.O_RDWR)
    if is_write or (event == "os.mkdir" and not os.path.exists(args[0])):
        _note(args[0])
    elif event in ("os.rename", "os.link", "os.symlink"):
        _note(args[1])
    elif event == SAVE:
        _note(args[0])
        if OF_REHEARSAL not in str(args[0]):
            rehearsal.note(rehearsal.CHECKPOINT)


def watch() -> None:
    _log()
    sys.addaudithook(_audit)
