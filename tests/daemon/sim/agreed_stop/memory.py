"""A page of shared memory as two processes see it: what one writes, the other reads a little later."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from rdzv.page.layout import Word

WORDS = max(Word.STEP_TIMES, Word.STOPPED) + 1
BUFFER_MAX = 8  # words; processors have room for some dozens


class View:
    """One process's view of a page, in place of its memoryview.

    The process gives way before each access, so that any other one may run between two of them. What it writes waits in
    a buffer, and reaches the page later and in order, as on x86. The process itself reads its own buffer first.
    """

    __slots__ = ("_arrived", "_buffer", "_give_way", "_page")

    def __init__(self, page: list[int], give_way: Callable[[], object]) -> None:
        self._page, self._give_way = page, give_way
        self._buffer: deque[tuple[int, int]] = deque()
        self._arrived = 0

    def __getitem__(self, word: int) -> int:
        self._give_way()
        for written, value in reversed(self._buffer):
            if written == word:
                return value
        return self._page[word]

    def __setitem__(self, word: int, value: int) -> None:
        self._give_way()
        self._buffer.append((word, value))
        if len(self._buffer) > BUFFER_MAX:
            self.arrive()

    @property
    def written(self) -> int:
        """Return how many words were written until now."""
        return self._arrived + len(self._buffer)

    def arrive(self) -> None:
        """Let the oldest word in the buffer reach the page."""
        if self._buffer:
            word, value = self._buffer.popleft()
            self._page[word] = value
            self._arrived += 1

    def arrive_until(self, written: int) -> None:
        while self._arrived < written:
            self.arrive()
