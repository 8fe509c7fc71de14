"""One rank's part in the plan: it fills the slots of tickets, votes, and carries the decisions out."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

from rdzv.compat.swallowed import log_swallowed
from rdzv.rescue import job, launcher_link, messages
from rdzv.rescue.catalogue.core.copying import Cover, step_without_host
from rdzv.rescue.catalogue.core.label import Label, Seal
from rdzv.rescue.catalogue.places.slots import Slot
from rdzv.rescue.files import side_files
from rdzv.rescue.stores.slots import image, pace
from rdzv.rescue.stores.slots.announcements import REASONS, Announcer
from rdzv.rescue.stores.slots.copier import Mark
from rdzv.rescue.stores.slots.parts import ShardTensors
from rdzv.rescue.stores.slots.plan import (
    Decision,
    Destination,
    Plan,
    Reason,
    Sender,
    Ticket,
    Vote,
    decide,
    with_request,
)
from rdzv.rescue.stores.slots.sends import LOSS
from rdzv.rescue.stores.slots.shelf import Shelf
from rdzv.rescue.stores.slots.step_times import StepTimes
from rdzv.state.errors import NoRoom, Refused, reason
from rdzv.state.exchange import Exchange


class Outlet(Protocol):
    """Sends one rank's slots to a `Destination`, one at a time and in the background. No call but `wait` blocks."""

    problem: str  # of the last transfer on this rank; empty: it has succeeded
    took_s: float
    step: int  # the newest one that all ranks have delivered; 0: none
    outlives_host: bool  # False: the destination is a disk of the same host
    promised_s: float | None  # the most that a dead host costs, as the job has said
    interval: pace.Interval  # the voter sets that of the present plan

    def state(self) -> Sender: ...

    def begin(self, slot: Slot, label: Label) -> None:
        """The slot keeps its shard until `end`, unless it gives way to the script."""

    def end(self, took_s: float, problem: str) -> None:
        """The transfer has ended on all ranks. The arguments are the longest time and the first problem of any."""

    def wait(self) -> None: ...


class _Outcome(NamedTuple):
    step: int
    failure: Reason


