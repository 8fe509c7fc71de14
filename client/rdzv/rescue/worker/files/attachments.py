"""The data that a rank needs beside a saved step, and that seldom changes or only grows. Each shard gets it.

begin           the script's integers when a loop without epochs began, compressed
files           those that the training has written; see rdzv.rescue.worker.process.written_files
eNUMBER-SERIES  what one epoch or pass has drawn or computed. The last two of a series stay
"""

from __future__ import annotations

import re
import zlib
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import NamedTuple

from rdzv.rescue.storage.places.folder import Folder

BEGIN = "begin"
FILES = "files"


class Content(NamedTuple):
    """An attachment at one moment. Its buffer only grows, so a copy of an earlier moment lacks only the end."""

    buffer: bytearray
    length: int
    checksum: int

    @staticmethod
    def of(data: bytes) -> Content:
        return Content(bytearray(data), len(data), zlib.crc32(data))

    def since(self, offset: int) -> bytes:
        return bytes(self.buffer[offset : self.length])


class Attachments:
    """Those of one rank and training. Any thread may copy the dictionaries."""

    def __init__(self, resumed: Mapping[str, bytes] | None = None, *, of_other_rank: bool = False) -> None:
        self.data = {name: Content.of(content) for name, content in (resumed or {}).items()}
        self.descriptions: dict[str, Content] = {}  # INDEX and NAMES
        self.of_other_rank = set(self.data if of_other_rank else ())  # because the job has grown
        self.of_earlier_release: Callable[[str, int], bytes | None] | None = None  # by series and number
        self._numbers: dict[str, int] = {}  # the present one of each series

    def changing_bytes(self) -> int:
        return sum(content.length for name, content in self.data.copy().items() if name not in (BEGIN, FILES))

    def contents(self) -> dict[str, bytes]:
        return {name: content.since(0) for name, content in self.data.copy().items()}

    def turn_to(self, series: str, number: int) -> str:
        """Make this the present attachment of its series, and return its name."""
        last = self._numbers.get(series, number - 1)
        self._numbers[series] = number
        for name in list(self.data) if number != last else ():
            found = re.fullmatch(r"e(\d+)-(.*)", name)
            if found and found[2] == series and int(found[1]) < min(last, number - 1):
                del self.data[name]
        name = f"e{number}-{series}"
        if name not in self.data and self.of_earlier_release and (old := self.of_earlier_release(series, number)):
            self.data[name] = Content.of(old)
        return name


by_training: defaultdict[str, Attachments] = defaultdict(Attachments)


class Attachment:
    """One of them, with the calls of a file. None of these waits."""

    def __init__(self, folder: Folder, series: str, number: int | None = None) -> None:
        self._all = by_training[str(folder.stem)]
        self._name = series if number is None else self._all.turn_to(series, number)

    @property
    def is_own(self) -> bool:
        """Whether it exists, and this rank has written it."""
        return self._name in self._all.data and self._name not in self._all.of_other_rank

    def read_bytes(self) -> bytes:
        """Raises FileNotFoundError if it was never written."""
        if self._name not in self._all.data:
            raise FileNotFoundError(self._name)
        return self._all.data[self._name].since(0)

    def write_bytes(self, content: bytes) -> None:
        self._all.of_other_rank.discard(self._name)
        self._all.data[self._name] = Content.of(content)

    def append(self, more: bytes) -> None:
        """An attachment that two later ones have replaced stays away."""
        if (old := self._all.data.get(self._name)) is not None:
            old.buffer.extend(more)
            self._all.data[self._name] = Content(old.buffer, len(old.buffer), zlib.crc32(more, old.checksum))

    def clear(self) -> None:
        self._all.data.pop(self._name, None)
