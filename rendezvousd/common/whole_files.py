"""Writes a file that another process may read at any moment."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path


def write_whole(path: Path, content: bytes, *, is_durable: bool = False, mode: int = 0o666) -> None:
    """Replace a file, so that a reader gets all of the old content or all of the new one.

    Several processes may do so at once. A killed one can leave a file NAME.*.new. With `is_durable`, the content is on
    the disk before it counts. Raises OSError, and the old file then stays.
    """
    new = path.with_name(f"{path.name}.{os.urandom(4).hex()}.new")
    try:
        with open(new, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            file.write(content)
            if is_durable:
                file.flush()
                os.fsync(file.fileno())
        new.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):
            new.unlink()
        raise
