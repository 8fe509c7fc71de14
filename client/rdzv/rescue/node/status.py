"""What people see of the rescue of one round: its resume, its snapshots, and the cost of a failure."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from rdzv.node.agent import facts
from rdzv.node.agent.model import Assignment
from rdzv.node.launcher.watch.pages import WorkerPage
from rdzv.page.layout import Word
from rdzv.rescue.node.risk import LATE_STEPS, NOT_FOLLOWED, Counters, TrainingRisk
from rdzv.rescue.worker import messages
from rendezvousd.common.alert_kinds import AT_RISK
from rendezvousd.common.model import Progress, Resumed, Snapshots
from rendezvousd.common.risk import Loss, Risk
from rendezvousd.common.text import cut, one_line

WHY_BYTES = 512
COST_MAX_S = 2**32 - 1  # of the protocol


class RoundStatus:
    """All ranks have the same saved steps, so only the first node reports the risk."""

    def __init__(self, seat: Assignment, page: WorkerPage | None) -> None:
        """`page` is that of the node's first worker."""
        self.seat = seat
        self.resumed = Resumed()
        self._page = page
        self._snapshots: Snapshots | None = None
        self._training: TrainingRisk | None = None
        self._idle_updates = 0  # when the last training ended
        self._is_at_risk = False

    def note(self, local_rank: int, message: messages.Message) -> None:
        """Note a message of a worker."""
        if isinstance(message, messages.Resumes):
            self.resumed = replace(self.resumed, step=max(0, message.step))
        elif isinstance(message, messages.Differs):
            self.resumed = replace(self.resumed, check=message.line, differs=True)
        elif isinstance(message, messages.Checked):
            self._note_check(message)
        elif isinstance(message, messages.Snapshots):
            self._snapshots = Snapshots(in_memory=message.in_memory, in_folder=message.in_folder)
        elif isinstance(message, messages.SnapshotsEnd):
            self._snapshots = None
        if local_rank == 0 and self.seat.group_rank == 0:
            self._note_training(message)

    @property
    def updates(self) -> int:
        """The steps of all optimizers of the node's first worker."""
        return self._counters().updates

    def added_to(self, progress: Progress) -> Progress:
        """Return the workers' progress, with what is saved of it."""
        return replace(progress, snapshots=self._snapshots, risk=self._risk())

    def cost_of_losing_s(self, step: int) -> int:
        """Return the time of the steps from the script's last known checkpoint to this one. It is never 0."""
        if self._page is None:
            return 1
        steps = step - self._page.words[Word.CHECKPOINT_STEP]
        return round(min(max(1, steps * (self._page.step_s or 0.0)), COST_MAX_S))

    def poll(self) -> list[facts.Fact]:
        """Return the facts that begin or end the alert."""
        text = "" if self._training is None else self._training.alert(self._counters())
        if bool(text) == self._is_at_risk:
            return []
        self._is_at_risk = bool(text)
        measured = facts.Measured(self.seat.round_uid, facts.AtRisk(self._is_at_risk))
        return [facts.Alerted(AT_RISK, text), measured] if text else [measured]

    def _note_check(self, checked: messages.Checked) -> None:
        if self.resumed.differs:
            return
        if checked.extent < 0:
            self.resumed = replace(self.resumed, check="a repeated step differs", differs=True)
        elif checked.extent >= self.resumed.compared:
            self.resumed = replace(self.resumed, check=checked.line, compared=checked.extent)

    def _note_training(self, message: messages.Message) -> None:
        now = self._counters()
        if isinstance(message, messages.Armed):
            self._training = TrainingRisk(now, workers=self.seat.world_size, nodes=self.seat.group_size)
        elif isinstance(message, messages.Disarmed) and not message.has_given_up:
            self._training = None
            self._idle_updates = now.updates
        elif self._training is not None:
            self._training.note(message, now)

    def _risk(self) -> Risk | None:
        now = self._counters()
        if self._training is not None:
            risk = self._training.risk(now)
            return replace(risk, why=one_line(cut(risk.why, WHY_BYTES)))
        updates = now.updates - self._idle_updates
        if self.seat.group_rank or updates <= LATE_STEPS:
            return None
        loss = Loss(steps=updates + 1, to_checkpoint=True)
        return Risk(worker=loss, host=loss, why=NOT_FOLLOWED)

    def _counters(self) -> Counters:
        now = asyncio.get_running_loop().time()
        if self._page is None:
            return Counters(at=now)
        words = self._page.words
        reported = max(words[Word.INTERVALS], words[Word.ADVANCED]) if words[Word.TALLY_AT] else None
        return Counters(at=now, updates=words[Word.UPDATES], reported=reported)
