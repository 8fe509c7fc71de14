"""Count the lines of a worker's output that match `--progress=output:REGEX`, and write them to its page as steps."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from typing import Any

from rdzv.node.launcher.watch.pages import Pages
from rdzv.node.output.kept_lines import LINE_BYTES, plain
from rdzv.page import counting
from rdzv.page.layout import NO_STEP, Word

_NUMBER = re.compile(r"\d{1,18}", re.ASCII)
SEARCH_S = 0.25  # for one line
SEARCH_AGAIN_S = 0.01  # after a search has taken too long, because a worker waits while its output is not read


class PrintedSteps:
    """The relay's thread calls `feed`."""

    def __init__(self, pattern: str, pages: Pages, warn: Callable[[str], None]) -> None:
        import regex  # `re` cannot be interrupted, and holds the GIL while it backtracks

        self._pattern = regex.compile(pattern)
        self._search_s = SEARCH_S
        self._warn = warn
        self._pages = pages
        self._unfinished: dict[tuple[int, int], bytes] = {}  # by local rank and stream

    def feed(self, local_rank: int, stream: int, chunk: bytes) -> None:
        """Each state of a progress bar counts as a line."""
        *lines, rest = (self._unfinished.get((local_rank, stream), b"") + chunk).replace(b"\r", b"\n").split(b"\n")
        self._unfinished[local_rank, stream] = rest[:LINE_BYTES]
        if (page := self._pages.of_workers.get(local_rank)) is None:
            return
        for line in filter(None, lines):
            if found := self._search(plain(line[:LINE_BYTES])):
                _add_step(page.words, _number_in(found))

    def _search(self, line: str) -> Any:
        try:
            return self._pattern.search(line, concurrent=True, timeout=self._search_s)
        except TimeoutError:
            if self._search_s == SEARCH_S:
                self._warn("the expression of --progress backtracks too long on some lines, which count as no step")
            self._search_s = SEARCH_AGAIN_S
            return None


def _number_in(found: re.Match[str]) -> int:
    """Return the step that the first group gives, or NO_STEP."""
    text = (found[1] or "").replace(",", "").strip() if found.re.groups else ""
    return int(text) if _NUMBER.fullmatch(text) else NO_STEP


def _add_step(words: memoryview[int], number: int) -> None:
    last = words[Word.STEP]
    if last != words[Word.PRINTED_STEP] - 1:
        return  # the script reports its own steps
    if last != NO_STEP and number in (last, NO_STEP):
        return  # a bar was drawn again
    counting.add_step(words, time.monotonic_ns(), number)
    if number != NO_STEP:
        words[Word.STEP] = number
        words[Word.PRINTED_STEP] = number + 1
        words[Word.BEGAN] = words[Word.BEGAN] or max(1, number)
