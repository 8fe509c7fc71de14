"""Pass the daemon's request for a checkpoint on to this node's trainers, and report how far they are.

rendezvousd.core.scaling.save_requests has the rule, and rdzv.integrations.requested the workers' end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from msgspec.structs import replace

from rdzv.node.agent.state import Agent
from rdzv.node.agent.work.save_watch import News
from rdzv.node.launcher.watch.pages import Pages
from rdzv.page.layout import WITHDRAWN, Word
from rendezvousd.common.checkpoints import RequestedSave, SaveProgress
from rendezvousd.common.text import one_line

NO_TRAINER = "the script is in no training of Transformers or Lightning that rdzvrun follows"
HAS_OWN_STOP = "the script calls rdzv.should_stop(), so it saves only when it stops"


class SaveRequests:
    """This node's part in the requests of one round after the other."""

    def __init__(
        self, pages: Pages, agent: Callable[[], Agent], inform: Callable[[str], None], wake: Callable[[], None]
    ) -> None:
        """`wake`: called when `progress` has changed outside of `follow`."""
        self._pages, self._agent, self._inform, self._wake = pages, agent, inform, wake
        self.progress = SaveProgress()
        self._save_ms = 0  # of the last save, in any round
        self._obstacle = ""
        self._saved: set[int] = set()  # local ranks
        self._promising: asyncio.Task[None] | None = None
        self._printed = 0

    def end_round(self) -> None:
        if self._promising is not None:
            self._promising.cancel()
        self.progress, self._obstacle, self._promising = SaveProgress(), "", None

    @property
    def obstacle(self) -> str:
        """Why the workers cannot save on request now, for people. Empty: they can."""
        pages = self._pages.of_workers.values()
        if pages and all(page.words[Word.CAN_SAVE] for page in pages):
            return ""
        return self._obstacle or (HAS_OWN_STOP if self._pages.any_has(Word.CALL) else NO_TRAINER)

    def signalled(self) -> None:
        """Ask the daemon for a save of the whole job, unless one is under way."""
        if (order := self._order()) is None or order.is_over:
            self.progress = replace(self.progress, signals=self.progress.signals + 1)
            self._wake()

    def note(self, local_rank: int, news: News) -> None:
        """Take a worker's news of the kind `requested`."""
        if not news.call:
            self._obstacle = one_line(news.error)
        elif news.call == str(self.progress.id):
            self._saved.add(local_rank)
            self.progress = replace(
                self.progress,
                path=self.progress.path or news.path,
                refusal=self.progress.refusal or one_line(news.error),
                is_done=len(self._saved) == len(self._pages.of_workers),
            )

    def follow(self) -> None:
        """Do this node's next step in the daemon's last request."""
        times = [page.words[Word.SAVE_MS] for page in self._pages.of_workers.values()]
        self._save_ms = max(times, default=0) or self._save_ms
        agent, order = self._agent(), self._order()
        if order is not None and order.is_over:
            self._print(order)
        is_pending = order is not None and not order.is_over and agent.is_current
        if is_pending and self._promising is not None and not self._promising.done():
            return
        if order is None or not is_pending or order.id != self.progress.id:
            self._write(Word.SAVE_AT, WITHDRAWN)
            if order is not None and is_pending and agent.away is None:
                self._begin(order)
        elif self.progress.refusal or self.progress.is_done:
            return
        elif self.obstacle and not self._saved and not self._are_settled():  # the training has ended before the step
            self.progress = replace(self.progress, refusal=self.obstacle)
        elif order.call or agent.away is not None:  # the workers must not stand still without a daemon
            self._write(Word.SAVE_AT, order.call or WITHDRAWN)

    def _order(self) -> RequestedSave | None:
        desired = self._agent().desired_state
        return None if desired is None else desired.work.requested_save

    def _begin(self, order: RequestedSave) -> None:
        if self.obstacle:
            self.progress = SaveProgress(id=order.id, refusal=self.obstacle)
        elif self._are_settled():
            self.progress, self._saved = SaveProgress(), set()
            self._write(Word.SAVE_GATE_CALL, 0)  # first, because a worker reads the others only behind its gate
            self._write(Word.SAVE_AT, 0)
            self._write(Word.KEEPS_SAVE, order.keeps)
            self._write(Word.REQUEST, order.id)
            self._promising = asyncio.create_task(self._promise(order.id))

    async def _promise(self, number: int) -> None:
        call = await self._pages.close_gate(Word.SAVE_CALL, Word.SAVE_WAITS_AT, Word.SAVE_GATE_CALL)
        self.progress = SaveProgress(id=number, call=call, save_ms=self._save_ms)
        self._wake()

    def _are_settled(self) -> bool:
        """Return whether all workers are done with the last request. Other ranks may have taken it."""
        return all(page.words[Word.SETTLED] == page.words[Word.REQUEST] for page in self._pages.of_workers.values())

    def _write(self, word: Word, value: int) -> None:
        for page in self._pages.of_workers.values():
            page.words[word] = value

    def _print(self, order: RequestedSave) -> None:
        if order.id == self.progress.id and order.id != self._printed:
            self._printed = order.id
            saved = f"the trainer has saved {one_line(order.path)}"
            self._inform(f"the trainer has not saved: {one_line(order.refusal)}" if order.refusal else saved)