class Voter:
    """Follows the `Plan` on one rank. It has no thread: its owner calls `fill`, `vote` and `follow` one at a time.

    Any thread may read `plan`, and set `is_spoiled`, `capture_interval` and `interval_s`.
    """

    def __init__(
        self, plan: Plan, blank: Label, shelf: Shelf, parts: ShardTensors, outlets: Mapping[Destination, Outlet]
    ) -> None:
        """`blank` has what all labels of this round have in common."""
        self.plan = plan
        self.shelf = shelf
        self.outlets = outlets
        self.times = StepTimes()
        self.is_spoiled = False  # the weights of this rank are not finite
        self.reading_s = 0.0  # see `messages.Snapshots`
        self.capture_interval = 1
        self.interval_s: float | None = 0.0  # that this rank allows; see `pace.Interval.given_s`
        self._write_interval_s = job.present().write_interval_s
        self.finished = 0  # the step before the newest boundary
        self.may_overlap = True  # a copy may run beside the next step, because no hook has changed its tensors
        self._blank = blank
        self._parts = parts
        self._outcomes: dict[Ticket, _Outcome] = {}
        self._error = ""
        self._previous: int | None = None  # the boundary of the whole snapshot before the newest
        self._announcer = Announcer()

    def reach_boundary(self, step: int) -> None:
        """Count the boundary after this step. The training thread calls this, also during the other calls."""
        self.finished = step
        self.times.note_boundary()

    @property
    def is_vote_due(self) -> bool:
        return self.plan.tickets[0].boundary <= self.times.reached

    def request(self, boundaries: range) -> None:
        """See `with_request`."""
        self.plan = with_request(self.plan, boundaries)
        self._outcomes = {ticket: outcome for ticket, outcome in self._outcomes.items() if ticket in self.plan.tickets}

    def fill(
        self, ticket: Ticket, step: int, read: Callable[[], tuple[Mark, dict[str, Any]]], seal: Seal | None = None
    ) -> None:
        """Copy a step into the slot of its ticket, if that has one. The tensors must not change until this returns.

        `read` returns the tensors and the small state. Its exceptions go into the vote, so that all ranks stop alike.
        With a `seal`, the shard is provisional until `Shelf.confirm`.
        """
        try:
            failure = Reason.NONE if ticket.slot is None else self._fill(ticket.boundary, ticket.slot, step, read, seal)
        except Exception as error:  # noqa: BLE001  a script may have any kind of tensor, and its hooks run too
            log_swallowed()
            self._error = reason(error)
            failure = Reason.ERROR
        self._outcomes[ticket] = _Outcome(step, failure)

    def decline(self, ticket: Ticket, step: int, why: Reason) -> None:
        """Record that this rank had a ticket in time, but cannot fill its slot."""
        self._outcomes[ticket] = _Outcome(step, why)

    def has_answered(self, ticket: Ticket) -> bool:
        return ticket in self._outcomes

    def vote(self) -> Vote:
        """Return this rank's vote on the oldest ticket."""
        ticket = self.plan.tickets[0]
        outcome = self._outcomes.get(ticket, _Outcome(0, Reason.LATE_TICKET))
        step_s, copy_s = self.times.before(ticket.boundary)
        storage = self.outlets[Destination.STORAGE]
        partner = self.outlets.get(Destination.PARTNER)
        return Vote(
            reached=self.times.reached,
            is_early=self.times.reached < ticket.boundary,
            failure=outcome.failure,
            step=outcome.step,
            lacking_slots=0 if self.shelf.fitting is None else pace.SLOTS_MAX - self.shelf.fitting,
            has_given_way=self.shelf.has_given_way,
            capture_interval=self.capture_interval,
            step_us=int(1e6 * step_s),
            copy_us=int(1e6 * copy_s),
            storage=storage.state(),
            storage_us=int(1e6 * storage.took_s),
            partner=Sender.RESTING if partner is None else partner.state(),
            partner_us=0 if partner is None else int(1e6 * partner.took_s),
            needs_each_step=self.interval_s == 0,
            interval_us=math.ceil(1e6 * (self.interval_s or 0)),
            write_interval_us=math.ceil(1e6 * (self._write_interval_s or 0)),
            healthy_us=int(1e6 * self.times.healthy_s),
            spent_us=int(1e6 * self.times.spent_s),
            mean_step_us=int(1e6 * self.times.mean_step_s),
        )

    def follow(self, tally: Vote, ranks: Exchange) -> Decision:
        """Go on to the next plan. All ranks call this with the greatest values of their votes.

        It uses `ranks` only to share the text of a problem. Raises Refused on all ranks, or NoRoom if no slots fit.
        """
        before = self.plan
        decision = decide(before, [tally])
        self.plan = decision.plan
        self._announcer.announce(before, decision)
        if decision.reason is Reason.ERROR:
            raise Refused(f"its shards cannot be copied ({ranks.first(self._error)})")
        if before.slot_count and not self.plan.slot_count:
            lack = self.shelf.lack if self.shelf.has_given_way or self.shelf.fitting == 0 else ""
            self.shelf.free()
            raise NoRoom(ranks.first(lack))
        self._tidy(before, decision)
        if decision.has_saved:
            self.times.note_save()
        for outlet in self.outlets.values():
            outlet.interval = self.plan.healthy
        for place in decision.ended:
            outlet = self.outlets[place]
            problem = ranks.first(outlet.problem) if tally.sender(place) is Sender.FAILED else ""
            outlet.end(tally.sending_s(place), problem)
        for place, snapshot in decision.begun.items():
            self.outlets[place].begin(self.shelf.slots[snapshot.slot], self.shelf.labels[snapshot.slot])
        if decision.reason is Reason.CHANGED and self.may_overlap:
            self.may_overlap = False
            launcher_link.log_on_rank_0(
                "a hook has changed the weights during their copy, so that snapshot is not used. From now on, "
                "each step waits for its copy"
            )
        if self.plan.slot_count and (decision.closed is not None or decision.ended or tally.has_given_way):
            self._report(before, decision)
        return decision

    def _fill(
        self, boundary: int, slot: int, step: int, read: Callable[[], tuple[Mark, dict[str, Any]]], seal: Seal | None
    ) -> Reason:
        began_at = None if seal is None else time.monotonic()
        mark, small = read()
        if slot >= self.shelf.measure(self._wanted_slots(mark.layout.table_at), has_partner=self._needs_partner()):
            return Reason.NO_MEMORY
        if self.is_spoiled:
            return Reason.NOT_FINITE
        name = replace(self._blank.name, number=boundary, step=step)
        replicas = self._parts.replicas if seal is None else self._blank.ranks
        label = replace(self._blank, name=name, ranks=replicas, is_portable=self._parts.is_portable, seal=seal)
        side_files.pin(label.training, boundary)
        is_filled = self.shelf.fill(slot, mark, image.packed_small(small), label)
        self.times.note_copy(boundary, began_at)
        if is_filled:
            return Reason.NONE
        return Reason.NO_MEMORY if self.shelf.has_given_way else Reason.CHANGED

    def _needs_partner(self) -> bool:
        return Destination.PARTNER in self.outlets and not self._parts.is_on_two_hosts

    def _wanted_slots(self, shard_bytes: int) -> int:
        wanted = pace.slots_wanted(shard_bytes, is_ahead=self.plan.tickets_max > 1, has_partner=self._needs_partner())
        return min(wanted, self.plan.slot_count)

    def _tidy(self, before: Plan, decision: Decision) -> None:
        """The snapshot before the newest stays until its slot is needed, because a resume from it can be checked."""
        plan = decision.plan
        if decision.tally.has_given_way:
            self.shelf.free()
            self._outcomes.clear()
        self._outcomes = {ticket: outcome for ticket, outcome in self._outcomes.items() if ticket in plan.tickets}
        if decision.has_saved and before.whole is not None and before.whole.boundary:
            self._previous = before.whole.boundary
        kept = {ticket.boundary for ticket in self._outcomes} | {snapshot.boundary for snapshot in plan.kept()}
        if plan.whole is None:
            kept.add(0)
        elif self._previous is not None:
            kept.add(self._previous)
        self.shelf.keep_only(kept, plan.slot_count)
        side_files.keep_only(self._blank.training, kept)

    def _report(self, before: Plan, decision: Decision) -> None:
        if decision.has_saved and (before.whole is None or not before.whole.boundary):
            launcher_link.send(messages.Copied())
        outlets = dict(self.outlets)
        if self.plan.slot_count < pace.SLOTS_WITH_PARTNER and self._needs_partner():
            launcher_link.say_once(f"a node has too little memory for the copies of partners. {LOSS}")
            del outlets[Destination.PARTNER]
        whole = self.plan.whole
        in_memory = 0 if whole is None else whole.step
        covers = [Cover(outlet.step, outlet.outlives_host) for outlet in outlets.values()]
        covers.append(Cover(in_memory, self._parts.is_on_two_hosts))
        interval_s = self.plan.healthy.seconds if self.plan.has_gaps else 0.0
        why = Reason.NONE if decision.reason is Reason.INTERVAL else decision.reason
        if self.plan.stride.boundaries > self.plan.gap:
            why = Reason.LATE_TICKET
        # A transfer begins only at a saved step.
        promises = [outlet.promised_s + interval_s for outlet in outlets.values() if outlet.promised_s is not None]
        if self._parts.is_on_two_hosts:
            promises.append(0)
        report = messages.Snapshots(
            in_memory=in_memory,
            in_folder=self.outlets[Destination.STORAGE].step,
            beyond_host=step_without_host(covers),
            finished=max(self.finished, in_memory),
            promised_steps=self.plan.promised_steps,
            promised_host_s=min(promises, default=None),
            reading_s=self.reading_s,
            why=REASONS[why],
            interval_s=interval_s,
            cost_s=self.plan.healthy.cost_s if self.plan.healthy.is_timed else 0.0,
        )
        launcher_link.send(report)
