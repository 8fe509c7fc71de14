"""Run the plan of a stop: write snapshots as soon as a deadline or a lack of nodes calls for it.

rdzv.node.agent.rescue.stop_plan decides. Nothing here waits for the daemon or for another node.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from rdzv.node.agent import facts
from rdzv.node.agent.model import DEPARTURES, KILL_S
from rdzv.node.agent.rescue import stop_plan
from rdzv.page.layout import Word
from rdzv.rescue.worker.stores.slots.cover import WRITE_BYTES_A_S
from rendezvousd.common.model import WorkerGroupPhase

if TYPE_CHECKING:
    from rdzv.node.agent.state import Agent
    from rdzv.node.launcher.watch.pages import Pages
    from rdzv.rescue.node.moving import Moving
    from rdzv.rescue.node.slots import Slots
    from rdzv.rescue.storage.core.label import Label
    from rdzv.rescue.storage.places.slots import Slot

POLL_S = 0.05
WHOLE_POLL_S = 2.0
ABSENT_S = 10.0  # by then another daemon leads, or a launcher that was restarted has joined again
EARLY_WRITES = 2  # of one stop. The second one is for a snapshot that was agreed just after the notice


def is_wanted(agent: Agent) -> bool:
    """Return whether this node may soon be gone with snapshots that the job needs."""
    group = agent.worker_group
    if group is None or group.phase is WorkerGroupPhase.SUCCEEDED or not agent.trials.has_shards or agent.exited:
        return False
    return agent.drain is not None or (agent.desired_state is not None and agent.desired_state.work.lacks_nodes)


class PlannedStop:
    """One stop of one round. Its owner keeps `agent` up to date."""

    def __init__(
        self, agent: Agent, pages: Pages, slots: Slots, moving: Moving, on_fact: Callable[[facts.Fact], None]
    ) -> None:
        self.agent = agent
        self._pages = pages
        self._slots = slots
        self._moving = moving
        self._on_fact = on_fact
        self._began_at = time.monotonic()
        self._at_hand: list[Label] = []
        self._at_hand_since = self._began_at
        self._written: list[list[Label]] = []
        self._writing: asyncio.Future[None] | None = None
        self._checking: asyncio.Future[bool] | None = None
        self._checked_at = 0.0
        self._has_salvaged = False
        self._step = pages.step()
        self._step_began_at = self._seconds(Word.MARK_AT) or self._began_at
        self._holds: bool | None = None

    async def run(self) -> None:
        """Return when the stop is over, or is no longer wanted."""
        try:
            while is_wanted(self.agent):
                if not self._slots.has_workers:
                    self._deliver()
                elif self.agent.is_current or self.agent.drain is not None:
                    self._plan()
                await asyncio.sleep(POLL_S)
        finally:
            if self._checking is not None:
                self._checking.cancel()

    def _deliver(self) -> None:
        """Begin the writes that would otherwise wait for this launcher's exit. Each happens once."""
        agent = self.agent
        is_warned = agent.drain is not None or agent.break_kind in DEPARTURES
        is_lasting = time.monotonic() >= self._began_at + ABSENT_S
        if is_warned or is_lasting:
            self._slots.store()
            self._moving.departure.store()
        if is_lasting and self._moving.departure.may_lack_host and not self._has_salvaged:
            self._has_salvaged = True
            self._moving.salvage()
        if agent.drain is not None and self._is_cut_off():
            self._moving.departure.deliver()

    def _plan(self) -> None:
        held = self._slots.surest()
        self._follow([shard for _, shard in held])
        plan = stop_plan.decide(self._situation())
        is_warned = self.agent.drain is not None
        if (plan.must_write and is_warned) or (plan.may_write and len(self._written) < EARLY_WRITES):
            self._write(held)
        if not is_warned:
            return
        for page in self._pages.of_workers.values():
            page.words[Word.NO_FURTHER_STEP] = not plan.allows_further_step
        if plan.holds != self._holds:
            self._holds = plan.holds
            self._on_fact(facts.StopPlanned(self._pages.round_uid, plan.holds))

    def _follow(self, at_hand: list[Label]) -> None:
        if at_hand != self._at_hand:
            self._at_hand = at_hand
            self._at_hand_since = time.monotonic()
        if self._pages.step() != self._step:
            self._step = self._pages.step()
            self._step_began_at = time.monotonic()

    def _situation(self) -> stop_plan.StopSituation:
        """A node without its own notice plans as if its SIGTERM came now."""
        now = time.monotonic()
        drain = self.agent.drain
        group = self.agent.worker_group
        pages = self._pages.of_workers.values()
        assumed_s = sum(shard.end for shard in self._at_hand) / WRITE_BYTES_A_S
        return stop_plan.StopSituation(
            notice_s=KILL_S if drain is None else min(drain.notice_s, drain.grace_s),
            waited_s=0.0 if drain is None else now - (self.agent.drain_until - drain.grace_s),
            step_s=max((max(page.step_s or 0.0, page.last_step_s) for page in pages), default=0.0),
            copy_s=self._seconds(Word.COPY_TIME),
            write_s=self._seconds(Word.WRITE_TIME) or assumed_s,
            stepped_s=now - self._step_began_at,
            settled_s=now - self._at_hand_since,
            is_bare=drain is not None and bool(drain.signal),
            has_snapshot=bool(self._at_hand),
            is_safe=drain is not None and self._is_safe(),
            is_further_step=self._pages.any_has(Word.IN_FURTHER_STEP),
            has_stopped=self._pages.has_stopped() or group is None or group.stop_at is not None,
            has_handlers=self._pages.any_has(Word.HAS_HANDLER),
            is_cut_off=self._is_cut_off() and group is not None and not group.stop_call,
        )

    def _seconds(self, word: Word) -> float:
        return max((page.words[word] for page in self._pages.of_workers.values()), default=0) / 1e9

    def _is_cut_off(self) -> bool:
        return self.agent.away is not None and time.monotonic() >= self.agent.away.since + ABSENT_S

    def _write(self, held: Sequence[tuple[Slot, Label]]) -> None:
        if self._at_hand in self._written or (self._writing is not None and not self._writing.done()):
            return
        self._written.append(self._at_hand)
        self._writing = (self._moving.departure if self._moving.bucket.place else self._slots).write_early(held)

    def _is_safe(self) -> bool:
        """Return whether a snapshot of this stop is known to be whole in storage, and look again now and then."""
        checking = self._checking
        if checking is not None and (not checking.done() or checking.result()):
            return checking.done()
        if self._writing is not None and self._writing.done() and time.monotonic() >= self._checked_at + WHOLE_POLL_S:
            place = self._moving.departure if self._moving.bucket.place else self._slots
            shard, *_ = self._written[-1]
            self._checked_at = time.monotonic()
            self._checking = asyncio.ensure_future(place.is_stored(shard))
        return False
