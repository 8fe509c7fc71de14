"""Follow the plan where all ranks make the same calls anyway: in a trainer, at a rescue point, and in an agreed stop.

    end of step N → copy, beside step N + 1 → wait for it → vote → update N + 1

rdzv.rescue.worker.drivers.loop.agreement does the same for the steps of a loop, in which no rank may wait for another.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from rdzv.compat.swallowed import log_swallowed
from rdzv.rescue.storage.core.label import BLIND, Label, Name, Seal
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.storage.places.place import PROBE_S, within
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker import job, launcher_link, messages
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.identity import record
from rdzv.rescue.worker.stores.slots import pace, writes
from rdzv.rescue.worker.stores.slots.copier import Mark
from rdzv.rescue.worker.stores.slots.faults import FaultHistory
from rdzv.rescue.worker.stores.slots.later import Later, vacate
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.plan import Decision, Destination, Reason, Snapshot, Ticket, Vote, first_plan
from rdzv.rescue.worker.stores.slots.sends import UNPAIRED, Sends
from rdzv.rescue.worker.stores.slots.shelf import Shelf
from rdzv.rescue.worker.stores.slots.step_times import StepTimes
from rdzv.rescue.worker.stores.slots.voter import Voter
from rdzv.rescue.worker.stores.slots.writes import Writes
from rdzv.state import exchange, meanwhile
from rdzv.state.errors import NoRoom, Refused, reason
from rdzv.state.exchange import Exchange

T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class Start:
    """What a round has found."""

    seen: int = 0  # the last generation
    is_blind: bool = False  # see `choice.best_first`
    is_away: bool = False  # its folder does not answer on this rank
    step: int | None = None  # of the snapshot that it resumes from
    safe: int | None = None  # the slot in which this rank has that
    filed_step: int = 0
    name: Name | None = None  # of that snapshot. At another size, other ranks still fetch it from this one's slot
    shard: Label | None = None  # that this rank has loaded
    at_partners: Name | None = None  # see `choice.at_partners`
    later: Later = field(default_factory=Later)
    is_repeat: bool = False  # see `Plan.is_repeat`
    faults: FaultHistory = field(default_factory=FaultHistory)

    def kept_slots(self, slots: Sequence[Slot]) -> list[int | None]:
        """Return where this rank has the snapshots that a first plan numbers 0 and 1."""
        held = {label.name: at for at, label in enumerate(map(Slot.label, slots)) if label is not None}
        names = dict.fromkeys(filter(None, (self.name, self.at_partners)))
        return [held.get(name) for name in names] or [self.safe]


class SlotFiller:
    """Gives a `Voter` a thread for its copies, and a collective for its votes.

    All ranks make the same calls, from one thread. Any thread may call `wait`. A method that votes raises Refused on
    all ranks if the training can no longer be copied.
    """

    def __init__(
        self, files: Files, slots: Sequence[Slot], parts: ShardTensors, ranks: Exchange, start: Start, tickets: int = 1
    ) -> None:
        """`tickets`: see `Plan.tickets_max`."""
        self._files = files
        self._ranks = ranks
        self._start = start
        self._thread = ThreadPoolExecutor(1, "rdzv-shard-copy")
        self._copy: Future[None] | None = None
        self._mark: Future[Mark] | None = None
        self._has_copied_alone = False

        rank = exchange.rank()
        if not start.is_repeat:
            slots = vacate(slots, start.later, ranks, is_local=files.is_local, is_away=start.is_away)
        has_partner = job.present().has_partner and not start.later.has_begun  # it may have the only copy of a shard
        own = [-len(slots), has_partner, not has_partner, bool(job.present().interval_s), start.safe is None]
        fewest, any_has_partner, any_lacks_partner, has_given_interval, any_lacks_slot = ranks.greatest(own)
        count = min(-fewest, pace.SLOTS_MAX)
        at_partners = None
        if start.at_partners is not None and any_has_partner:
            at_partners = Snapshot(boundary=0, step=start.at_partners.step, slot=int(start.at_partners != start.name))
        plan = first_plan(
            slot_count=count if count >= pace.SLOTS else 0,
            tickets_max=tickets,
            resumed_step=start.step,
            at_partners=at_partners,
            has_given_interval=bool(has_given_interval),
            is_repeat=start.is_repeat,
        )
        is_recorded = rank == 0 and plan.slot_count and not start.is_away
        generation = files.begin_generation(start.seen) if is_recorded else start.seen + 1
        token = secrets.token_hex(4) + (BLIND if start.is_blind else "")
        name = ranks.of_rank_0(Name(generation=generation, number=0, step=0, token=token))
        blank = Label(name=name, training=files.training, ranks=(rank,), world_size=exchange.size(), is_portable=False)
        target = writes.Target() if start.is_away and not job.present().bucket else writes.target_of(files.training)
        storage = Writes(files, rank, parts, target, filed_step=start.filed_step, resumed_step=start.step or 0)
        if start.shard is not None and not any_lacks_slot:
            storage.note_resume_from_memory(start.shard)
        self._sends = Sends(rank, parts, StepTimes(), is_local=files.is_local, kept=start.at_partners)
        shelf = Shelf(slots, parts, first=start.kept_slots(slots))
        self.voter = Voter(plan, blank, shelf, parts, storage, self._sends if any_has_partner else None, start.shard)
        self.voter.faults = start.faults
        if any_has_partner and any_lacks_partner:
            self._sends.outlives_host = False
            launcher_link.say_once(UNPAIRED)

    @property
    def is_due(self) -> bool:
        """Whether the next `end_step` may begin a copy. No vote before that makes it true."""
        return self.voter.plan.may_copy(self.voter.times.reached + 1)

    @property
    def is_paced(self) -> bool:
        """Whether the next boundary is left out because the small state takes too long to read."""
        plan = self.voter.plan
        return plan.capture_interval > 1 and not plan.has_gaps and not self.is_due

    @property
    def has_short_steps(self) -> bool:
        return self.voter.plan.has_short_steps

    @property
    def can_copy_at_once(self) -> bool:
        return self.voter.plan.can_copy_at_once

    @property
    def whole_step(self) -> int | None:
        """The newest step that all ranks have copied."""
        whole = self.voter.plan.whole
        return None if whole is None else whole.step

    def allow(self, interval_s: float | None, *, capture_interval: int) -> None:
        """Set this rank's votes on the time and on the steps between two copies."""
        self.voter.capture_interval = capture_interval
        self.voter.interval_s = interval_s

    def note_fallback(self, has_fallback: bool) -> None:
        """Record whether a survivor could write the state if no slot fits."""
        self.voter.has_fallback = has_fallback

    def note_reading(self, seconds: float) -> None:
        """Record for how long a resume would read data again."""
        self.voter.reading_s = seconds

    def require_slots(self) -> None:
        """Raises NoRoom on all ranks if a launcher has given its workers none."""
        if not self.voter.plan.slot_count:
            raise NoRoom("a launcher has no memory for copies of its state")

    def mark(self) -> None:
        """Take the tensors as they are now for those of a finished step. A copy is void if they have changed since."""
        self._mark = result_of(self.voter.shelf.copier.mark)

    def end_step(self, step: int, read: Callable[[], dict[str, Any]]) -> None:
        """Begin a copy of the last `mark`, if the plan has a slot for it. `read` returns the small state.

        The tensors must not change until `wait` has returned. A second call before the next vote does nothing.
        """
        ticket = self.voter.plan.tickets[0]
        if self.voter.times.reached >= ticket.boundary:
            return
        self.voter.times.note_boundary(step)
        if not self.voter.is_vote_due:
            return
        if ticket.slot is None:
            self.voter.decline(ticket, step, ticket.reason)
            return
        mark = self._mark
        assert mark is not None
        small = result_of(read)
        fill = partial(self.voter.fill, ticket, step, lambda: (mark.result(), small.result()))
        try:
            self._copy = self._thread.submit(meter.present.beside()(fill))
        except RuntimeError:  # no thread can be started. The pool would still make this call later
            log_swallowed()
            self._thread.shutdown(cancel_futures=True)
            fill()
        if not self.voter.may_overlap:
            self._wait_for_copy()

    def skip_step(self, step: int) -> None:
        """Call this in the place of `end_step` if the state of the step has not been read."""
        self.voter.times.note_boundary(step)
        if self.voter.is_vote_due:
            self.voter.decline(self.voter.plan.tickets[0], step, Reason.UNREAD)

    def copy_provisionally(self, ticket: Ticket, step: int, small: dict[str, Any], seal: Seal) -> None:
        """Copy the last `mark` in this thread, for an owner that votes by itself."""
        mark = self._mark
        assert mark is not None
        self.voter.fill(ticket, step, lambda: (mark.result(), small), seal)

    def decline(self, ticket: Ticket, step: int, why: Reason) -> None:
        """Call this in the place of `copy_provisionally` if the step cannot be copied."""
        self.voter.decline(ticket, step, why)

    def lags_behind(self, step: int) -> bool:
        """Return whether this rank has copied neither this step nor the one before."""
        copied = [label.name.step for label in self.voter.shelf.labels.copy().values()]
        return max([self._start.step or 0, *copied]) < step - 1

    def copy_alone(self, step: int, read: Callable[[], dict[str, Any]], variant: str) -> None:
        """Copy the last `mark` in this thread and without a ticket, because no vote follows. See `Voter.fill`."""
        mark = self._mark
        assert mark is not None
        plan = self.voter.plan
        slot = min(set(range(plan.slot_count)) - {snapshot.slot for snapshot in plan.kept()}, default=None)
        boundary = self.voter.times.reached + (step != self.voter.times.finished)
        self.voter.fill(Ticket(boundary, slot), step, lambda: (mark.result(), read()), variant=variant)
        self._has_copied_alone = True

    def wait(self, seconds: float | None = None) -> None:
        """Return when this rank's copy has ended, or after this long."""
        if self._copy is not None and not self._copy.done():
            wait([self._copy], seconds)

    def before_update(self, greatest: Callable[[Sequence[int]], list[int]] | None = None) -> None:
        """Wait for the copy, and vote. `greatest` stands for that of the exchange, and may send more with the vote."""
        self._vote(greatest)

    def keep_now(self, step: int, read: Callable[[], dict[str, Any]]) -> bool:
        """Copy this step whatever the pace is. Return whether all ranks have it in their slots."""
        if self._vote(must_copy=True).plan.tickets[0].slot is None:
            self._wait_for(*self.voter.outlets.values())
            self._vote(must_copy=True)
        self.end_step(step, read)
        return self._vote().has_saved

    def can_be_filed(self) -> bool:
        """Return whether the folder answers, to which launchers write the newest snapshot if they leave."""
        whole = self.voter.plan.whole
        why = ""
        try:
            if whole is not None and whole.boundary and exchange.rank() == 0:
                within(PROBE_S, partial(record.restore, Folder(Path(self._files.training))))
        except (OSError, Refused) as error:
            why = reason(error)
        why = self._ranks.first(why)
        if why:
            launcher_link.log_on_rank_0(f"a node that leaves cannot write its shards to {self._files.path}: {why}")
        return not why

    def file_now(self) -> bool:
        """Write the newest snapshot whatever the interval is. Return whether the folder has it."""
        self._finish_write()
        whole = self.voter.plan.whole
        if whole is None or not whole.boundary:
            return self._file_resumed()
        self._vote(must_store=True)
        self._finish_write()
        return self._is_filed()

    def let_go(self) -> None:
        """Keep no tensor alive, because no copy follows. The last one must have ended."""
        self._mark = None
        self.voter.shelf.copier.release()

    def close(self) -> None:
        """The slots keep their snapshot, unless the folder has it too."""
        self._thread.shutdown()
        self._sends.close()
        self._mark = None
        launcher_link.send(messages.SnapshotsEnd())
        has_newer = self._has_copied_alone or any(self.voter.has_answered(ticket) for ticket in self.voter.plan.tickets)
        shelf = self.voter.shelf
        shelf.copier.release(shelf.slots if self._is_filed() and not has_newer else ())

    def _vote(
        self,
        greatest: Callable[[Sequence[int]], list[int]] | None = None,
        *,
        must_copy: bool = False,
        must_store: bool = False,
    ) -> Decision:
        self._wait_for_copy()
        vote = self.voter.vote()._replace(must_copy=must_copy, must_store=must_store)
        if greatest is None:
            self._ranks.collectives.confirm()  # after an abort of another group, the peers may never come
            greatest = self._ranks.greatest
        return self.voter.follow(Vote(*greatest(vote)), self._ranks)

    def _wait_for_copy(self) -> None:
        """The first copy into a slot may take long, so the ranks wait for it in short votes."""
        if self.voter.is_vote_due and self.voter.may_allocate:
            self._ranks.collectives.confirm()
            with meanwhile.voting(self._ranks.any):
                while self._copy is not None and not self._copy.done():
                    meanwhile.beat()
                    self.wait(meanwhile.BEAT_S)
        self.wait()

    def _is_filed(self) -> bool:
        plan = self.voter.plan
        return plan.whole is not None and plan.delivered.get(Destination.STORAGE) == plan.whole

    def _wait_for(self, *outlets: Writes | Sends) -> None:
        with meanwhile.voting(self._ranks.any):
            for outlet in outlets:
                outlet.wait()

    def _finish_write(self) -> None:
        """Return when no write is in progress on any rank. The vote on a last copy may begin one."""
        storage = self.voter.outlets[Destination.STORAGE]
        self._wait_for(storage)
        while Destination.STORAGE in self._vote().plan.sending:
            self._wait_for(storage)
        self._wait_for(storage)

    def _file_resumed(self) -> bool:
        """Write the snapshot that this round has resumed from. The folder has the shards that no slot has."""
        slot = None if self._start.safe is None else self.voter.shelf.slots[0]
        label = None if slot is None else slot.label()
        is_writer = self._ranks.judged(None if label is None else label.ranks, _first_holders)
        if label is not None and self._files.is_local and not job.present().bucket:
            is_writer = self._files.is_written_by(exchange.rank(), label)
        why = ""
        with meanwhile.voting(self._ranks.any):
            if slot is not None and label is not None and is_writer:
                try:
                    writes.store(self._files, slot, label)
                except (OSError, Refused) as error:
                    why = reason(error)
        why = self._ranks.first(why)
        if why:
            launcher_link.log_on_rank_0(f"cannot write the shards to {writes.place_of(self._files)}: {why}")
        return self._ranks.any(label is not None) and not why


def result_of(call: Callable[[], T]) -> Future[T]:
    """Keep an exception for the exchange that reports it to all ranks."""
    result = Future[T]()
    try:
        result.set_result(call())
    except Exception as error:  # noqa: BLE001  hooks of the script run too
        result.set_exception(error)
    return result


def _first_holders(shards: list[tuple[int, ...] | None]) -> list[bool]:
    first: dict[object, int] = {}
    return [first.setdefault(shard, rank) == rank for rank, shard in enumerate(shards)]
