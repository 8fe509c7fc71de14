"""Measure in windows how each worker spends its steps. The daemon compares the ranks (Slow rank)."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from rdzv.bare import proc_tree
from rdzv.bare.proc_tree import process_state
from rdzv.compat.swallowed import suppress
from rdzv.node.launcher.watch.pages import WorkerPage
from rdzv.node.launcher.watch.traffic import LOADER_NAME
from rdzv.page.layout import Word
from rendezvousd.common.text_files import read_kernel_file
from rendezvousd.common.vitals import RankSpeed

# A window has at least this time and these steps. A slow rank is named after two whole ones.
WINDOW_S, WINDOW_STEPS = 15.0, 14
SAMPLES_MIN, SAMPLES_MAX = 5, 100  # of loader processes


class SpeedWindows:
    """The windows of one node, round after round."""

    def __init__(self, pids: Callable[[], Mapping[int, int]]) -> None:
        self._pids = pids
        self._loaders: dict[int, dict[int, deque[bool]]] = defaultdict(dict)  # by local rank and pid: whether it worked
        self._number = 0
        self._began_at = 0.0
        self._steps = 0  # before this window

    def begin_round(self, now: float) -> None:
        self._began_at = now
        self._steps = 0
        self._loaders.clear()

    def poll(self, pages: Mapping[int, WorkerPage], first_rank: int, now: float) -> tuple[RankSpeed, ...]:
        """Return the measurements of a window that ends now. Empty: it goes on, or no worker measures its time."""
        steps = min((max(it.words[Word.INTERVALS], it.words[Word.ADVANCED]) for it in pages.values()), default=0)
        if any(page.words[Word.SAMPLED] for page in pages.values()):
            self._sample_loaders()
        if now < self._began_at + WINDOW_S or steps < self._steps + WINDOW_STEPS:
            return ()
        self._number += 1
        self._began_at = now
        self._steps = steps
        speeds = {rank: page.end_window(first_rank + rank, self._number) for rank, page in pages.items()}
        found = tuple(replace(speed, loading=self._loading(rank)) for rank, speed in speeds.items() if speed)
        self._loaders.clear()
        return found

    def _sample_loaders(self) -> None:
        for rank, pid in self._pids().items():
            for child in proc_tree.children(pid):
                with suppress(OSError):  # it has ended
                    if proc_tree.name(child) == LOADER_NAME:
                        self._loaders[rank].setdefault(child, deque(maxlen=SAMPLES_MAX)).append(_works(child))

    def _loading(self, rank: int) -> float:
        """A loader that has never worked is left out, because it may be that of the validation."""
        samples = [works for loader in self._loaders[rank].values() if any(loader) for works in loader]
        return sum(samples) / len(samples) if len(samples) >= SAMPLES_MIN else 0.0


def _works(loader: int) -> bool:
    """A loader process that has filled its queue polls for the next indexes. Some kernels hide that call."""
    if process_state(loader) != "S":
        return True
    call = read_kernel_file(f"/proc/{loader}/wchan")
    return call not in ("", "0") and "poll" not in call
