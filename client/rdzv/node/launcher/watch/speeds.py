"""Measure in windows how each worker spends its steps. The daemon compares the ranks (Slow rank)."""

from __future__ import annotations

from collections.abc import Mapping

from rdzv.node.launcher.watch.pages import WorkerPage
from rdzv.page.layout import Word
from rendezvousd.common.vitals import RankSpeed

# A window has at least this time and these steps. A slow rank is named after two whole ones.
WINDOW_S, WINDOW_STEPS = 15.0, 14


class SpeedWindows:
    """The windows of one node, round after round."""

    def __init__(self) -> None:
        self._number = 0
        self._began_at = 0.0
        self._steps = 0  # before this window

    def begin_round(self, now: float) -> None:
        self._began_at = now
        self._steps = 0

    def end_if_due(self, pages: Mapping[int, WorkerPage], first_rank: int, now: float) -> tuple[RankSpeed, ...]:
        """Return the measurements of a window that ends now. Empty: it goes on, or no worker measures its time."""
        steps = min((max(it.words[Word.INTERVALS], it.words[Word.ADVANCED]) for it in pages.values()), default=0)
        if now < self._began_at + WINDOW_S or steps < self._steps + WINDOW_STEPS:
            return ()
        self._number += 1
        self._began_at = now
        self._steps = steps
        return tuple(filter(None, (page.end_window(first_rank + rank, self._number) for rank, page in pages.items())))
