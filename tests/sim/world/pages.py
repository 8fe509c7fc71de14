"""The real code with which workers and their launcher agree on a stop, on pages without files."""

from __future__ import annotations

from collections.abc import Collection
from types import SimpleNamespace
from typing import Any

from rdzv.api import stopping
from rdzv.node.launcher.watch import pages, watcher
from rdzv.page.layout import BYTES, Word
from rendezvousd.common.model import Progress
from tests.sim.world.nodes import current_node

WORDS = BYTES // 8


class SimRecorder:
    """Simulates a worker without a Flight Recorder, and its dump."""

    def ask(self) -> SimRecorder:
        return self

    def ask_ahead(self) -> None:
        pass

    def wait(self, _seconds: float) -> None:
        pass


class SimPage(pages.WorkerPage):
    """Simulates the file of a page."""

    path = ""

    def __init__(self) -> None:
        self.words = [0] * WORDS  # type: ignore[assignment]
        self._counted = [0] * WORDS  # type: ignore[assignment]
        self.recorder = SimRecorder()  # type: ignore[assignment]


class SimPages(pages.Pages):
    """Simulates the files and the progress of pages.Pages."""

    def __init__(self, **options: bool) -> None:
        super().__init__(**options)
        self._node = current_node()
        self._node.pages = self
        self.went_on = False  # its workers did, without the daemon's answer

    def open(self, round_uid: str, slots: int, keep: Collection[int] = ()) -> list[str]:
        for local_rank in keep:
            self._pages[local_rank].clear()
        self._pages = [self._pages[local_rank] if local_rank in keep else SimPage() for local_rank in range(slots)]
        self._ended.clear()
        self.round_uid = round_uid
        self.went_on = False
        return [""] * slots

    def drop(self, keep: Collection[int] = ()) -> None:
        """Keep all pages. No file has to be removed."""

    def open_gate(self) -> None:
        super().open_gate()
        self.went_on = True

    def step(self) -> int | None:
        return None

    def progress(self) -> Progress | None:
        """Return one step for each second in which the workers train."""
        node = self._node
        stepped_at = node.training.stepped_at(self.round_uid)
        if (
            not node.workers
            or node.options.service
            or stepped_at is None
            or not node.checker.job.plan.wide.reports_steps
        ):
            return None
        return Progress(workers=1, step=int(stepped_at), idle_s=node.world.now - int(stepped_at), step_s=1.0)


class _Waits(Exception):
    """A worker waits for its launcher's answer."""


class Caller:
    """The calls of should_stop() in one worker."""

    def __init__(self, words: Any) -> None:
        self._state = stopping._State()
        self._state.words = self._words = words
        self._waits = False

    @property
    def call(self) -> int:
        """The number of the newest call; 0: there was none."""
        return int(self._words[Word.CALL])

    def enter_round(self) -> None:
        """Follow the worker to its next round."""
        stopping._state, self._waits = self._state, False
        stopping.enter_round()

    def ask(self) -> bool | None:
        """Return what should_stop() returns. None: it waits for an answer, and the next call of `ask` continues it."""
        stopping._state = self._state
        try:
            stops = stopping._answer(self._words, self.call) if self._waits else stopping.should_stop()
        except _Waits:
            self._waits = True
            return None
        self._waits = False
        return stops


def _sleep(_: float) -> None:
    raise _Waits


def patches() -> list[tuple[Any, str, Any]]:
    """Return the replacements for functions that use the machine: (where, name, what)."""
    return [
        (stopping, "time", SimpleNamespace(sleep=_sleep)),
        (stopping, "_state", stopping._State()),
        (watcher, "process_state", lambda pid: "T" if pid else "S"),
    ]
