"""Look at the workers that pause. `rdzv.node.agent.pauses` decides when, and evaluates the results."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent.pauses import Look, PauseWatch
from rdzv.node.launcher.watch.pages import WorkerPage
from rdzv.node.launcher.watch.recorder import QUICK_S
from rdzv.node.launcher.watch.traffic import Traffic
from rdzv.page.layout import STACK, Word


class PauseProbe:
    """Looks at one worker in one pause."""

    def __init__(self, page: WorkerPage, pid: int, paused_s: float) -> None:
        self._page = page
        self._traffic = Traffic(pid, page.words[Word.THREAD], page.path + STACK, paused_s, own_tcp=page.is_counted)
        self._number = page.words[Word.SAMPLED_PAUSE] + 1
        page.words[Word.PAUSE] = self._number

    def close(self) -> None:
        self._page.words[Word.PAUSE] = 0

    def look(self) -> Look:
        """Return what the worker has done so far. It blocks, and does not disturb the worker."""
        calls = self._page.recorder.ask().wait(QUICK_S) or ()
        counts = {call.group: call.number - call.pending for call in calls}
        look = Look(moved_bytes=self._traffic.moved_bytes(), collectives=counts)
        words = self._page.words
        if words[Word.SAMPLED_PAUSE] != self._number:
            return replace(look, group_timeout_s=words[Word.GROUP_TIMEOUT])
        return replace(
            look,
            collectives={**counts, "": words[Word.COLLECTIVES]},  # the Flight Recorder may be off
            new_places=words[Word.NEW_PLACES],
            moves=words[Word.MOVES],
            place=words[Word.PLACE] & 0xFFFF_FFFF,
            saves=bool(words[Word.SAVES]),
            group_timeout_s=words[Word.GROUP_TIMEOUT],
        )


class PauseProbes:
    """Runs the looks in threads, one at a time for each pause. All calls belong to the event loop of the launcher."""

    def __init__(self, pids: Callable[[], Mapping[int, int]]) -> None:
        self._pids = pids
        self._probes: dict[PauseWatch, PauseProbe] = {}
        self._looks: dict[PauseWatch, asyncio.Task[Look]] = {}

    def poll(self, watches: Mapping[int, PauseWatch], pages: Mapping[int, WorkerPage]) -> None:
        """Pass the finished looks on, and begin those that are due. Both arguments are by local rank."""
        for watch in self._probes.keys() - watches.values():
            self._probes.pop(watch).close()
        for watch in [watch for watch, task in self._looks.items() if task.done()]:
            watch.add(self._looks.pop(watch).result())
        for rank, page in pages.items():
            if rank in watches and page.words[Word.THREAD]:
                self._look_if_due(watches[rank], rank, page)

    def _look_if_due(self, watch: PauseWatch, rank: int, page: WorkerPage) -> None:
        if not watch.wants_look or watch in self._looks or not (pid := self._pids().get(rank)):
            return
        if watch not in self._probes:
            self._probes[watch] = PauseProbe(page, pid, page.idle_s)
        self._looks[watch] = asyncio.create_task(run_blocking(self._probes[watch].look, within_s=None))
