"""Four operations that a bucket has, and also a mounted bucket that can neither rename nor append."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Protocol

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.places import privacy
from rdzv.rescue.storage.places.objects import Objects
from rdzv.rescue.storage.places.place import ABSENT
from rdzv.rescue.storage.places.transfers import ONE_PART, Parts
from rdzv.state.errors import Refused


class Storage(Protocol):
    """Names are relative paths. All calls block, and raise OSError or Refused."""

    def put(self, name: str, content: bytes | Iterable[bytes], parts: Parts = ONE_PART) -> None:
        """Write a new file, once and in order. A failure may leave a part of it."""

    def get(self, name: str, span: range) -> bytes:
        """Return these bytes of a file, as far as it has them."""

    def names(self, folder: str) -> list[str]:
        """Return the names of all files below a folder."""

    def delete(self, names: Sequence[str]) -> None:
        """Remove those of these files that exist."""


def open_storage(place: str, on_reply: Callable[[], None] = lambda: None) -> Storage:
    """Return the storage at a URL or a path. A long list or delete calls `on_reply` as it advances. Raises Refused."""
    return Objects(place, on_reply) if "://" in place else Mount(Path(place), on_reply)


class Mount:
    def __init__(self, top: Path, on_reply: Callable[[], None]) -> None:
        self._on_reply = on_reply
        self._top = top

    def put(self, name: str, content: bytes | Iterable[bytes], parts: Parts = ONE_PART) -> None:
        privacy.make(self._top / Path(name).parts[0])
        path = self._top / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("xb") as file:
            file.writelines([content] if isinstance(content, bytes) else content)
            file.flush()
            os.fsync(file.fileno())

    def get(self, name: str, span: range) -> bytes:
        with (self._top / name).open("rb") as file:
            return os.pread(file.fileno(), len(span), span.start)

    def names(self, folder: str) -> list[str]:
        if privacy.is_of_stranger(self._top / Path(folder).parts[0]):
            raise Refused(f"{folder} there belongs to another user")
        found: list[str] = []
        for parent, _, names in os.walk(self._top / folder, onerror=_unless_absent):
            found += (str(Path(parent, name).relative_to(self._top)) for name in names)
            self._on_reply()
        return sorted(found)

    def delete(self, names: Sequence[str]) -> None:
        for name in names:
            (self._top / name).unlink(missing_ok=True)
            self._on_reply()
            with suppress(OSError):  # it has other files
                for folder in Path(name).parents[:-1]:
                    (self._top / folder).rmdir()


def _unless_absent(error: OSError) -> None:
    if not isinstance(error, ABSENT):
        raise error
