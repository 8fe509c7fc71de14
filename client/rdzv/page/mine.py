"""The page of this worker process."""

from __future__ import annotations

import mmap
import os
from collections.abc import Mapping

from rdzv.page import threads
from rdzv.page.layout import BYTES, PATH, VERSION, Word


class Page:
    """A page that was mapped into this process. Forked children write to the same one."""

    __slots__ = ("_map", "path", "words")

    def __init__(self, path: str) -> None:
        """Raises OSError, and ValueError if the file is too short."""
        fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
        try:
            self._map = mmap.mmap(fd, BYTES)
        finally:
            os.close(fd)
        self.words = memoryview(self._map).cast("q")
        self.path = path

    def text(self, offset: int, limit: int) -> str:
        length = min(max(0, self.words[offset // 8]), limit)
        return self._map[offset + 8 : offset + 8 + length].decode(errors="replace")

    def write_text(self, offset: int, text: str, limit: int) -> None:
        """Write a text, cut to `limit` bytes."""
        data = text.encode(errors="replace")[:limit]
        self._map[offset + 8 : offset + 8 + len(data)] = data
        self.words[offset // 8] = len(data)


_opened: list[Page | None] = []  # empty until the first use


def page() -> Page | None:
    """Return this worker's page, which is opened at the first call. None as in `open_page`."""
    if not _opened:
        _opened.append(open_page())
        if _opened[0] is not None:
            threads.hide()
    return _opened[0]


def forget() -> None:
    """Open the page again at the next use."""
    _opened.clear()


os.register_at_fork(after_in_child=forget)  # the child may be another worker


def open_page(environ: Mapping[str, str] | None = None) -> Page | None:
    """Return this worker's page. None if the process has no launcher, or one of another version."""
    environ = os.environ if environ is None else environ
    path = environ.get(PATH)
    if not path:
        return None
    try:
        page = Page(path)
    except (OSError, ValueError):
        return None
    return page if page.words[Word.VERSION] == VERSION else None
