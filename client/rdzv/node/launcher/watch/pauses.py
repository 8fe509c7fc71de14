"""Look at a worker that pauses, with the help of its own sampler. See `rdzv.node.agent.diagnosis.pause_watch`."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.diagnosis.pause_watch import Look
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
            saves=bool(words[Word.SAVING] or words[Word.COMPILES]),
            group_timeout_s=words[Word.GROUP_TIMEOUT],
        )
