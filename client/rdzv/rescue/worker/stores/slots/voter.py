"""One rank's part in the plan: it fills the slots of tickets, votes, and carries the decisions out."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

from rdzv.api import reporting, stopping
from rdzv.compat.swallowed import log_swallowed
from rdzv.rescue.storage.core.label import Label, Name, Seal
from rdzv.rescue.storage.core.manifest import Manifest
from rdzv.rescue.storage.core.retention import Medium
from rdzv.rescue.storage.mover_calls import NO_ROOM, key_of
from rdzv.rescue.worker import job, launcher_link
from rdzv.rescue.worker.files import attachments
from rdzv.rescue.worker.saved_step import completed
from rdzv.rescue.worker.stores.slots import image, pace
from rdzv.rescue.worker.stores.slots.announcements import Announcer
from rdzv.rescue.worker.stores.slots.copier import Mark
from rdzv.rescue.worker.stores.slots.faults import FaultHistory
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.plan import (
    ON_DISK,
    Decision,
    Destination,
    Plan,
    Reason,
    Sender,
    Snapshot,
    Ticket,
    Vote,
    decide,
    with_request,
)
from rdzv.rescue.worker.stores.slots.reporter import Reporter
from rdzv.rescue.worker.stores.slots.sends import Sends
from rdzv.rescue.worker.stores.slots.shelf import Shelf
from rdzv.rescue.worker.stores.slots.step_times import StepTimes
from rdzv.rescue.worker.stores.slots.tail import Tail
from rdzv.rescue.worker.stores.slots.writes import Writes
from rdzv.state.errors import NoRoom, Refused, reason
from rdzv.state.exchange import Exchange


class _Outcome(NamedTuple):
    step: int
    failure: Reason


class Voter:
    """Follows the `Plan` on one rank. It has no thread: its owner calls `fill`, `vote` and `follow` one at a time.

    Any thread may read `plan`, and set `is_spoiled`, `capture_interval` and `interval_s`.
    """

    def __init__(
        self,
        plan: Plan,
        blank: Label,
        shelf: Shelf,
        parts: ShardTensors,
        writes: Writes,
        sends: Sends | None,
        resumed: Label | None,
    ) -> None:
        """`blank` has what all labels of this round have in common. `resumed`: see `Start.shard`."""
        self.plan = plan
        self.shelf = shelf
        self.outlets: dict[Destination, Writes | Sends] = {Destination.STORAGE: writes}
        if sends is not None:
            self.outlets[Destination.PARTNER] = sends
        self.times = StepTimes() if sends is None else sends.times
        self.has_other_store = False  # that is better than a single slot
        self.has_failed = False  # `follow` has ended the copies
        self.has_fallback = False  # that is better than none
        self._shard_bytes = 0  # of the last copy
        self._writes = writes
        self._sends = sends
        self._resumed = resumed
        self._labels: dict[int, Label] = {}  # by boundary: those of the plan's snapshots, also after their slots
        self._reporter = Reporter(writes, sends, parts)
        self.is_spoiled = False  # the weights of this rank are not finite
        self.reading_s = 0.0  # see `messages.Snapshots`
        self.faults = FaultHistory()  # before this round
        self.capture_interval = 1
        self.interval_s: float | None = 0.0  # that this rank allows; see `pace.Interval.given_s`
        self._write_interval_s = job.present().write_interval_s
        self.may_overlap = True  # a copy may run beside the next step, because no hook has changed its tensors
        self._blank = blank
        self._job = job.present()
        self._attachments = attachments.by_training[blank.training]
        self._parts = parts
        self._outcomes: dict[Ticket, _Outcome] = {}
        self._error = ""
        self._used_slots: set[int] = set()  # that all ranks have allocated in this round
        self._previous: int | None = None  # the boundary of the whole snapshot before the newest
        self._announcer = Announcer()

    @property
    def is_vote_due(self) -> bool:
        return self.plan.tickets[0].boundary <= self.times.reached

    @property
    def may_allocate(self) -> bool:
        """Whether the oldest ticket has a slot that a rank may have to allocate. It is the same on all ranks."""
        slot = self.plan.tickets[0].slot
        return slot is not None and slot not in self._used_slots

    def request(self, boundaries: range) -> None:
        """See `with_request`. Unlike the other calls, it may come while `fill` runs in another thread."""
        self.plan = with_request(self.plan, boundaries)
        self._prune_outcomes(self.plan)

    def _prune_outcomes(self, plan: Plan) -> None:
        for ticket in self._outcomes.copy().keys() - plan.tickets:
            self._outcomes.pop(ticket, None)

    def fill(
        self,
        ticket: Ticket,
        step: int,
        read: Callable[[], tuple[Mark, dict[str, Any]]],
        seal: Seal | None = None,
        *,
        variant: str = "",
    ) -> None:
        """Copy a step into the slot of its ticket, if that has one. The tensors must not change until this returns.

        `read` returns the tensors and the small state. Its exceptions go into the vote, so that all ranks stop alike.
        With a `seal`, the shard is provisional until `Shelf.confirm`. It belongs only to shards of the same `variant`.
        """
        name = replace(self._blank.name, number=ticket.boundary, step=step).with_variant(variant)
        try:
            failure = Reason.NONE if ticket.slot is None else self._fill(name, ticket.slot, read, seal)
        except Exception as error:  # noqa: BLE001  a script may have any kind of tensor, and its hooks run too
            log_swallowed()
            self._error = reason(error)
            failure = Reason.ERROR
        self._outcomes[ticket] = _Outcome(step, failure)

    def decline(self, ticket: Ticket, step: int, why: Reason) -> None:
        """Record that this rank had a ticket in time, but cannot fill its slot."""
        self._outcomes[ticket] = _Outcome(step, why)

    def release_resumed(self) -> None:
        """See `Store.release_resumed`."""
        if self._resumed is not None:
            self._writes.give_way(self._resumed)

    def has_answered(self, ticket: Ticket) -> bool:
        return ticket in self._outcomes

    def vote(self) -> Vote:
        """Return this rank's vote on the oldest ticket."""
        ticket = self.plan.tickets[0]
        outcome = self._outcomes.get(ticket, _Outcome(0, Reason.LATE_TICKET))
        step_s, copy_s = self.times.before(ticket.boundary)
        storage = self._writes
        storage.is_put_off = self.has_other_store and pace.puts_off_writes(self.interval_s, self.times.healthy_s)
        partner = self._sends
        whole = self.plan.whole
        if self.plan.slots_max and not self.plan.slot_count:  # no copy comes that would measure
            self._measure_slots()
        return Vote(
            reached=self.times.reached,
            is_early=self.times.reached < ticket.boundary,
            failure=outcome.failure,
            step=outcome.step,
            lacking_slots=pace.SLOTS_MAX - self.shelf.usable,
            has_given_way=self.shelf.has_given_way,
            capture_interval=self.capture_interval,
            step_us=int(1e6 * step_s),
            copy_us=int(1e6 * copy_s),
            storage=storage.state(),
            storage_us=int(1e6 * storage.took_s),
            partner=Sender.RESTING if partner is None else partner.state(),
            partner_us=0 if partner is None else int(1e6 * partner.took_s),
            needs_each_step=self.interval_s == 0 or self.shelf.memory.is_scarce,
            interval_us=math.ceil(1e6 * (self.interval_s or 0)),
            write_interval_us=math.ceil(1e6 * (self._write_interval_s or 0)),
            healthy_us=int(1e6 * (self.faults.since_s + self.times.healthy_s)),
            usual_us=int(1e6 * self.faults.usual_s),
            spent_us=int(1e6 * self.times.spent_s),
            mean_step_us=int(1e6 * self.times.mean_step_s),
            lacks_stored=not storage.has_step,
            lacks_whole=whole is not None and self.shelf.has_overwritten(whole.slot, whole.boundary),
            lacks_own_disk=not (storage.has_own_disk and self._needs_partner()),
            has_fallback=self.has_fallback or self.has_other_store,
            has_scarce_memory=self.shelf.memory.wants_write,
        )

    def follow(self, tally: Vote, ranks: Exchange) -> Decision:
        """Go on to the next plan. All ranks call this with the greatest values of their votes.

        It uses `ranks` only to share the text of a problem. Raises Refused on all ranks, or NoRoom if no slots fit.
        """
        before = self.plan
        decision = decide(before, [tally])
        self.plan = decision.plan
        self._announcer.announce(before, decision)
        self.has_failed = decision.reason is Reason.ERROR or not self.plan.slots_max
        if decision.reason is Reason.ERROR:
            raise Refused(f"its shards cannot be copied ({ranks.first(self._error)})")
        if before.slots_max and not self.plan.slots_max:
            lack = self.shelf.lack if self.shelf.has_given_way or self.shelf.fitting == 0 else ""
            self.shelf.free()
            raise NoRoom(ranks.first(lack))
        self._tidy(before, decision)
        self._prepare_slots(decision)
        if decision.has_saved:
            self.times.note_save()
        for outlet in self.outlets.values():
            outlet.interval = self.plan.healthy
        self._writes.is_relayed = self.plan.relays
        whole = self.plan.whole
        is_in_slots = whole is not None and (whole.boundary > 0 or self._writes.has_resumed_from_memory)
        self._writes.is_in_memory = is_in_slots and whole in self.plan.kept()
        for place in decision.ended:
            self._end_transfer(place, tally, ranks)
        for place, snapshot in decision.begun.items():
            self._begin_transfer(place, snapshot)
        if decision.reason is Reason.CHANGED and self.may_overlap:
            self.may_overlap = False
            launcher_link.log_on_rank_0(
                "the script has changed a tensor during its copy, so that snapshot is not used. From now on, "
                "each step waits for its copy"
            )
        if self.plan.slots_max and (decision.closed is not None or decision.ended or tally.has_given_way):
            label = None if self.plan.whole is None else self._labels.get(self.plan.whole.boundary)
            if label is not None:
                self._writes.tidy_if_put_off(label, self._resumed)
                stopping.note_times(copy_s=self.times.copy_s, write_s=self._writes.expected_s(label))
            self._reporter.report(before, decision, label, finished=self.times.finished, reading_s=self.reading_s)
        return decision

    def _prepare_slots(self, decision: Decision) -> None:
        """This follows a vote, because all ranks of a node must have measured its memory before they take more."""
        plan = decision.plan
        self._used_slots &= set(range(0 if decision.tally.has_given_way else plan.slot_count))
        if decision.has_saved and plan.whole is not None:
            self._used_slots.add(plan.whole.slot)
            self.shelf.copier.prepare([self.shelf.slots[slot] for slot in plan.coming_slots()])

    def _begin_transfer(self, place: Destination, snapshot: Snapshot) -> None:
        slot = self.shelf.slots[snapshot.slot]
        if place is Destination.PARTNER:
            assert self._sends is not None
            self._sends.written_lag_s = self._writes.lag_s
            self._sends.begin(None if snapshot.slot == ON_DISK else slot, self._labels[snapshot.boundary])
        elif snapshot.boundary:
            self.shelf.memory.wants_write = False
            self._writes.begin(slot, self._labels[snapshot.boundary])
        else:
            assert self._resumed is not None
            held = slot.label()
            label = held if held is not None and held.name == self._resumed.name else self._resumed
            self._writes.begin(slot, label, is_resumed=True)

    def _end_transfer(self, place: Destination, tally: Vote, ranks: Exchange) -> None:
        outlet = self.outlets[place]
        problem = ranks.first(outlet.problem) if tally.sender(place) is Sender.FAILED else ""
        outlet.end(tally.sending_s(place), problem)
        if place is Destination.STORAGE:
            is_shared = self._writes.target.medium in (Medium.BUCKET, Medium.NETWORK)
            reporting.note_snapshots(are_shared=is_shared and not problem)
        if problem.endswith(NO_ROOM):
            self.shelf.limit(pace.SLOTS_WITH_PARTNER - 1)

    def _fill(
        self, name: Name, slot: int, read: Callable[[], tuple[Mark, dict[str, Any]]], seal: Seal | None
    ) -> Reason:
        began_at = None if seal is None else time.monotonic()
        mark, small = read()
        self._shard_bytes = mark.layout.table_at + self._attachments.changing_bytes()
        if slot >= self._measure_slots():
            return Reason.NO_MEMORY
        if self.is_spoiled:
            return Reason.NOT_FINITE
        replicas = self._parts.replicas if seal is None else self._blank.ranks
        label = replace(self._blank, name=name, ranks=replicas, is_portable=self._parts.is_portable, seal=seal)
        with self.shelf.copier.beside_training(mark):
            record = completed(small)
        is_filled = self.shelf.fill(slot, mark, self._tail(name.step, record), label)
        self.times.note_copy(name.number, began_at)
        if is_filled:
            return Reason.NONE
        return Reason.NO_MEMORY if self.shelf.has_given_way else Reason.CHANGED

    def _tail(self, step: int, small: dict[str, Any]) -> Tail:
        manifest = Manifest(
            training=key_of(self._blank.training),
            owner=self._job.uid,
            step=step,
            rank=self._blank.ranks[0],
            run_id=self._job.run_id,
            command=self._job.command,
            saved_at=time.time(),
        )
        return Tail(image.packed_small(small), manifest, self._attachments.descriptions | self._attachments.data)

    def _needs_partner(self) -> bool:
        return Destination.PARTNER in self.outlets and not self._parts.is_on_two_hosts

    def _measure_slots(self) -> int:
        has_partner = self._needs_partner()
        wanted = pace.slots_wanted(self._shard_bytes, is_ahead=self.plan.tickets_max > 1, has_partner=has_partner)
        fewest = pace.SLOTS_MIN if self.has_other_store else pace.fewest_slots(self._writes.target.medium)
        return self.shelf.measure(wanted, has_partner=has_partner, fewest=fewest)

    def _tidy(self, before: Plan, decision: Decision) -> None:
        """The snapshot before the newest stays until its slot is needed, because a resume from it can be checked."""
        plan = decision.plan
        if decision.tally.has_given_way:
            self.shelf.free()
            self.shelf.limit(plan.slot_count)
            self._outcomes.clear()
        self._prune_outcomes(plan)
        if decision.has_saved and before.whole is not None and before.whole.boundary:
            self._previous = before.whole.boundary
        kept = {ticket.boundary for ticket in self._outcomes.copy()} | {snapshot.boundary for snapshot in plan.pinned()}
        kept.add(0 if plan.whole is None else plan.whole.boundary)
        if plan.whole is not None and self._previous is not None:
            kept.add(self._previous)
        if plan.whole is not None and decision.has_saved:
            self._labels[plan.whole.boundary] = self.shelf.labels[plan.whole.slot]
        self.shelf.keep_only(kept, plan.slot_count)
        elsewhere = {snapshot.boundary for snapshot in (*plan.sending.values(), *plan.delivered.values())}
        self._labels = {boundary: label for boundary, label in self._labels.items() if boundary in kept | elsewhere}
