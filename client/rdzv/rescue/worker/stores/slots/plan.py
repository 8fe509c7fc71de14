"""Which steps are saved, where they go, and which slots are free. Pure: `decide` makes all these decisions.

A *boundary* is the moment between two steps of a rank. Boundaries are numbered from 1 in each round. All ranks have
the same `Plan`, because all give the same votes to `decide`:

    the plan has a ticket for a boundary → each rank copies that boundary, or cannot → each one votes → `decide`

A ticket comes before its boundary, so a rank never has to wait for the others. If ranks copied first and agreed
afterwards, those that are some steps apart could be left with no step in common.

A step is saved only if its ticket has a slot and all ranks have filled that. So there are four ways to miss one:

- it is in the *gap* between two tickets of a healthy job, and no rank reads it: see `pace.Interval` and `Plan.skips`
- its ticket has no slot: see `_ticket_for`
- a rank has not filled the slot: see `Vote.failure`
- its boundary gets no ticket, because the ranks are far apart: see `_open_tickets`

`Reason` lists all causes, and `rdzvrun --log-level=debug` prints each `Decision`. tests/rescue/sim/test_plan.py checks
that no ticket takes the last whole snapshot, and that this snapshot is no older than the job has said.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, IntEnum
from functools import cached_property
from typing import NamedTuple

from rdzv.rescue.worker.stores.slots.pace import (
    ONE_SLOT_INTERVAL,
    REGROW_MAX_S,
    SLOTS_MAX,
    SLOTS_MIN,
    SLOTS_WITH_PARTNER,
    Interval,
    Pace,
)

LOOP_TICKETS = 6  # that are open at once. Ranks that are fewer steps apart miss none, if they have a slot for each
WARM_UP_TICKETS = 2  # the same while a given interval waits for the time of a step
ON_DISK = -1  # in the place of a slot: the snapshot is sent from its files
SLOTLESS_S = 2 * REGROW_MAX_S  # a job without slots waits this long for memory, and pays for a vote in each step
SHORT_STEP_S = 2.0
PUNCTUAL_VOTES = 16  # in a row, after which the stride is halved


class Reason(IntEnum):
    """Why a step is not saved. Of those that ranks report, the greatest counts."""

    NONE = 0

    # The ticket has no slot.
    SLOW_COPY = 1  # a copy holds its step up, so only one step in `Pace.interval` is copied
    TRIAL = 2  # for a few steps, each second one has no copy, to measure what a copy costs
    SLOW_CAPTURE = 3  # the small state exceeds the budget of a step, so only one in `capture_interval` is read
    NO_FREE_SLOT = 4  # all slots have the last whole snapshot, or one that is being sent

    # A rank has not filled the slot of the ticket.
    UNREAD = 5  # a loop has changed a tensor before its copy could begin, or has not captured this boundary
    OTHER_TENSORS = 6  # the ranks divide their common tensors, and it is not yet known which ones are common now
    LATE_TICKET = 7  # it had passed the boundary when it got the ticket, because another rank's vote was behind
    CHANGED = 8  # the script has changed a tensor before its copy had ended
    NOT_FINITE = 9  # its weights are not finite, and must not replace good ones
    NO_MEMORY = 10  # its node has no room for the slot, or has freed it for the script. Also: the plan has no slots
    ERROR = 11  # the copy has raised an exception, which ends the rescue

    # The ticket is in a gap, and only asks whether a transfer or the interval has ended.
    INTERVAL = 12

    # The ticket has no slot, because there is only one.
    ONE_SLOT = 13

    # The ticket has no slot, because a later training has them.
    REPEAT = 14


class Destination(Enum):
    """Where a whole snapshot is sent, so that it outlives a host."""

    STORAGE = "storage"
    PARTNER = "partner"


class Sender(IntEnum):
    """The state of a rank's way to a destination. The greatest of all ranks counts."""

    READY = 0
    RESTING = 1  # until its interval has passed, or for ever if there is no such destination
    FAILED = 2
    BUSY = 3


class Vote(NamedTuple):
    """What one rank knows. Each field is a number of which the greatest counts, so one all-reduce tallies any job."""

    reached: int = 0  # its newest boundary
    is_early: int = False  # it has not reached the oldest ticket, which therefore stays open
    failure: int = Reason.NONE  # why it has not filled the slot of that ticket
    step: int = 0  # that it has copied there
    lacking_slots: int = 0  # of SLOTS_MAX, for which its node has no room or no use
    has_given_way: int = False  # it has freed its slots, because the script needs the memory
    capture_interval: int = 1  # see rdzv.rescue.worker.budget.costly_values
    step_us: int = 0  # the time of the step before the ticket; 0: unknown
    copy_us: int = 0  # of that step's copy; 0: it had none
    storage: int = Sender.RESTING
    storage_us: int = 0  # the time of its last write
    partner: int = Sender.RESTING
    partner_us: int = 0
    must_copy: int = False  # the job stops, so the next boundary is copied at any cost
    must_store: int = False  # the same for a write of the last whole snapshot
    needs_each_step: int = True  # by `--rescue-interval=0`, by its driver, or while it retries a refused update
    interval_us: int = 0  # of `--rescue-interval`; 0: auto
    write_interval_us: int = 0  # of `--rescue-write-interval`; 0: auto
    healthy_us: int = 0  # of training since the last fault
    usual_us: int = 0  # between the faults before
    spent_us: int = 0  # the CPU time of the rescue since the last saved step, in all threads
    mean_step_us: int = 0  # since that step
    lacks_stored: int = True  # storage has no whole step, apart from a write that this vote ends
    lacks_whole: int = False  # it has overwritten the newest snapshot
    lacks_own_disk: int = True  # or the job has no need to send snapshots from there to the partner's disk
    has_fallback: int = False  # without slots, a survivor could write the state
    has_scarce_memory: int = False  # its node may soon free the slots, so the next snapshot is written at once

    def sender(self, destination: Destination) -> Sender:
        return Sender(self.storage if destination is Destination.STORAGE else self.partner)

    def sending_s(self, destination: Destination) -> float:
        return (self.storage_us if destination is Destination.STORAGE else self.partner_us) / 1e6


class Ticket(NamedTuple):
    """The order to copy a boundary into a slot, or only to vote there."""

    boundary: int
    slot: int | None
    reason: Reason = Reason.NONE  # why it has no slot
    gap: int = 1  # the most boundaries from this one to the next copy, in a healthy job


class Snapshot(NamedTuple):
    """A step that all ranks have copied. The one that the round has resumed from has the boundary 0."""

    boundary: int
    step: int
    slot: int


@dataclass(frozen=True, kw_only=True)
class Stride:
    """The boundaries from one ticket to the next. It grows until the open tickets reach the fastest rank."""

    boundaries: int = 1
    punctual_votes: int = PUNCTUAL_VOTES
    since: int = 0  # tickets up to this boundary are older than the last change, and say nothing about it

    def after(self, ticket: Ticket, *, is_late: bool, last_ticket: int) -> Stride:
        """A single delay, such as a checkpoint on one rank, changes nothing. A second one soon after doubles it."""
        if ticket.boundary <= self.since:
            return self
        if is_late:
            factor = 2 if self.punctual_votes < PUNCTUAL_VOTES else 1
            return Stride(boundaries=factor * self.boundaries, punctual_votes=0, since=last_ticket)
        if self.punctual_votes + 1 >= PUNCTUAL_VOTES and self.boundaries > 1:
            return Stride(boundaries=self.boundaries // 2, punctual_votes=0, since=last_ticket)
        return replace(self, punctual_votes=self.punctual_votes + 1)


@dataclass(frozen=True, kw_only=True)
class Plan:
    """What all ranks have agreed on."""

    tickets: tuple[Ticket, ...] = ()  # the open ones, the oldest first. There is always one
    tickets_max: int = 1  # one is enough for a trainer, whose ranks vote before each update
    last_ticket: int = 0  # the boundary of the newest one
    next_copy: int = 1  # no new ticket before this boundary has a slot
    slot_count: int = SLOTS_MAX  # of each rank
    slots_max: int = SLOTS_MAX  # that each launcher has. 0: the job does without them for the rest of the round
    gave_way_s: float = -math.inf  # the `Interval.healthy_s` at which the slots were last freed for the script
    has_stored: bool = False  # storage has a whole step
    has_own_disks: bool = False  # see `Vote.lacks_own_disk`
    whole: Snapshot | None = None  # the newest one
    sending: Mapping[Destination, Snapshot] = field(default_factory=dict)
    delivered: Mapping[Destination, Snapshot] = field(default_factory=dict)
    pace: Pace = field(default_factory=Pace)
    capture_interval: int = 1
    planned_interval: int = 1  # a longer one that still has an effect, until a boundary after `planned_until` is saved
    planned_until: int = 0
    stride: Stride = field(default_factory=Stride)
    healthy: Interval = field(default_factory=Interval)
    gap: int = 1  # that follows the newest snapshot
    requested: range = range(0)  # the boundaries of the last `with_request`
    is_repeat: bool = False  # the training only repeats the steps before its end, so it copies none

    @property
    def relays(self) -> bool:
        """Whether each written snapshot goes on to the partner's disk, because memory is short."""
        return self.has_own_disks and 0 < self.slot_count < SLOTS_WITH_PARTNER

    @property
    def has_gaps(self) -> bool:
        """Whether the job saves at its interval, and not each step."""
        return self.gap > 1 or any(ticket.gap > 1 for ticket in self.tickets)

    @cached_property
    def quiet_until(self) -> int:
        """The first boundary that needs more than a count. A rank `skips` all before it, and makes no vote."""
        return self.tickets[0].boundary if self.has_gaps else 0

    @property
    def lasting_interval(self) -> int:
        """The steps from one copy to the next, outside of a trial."""
        return max(self.pace.interval, self.capture_interval, ONE_SLOT_INTERVAL if self.slot_count == 1 else 1)

    @property
    def interval(self) -> int:
        return max(self.lasting_interval, 2 if self.pace.is_on_trial else 1)

    @property
    def promised_steps(self) -> int:
        """The most steps that a dead worker repeats if the ranks keep in step, with the interrupted one."""
        return max(self.interval, self.planned_interval, self.gap) + 1

    @property
    def has_short_steps(self) -> bool:
        """Whether one more step would hardly delay the script's own save at a stop."""
        return max(self.healthy.steps_s[-1:], default=math.inf) < SHORT_STEP_S

    @property
    def can_copy_at_once(self) -> bool:
        """Whether a stop finds a slot without waiting for a transfer."""
        return len({snapshot.slot for snapshot in self.kept()}) < self.slot_count

    def ticket_of(self, boundary: int) -> Ticket | None:
        return next((ticket for ticket in self.tickets if ticket.boundary == boundary), None)

    def may_copy(self, boundary: int) -> bool:
        """Return False if a rank need not read its state for this boundary, whatever the next vote is."""
        if boundary > self.last_ticket:
            return boundary >= self.next_copy
        ticket = self.ticket_of(boundary)
        return ticket is not None and ticket.slot is not None

    def skips(self, boundary: int) -> bool:
        """Return whether this boundary is in a gap, so that a rank only counts it."""
        return self.has_gaps and not self.may_copy(boundary)

    def pinned(self) -> set[Snapshot]:
        """Return the snapshots that are being sent, and that of the partners: all go back to it if a host dies."""
        of_partners = self.delivered.get(Destination.PARTNER)
        found = {*self.sending.values(), *([] if of_partners is None else [of_partners])}
        return {snapshot for snapshot in found if snapshot.slot != ON_DISK}

    def kept(self) -> set[Snapshot]:
        """Return the snapshots that no copy may overwrite.

        Rule "The last slot": A rank's only slot is overwritten only while storage has a whole step.
        Why: A kill during that copy leaves no step in memory.
        Checked in tests/rescue/sim/test_plan.py.
        """
        is_expendable = self.slot_count == 1 and self.has_stored
        return self.pinned() if self.whole is None or is_expendable else self.pinned() | {self.whole}

    def coming_slots(self) -> list[int]:
        """Return the slots that the next copies are sure to take. A ticket takes the lowest free one."""
        if self.is_repeat:
            return []
        taken = [ticket.slot for ticket in self.tickets if ticket.slot is not None]
        return sorted({*taken, *range(min(self.slot_count, SLOTS_MIN))})

    def free_slots(self) -> list[int]:
        taken = {snapshot.slot for snapshot in self.kept()} | {ticket.slot for ticket in self.tickets}
        return [slot for slot in range(self.slot_count) if slot not in taken]


@dataclass(frozen=True, kw_only=True)
class Decision:
    """The next plan, and how it has come about."""

    plan: Plan
    tally: Vote
    closed: Ticket | None  # the ticket that the ranks have voted on
    reason: Reason  # why its step is not saved
    ended: Mapping[Destination, Snapshot]  # transfers that have ended on all ranks
    begun: Mapping[Destination, Snapshot]  # those that each rank must now begin

    @property
    def has_saved(self) -> bool:
        return self.closed is not None and self.reason is Reason.NONE


def first_plan(
    *,
    slot_count: int,
    tickets_max: int,
    resumed_step: int | None,
    at_partners: Snapshot | None = None,
    has_given_interval: bool = False,
    is_repeat: bool = False,
) -> Plan:
    """Return the plan of a new round. The snapshot that it has resumed from counts as that of slot 0.

    `at_partners`: one of an earlier round, which stays pinned until the partners have one of this round.
    """
    whole = None if resumed_step is None or not slot_count else Snapshot(boundary=0, step=resumed_step, slot=0)
    plan = Plan(slot_count=slot_count, slots_max=slot_count, tickets_max=tickets_max, whole=whole, is_repeat=is_repeat)
    if at_partners is not None and slot_count >= SLOTS_WITH_PARTNER:
        plan = replace(plan, delivered={Destination.PARTNER: at_partners})
    return _open_tickets(plan, reached=0, is_warming_up=has_given_interval)


def with_request(plan: Plan, boundaries: range) -> Plan:
    """Return a plan that ends its gap early, and copies these boundaries, as for an evaluation or a checkpoint.

    All ranks must call this between the same two votes.
    """
    is_past = plan.whole is not None and plan.whole.boundary >= boundaries.start
    if is_past or not any(map(plan.skips, boundaries)):
        return plan
    return _open_tickets(_end_gap(plan, boundaries), reached=0)


def decide(plan: Plan, votes: Iterable[Vote]) -> Decision:
    """Return what follows from the votes of all ranks on the oldest ticket. Their tally alone gives the same result."""
    tally = Vote(*map(max, zip(*votes, strict=True)))
    closed = None if tally.is_early else plan.tickets[0]
    had_gaps = plan.has_gaps
    reason = Reason.NONE
    if closed is not None:
        reason = Reason.NO_MEMORY if tally.has_given_way else closed.reason or Reason(tally.failure)
        plan = _close_ticket(plan, tally, reason)
    is_fresh = closed is not None and reason is Reason.NONE
    has_failed = closed is not None and closed.slot is not None and not is_fresh
    plan = _set_interval(plan, tally, is_fresh=is_fresh)

    ended = {place: snapshot for place, snapshot in plan.sending.items() if tally.sender(place) is not Sender.BUSY}
    plan = _fit_memory(_end_transfers(plan, tally, ended), tally)
    plan = _give_up_slots(plan, tally)
    plan = plan if is_fresh else _guard_whole(plan, tally)
    begun = _transfers_to_begin(plan, tally, is_fresh=is_fresh)
    plan = replace(plan, sending={**plan.sending, **begun})

    if tally.must_copy:
        plan = replace(plan, tickets=(), last_ticket=tally.reached, next_copy=0, stride=Stride())
    elif had_gaps and (has_failed or tally.has_given_way or not plan.slot_count or _is_overdue(plan, tally)):
        plan = _retry_soon(plan, tally.reached)
    is_warming_up = bool(plan.healthy.given_s) and not plan.healthy.is_timed
    plan = _open_tickets(plan, tally.reached, is_warming_up=is_warming_up)
    plan = _ask_in_gap(plan, tally)

    # This changes only later tickets, so that `may_copy` holds.
    plan = _set_pace(plan, tally, has_failed=has_failed)
    return Decision(plan=plan, tally=tally, closed=closed, reason=reason, ended=ended, begun=begun)


def _close_ticket(plan: Plan, tally: Vote, reason: Reason) -> Plan:
    """The slot of the snapshot before becomes free only here, when all ranks are known to have a newer one."""
    ticket = plan.tickets[0]
    if reason is Reason.NONE and ticket.slot is not None:
        plan = replace(plan, whole=Snapshot(ticket.boundary, tally.step, ticket.slot), gap=ticket.gap)
    stride = plan.stride
    is_skipped = ticket.slot is None and plan.has_gaps  # no rank of a loop answers it, so all seem to be late
    if not is_skipped and ticket.boundary not in plan.requested:  # those come at short notice
        stride = stride.after(ticket, is_late=tally.failure == Reason.LATE_TICKET, last_ticket=plan.last_ticket)
    return replace(plan, tickets=plan.tickets[1:], stride=stride)


def _set_interval(plan: Plan, tally: Vote, *, is_fresh: bool) -> Plan:
    """A saved step costs its CPU time, or the time by which its copy has held a step up if that is more."""
    healthy = replace(
        plan.healthy,
        given_s=0.0 if tally.needs_each_step else tally.interval_us / 1e6 or None,
        limit_s=tally.write_interval_us / 1e6 or math.inf,
        healthy_s=tally.healthy_us / 1e6,
        usual_s=tally.usual_us / 1e6,
    )
    if is_fresh:
        healthy = healthy.after_save(max(tally.spent_us / 1e6, plan.pace.cost_s), tally.mean_step_us / 1e6)
    return replace(plan, healthy=healthy)


def _end_gap(plan: Plan, requested: range) -> Plan:
    earlier = tuple(ticket for ticket in plan.tickets if ticket.boundary < requested.start)
    return replace(
        plan, tickets=earlier, last_ticket=requested.start - 1, next_copy=requested.start, requested=requested
    )


def _retry_soon(plan: Plan, reached: int) -> Plan:
    """A lost or overdue copy ends the gap. The step in progress has begun unread, so it cannot be saved."""
    soon = reached + 1 + plan.stride.boundaries
    if any(ticket.slot is not None and ticket.boundary <= soon for ticket in plan.tickets):
        return plan
    gap = max(plan.gap, soon - reached) if plan.slot_count else 1
    return replace(plan, tickets=(), last_ticket=reached, next_copy=soon, gap=gap, requested=range(0))


def _steps_to_look(plan: Plan, tally: Vote, whole: Snapshot) -> int:
    """Return the steps until the next vote on the clock. 0: the interval is over.

    Rule "By the clock": The ranks vote ten times in a gap, and end it if its seconds have passed before its steps.
    Why: A gap is counted in steps, and steps can get slower.
    Checked in tests/rescue/sim/test_plan.py.
    """
    steps = tally.reached - whole.boundary
    passed_s = steps * tally.mean_step_us / 1e6
    until_look = plan.healthy.steps_to_look(passed_s, max(tally.mean_step_us, tally.step_us) / 1e6)
    return max(until_look, plan.interval - steps)


def _is_overdue(plan: Plan, tally: Vote) -> bool:
    return plan.gap > 1 and plan.whole is not None and not _steps_to_look(plan, tally, plan.whole)


def _ask_in_gap(plan: Plan, tally: Vote) -> Plan:
    """Vote on the clock, and at doubling distances while a transfer runs. Only a vote shows its end, or its failure."""
    following = plan.tickets[0]
    if plan.gap == 1 or plan.whole is None or following.reason is Reason.INTERVAL:
        return plan
    distance = _steps_to_look(plan, tally, plan.whole) or plan.gap
    if plan.sending:
        distance = min(distance, max(1, tally.reached - plan.whole.boundary))
    boundary = tally.reached + distance
    if boundary >= following.boundary:
        return plan
    return replace(plan, tickets=(Ticket(boundary, None, Reason.INTERVAL), *plan.tickets))


def _end_transfers(plan: Plan, tally: Vote, ended: Mapping[Destination, Snapshot]) -> Plan:
    sending = {place: snapshot for place, snapshot in plan.sending.items() if place not in ended}
    arrived = {place: snapshot for place, snapshot in ended.items() if tally.sender(place) is not Sender.FAILED}
    delivered = {**plan.delivered, **arrived}
    has_stored = not tally.lacks_stored or Destination.STORAGE in arrived
    if not has_stored:
        delivered.pop(Destination.STORAGE, None)
    has_own_disks = not tally.lacks_own_disk
    return replace(plan, sending=sending, delivered=delivered, has_stored=has_stored, has_own_disks=has_own_disks)


def _fit_memory(plan: Plan, tally: Vote) -> Plan:
    """Use as many slots as each rank has. If one has given way, all free theirs, and go on with fewer."""
    count = min(plan.slots_max, SLOTS_MAX - tally.lacking_slots)
    if tally.has_given_way:
        count = max(0, min(count, plan.slot_count, SLOTS_WITH_PARTNER) - 1)
    elif plan.pinned() & {*plan.sending.values()}:
        count = min(count, plan.slot_count)

    of_partners = plan.delivered.get(Destination.PARTNER)
    if count < SLOTS_WITH_PARTNER and of_partners is not None and of_partners.slot != ON_DISK:
        delivered = dict(plan.delivered)
        del delivered[Destination.PARTNER]
        if not of_partners.boundary:  # the movers may have it on their disks
            delivered[Destination.PARTNER] = of_partners._replace(slot=ON_DISK)
        plan = replace(plan, delivered=delivered)
    if count == plan.slot_count:
        return plan

    if tally.has_given_way or not count:
        plan = replace(plan, whole=None)
    if plan.slot_count == 1:
        plan = replace(plan, planned_interval=plan.promised_steps - 1, planned_until=plan.next_copy - 1)
    plan = _without_tickets(plan, range(0 if tally.has_given_way else count, SLOTS_MAX))
    return replace(plan, slot_count=count)


def _give_up_slots(plan: Plan, tally: Vote) -> Plan:
    """A last slot that has given way may fit again, and the step in storage serves meanwhile."""
    if tally.has_given_way:
        plan = replace(plan, gave_way_s=plan.healthy.healthy_s)
    waits = not tally.has_fallback and plan.healthy.healthy_s < plan.gave_way_s + SLOTLESS_S
    return plan if plan.slot_count or waits else replace(plan, slots_max=0)


def _without_tickets(plan: Plan, slots: Container[int]) -> Plan:
    """Withdraw the first ticket that has one of these slots, and all after it."""
    for index, ticket in enumerate(plan.tickets):
        if ticket.slot is not None and ticket.slot in slots:
            return replace(plan, tickets=plan.tickets[:index], last_ticket=ticket.boundary - 1, next_copy=0)
    return plan


def _guard_whole(plan: Plan, tally: Vote) -> Plan:
    """Take the only slot from its ticket if storage has lost its step. Forget a snapshot that a copy has torn."""
    whole = plan.whole
    if whole is None:
        return plan
    if not plan.has_stored:
        plan = _without_tickets(plan, [whole.slot])
    is_being_replaced = any(ticket.slot == whole.slot for ticket in plan.tickets)
    return replace(plan, whole=None) if tally.lacks_whole and not is_being_replaced else plan


def _transfers_to_begin(plan: Plan, tally: Vote, *, is_fresh: bool) -> dict[Destination, Snapshot]:
    """Send the newest whole snapshot wherever all ranks are ready to, if two slots stay for the copies.

    With fewer slots in all, a write begins anyway, and the copies pause. Only a snapshot that `is_fresh` is sent,
    because the age of an older one would add to the cost of a dead host until the next transfer.
    """
    wanted = {}
    whole = plan.whole
    if whole is not None:
        may_begin = is_fresh and len(plan.kept()) <= max(1, plan.slot_count - SLOTS_MIN)
        blocks_last_slot = plan.slot_count == 1 and not plan.has_stored
        if (tally.must_store and whole.boundary) or ((may_begin or blocks_last_slot) and _is_write_due(plan, tally)):
            wanted[Destination.STORAGE] = whole
        if may_begin and plan.slot_count >= SLOTS_WITH_PARTNER and tally.partner == Sender.READY:
            wanted[Destination.PARTNER] = whole
    written = plan.delivered.get(Destination.STORAGE)
    if plan.relays and written is not None and written.boundary and tally.partner == Sender.READY:
        wanted[Destination.PARTNER] = written._replace(slot=ON_DISK)
    idle = (place for place in wanted if place not in plan.sending)
    return {place: wanted[place] for place in idle if plan.delivered.get(place) != wanted[place]}


def _is_write_due(plan: Plan, tally: Vote) -> bool:
    """The next write waits until the last one has gone on to the partner."""
    waits = plan.relays and plan.has_stored and Destination.PARTNER in plan.sending
    is_ready = tally.storage == Sender.READY or bool(tally.has_scarce_memory and tally.storage == Sender.RESTING)
    return is_ready and Destination.STORAGE not in plan.sending and not waits


def _open_tickets(plan: Plan, reached: int, *, is_warming_up: bool = False) -> Plan:
    """Add tickets up to the limit. Boundaries that a rank has left behind, or that the stride skips, get none.

    No ticket follows a gap before the vote on its beginning, so that each gap rests on recent measurements.
    """
    limit = min(plan.tickets_max, WARM_UP_TICKETS) if is_warming_up else plan.tickets_max
    while len(plan.tickets) < limit and all(ticket.gap == 1 for ticket in plan.tickets):
        ticket = _ticket_for(plan, max(_next_boundary(plan), reached))
        if ticket.reason is Reason.NO_FREE_SLOT and plan.tickets:
            break  # the next vote may free one in time
        distance = 1 if ticket.boundary + 1 in plan.requested else max(plan.interval, ticket.gap)
        next_copy = plan.next_copy if ticket.slot is None else ticket.boundary + distance
        plan = replace(plan, tickets=(*plan.tickets, ticket), last_ticket=ticket.boundary, next_copy=next_copy)
    return plan


def _next_boundary(plan: Plan) -> int:
    if plan.last_ticket + 1 in plan.requested:
        return plan.last_ticket + 1
    boundary = plan.last_ticket + plan.stride.boundaries
    return max(boundary, plan.next_copy) if plan.gap > 1 else boundary


def _gap_after(plan: Plan, boundary: int) -> int:
    steps = plan.healthy.steps
    return 1 if steps == 1 or boundary + 1 in plan.requested else max(steps, plan.interval)


def _ticket_for(plan: Plan, boundary: int) -> Ticket:
    if not plan.slot_count:
        return Ticket(boundary, None, Reason.NO_MEMORY)
    if plan.is_repeat:
        return Ticket(boundary, None, Reason.REPEAT)
    if boundary < plan.next_copy:
        if plan.slot_count == 1 and plan.interval == ONE_SLOT_INTERVAL:
            return Ticket(boundary, None, Reason.ONE_SLOT)
        if plan.capture_interval > plan.pace.interval:
            return Ticket(boundary, None, Reason.SLOW_CAPTURE)
        return Ticket(boundary, None, Reason.SLOW_COPY if plan.pace.interval > 1 else Reason.TRIAL)
    free = plan.free_slots()
    if not free:
        return Ticket(boundary, None, Reason.NO_FREE_SLOT)
    return Ticket(boundary, free[0], gap=_gap_after(plan, boundary))


def _set_pace(plan: Plan, tally: Vote, *, has_failed: bool) -> Plan:
    """Follow the measured costs. A copy that has failed, or that a write waits for, does not wait for the interval."""
    is_timed = tally.step_us and not plan.has_gaps
    pace = plan.pace.after_step(tally.step_us / 1e6, tally.copy_us / 1e6) if is_timed else plan.pace
    is_awaited = _is_write_due(plan, tally)
    is_planned = plan.has_gaps or any(ticket.slot is not None for ticket in plan.tickets)
    next_copy = plan.last_ticket + 1 if (has_failed or is_awaited) and not is_planned else plan.next_copy
    paced = replace(plan, pace=pace, capture_interval=tally.capture_interval, next_copy=next_copy)
    if paced.interval < plan.interval:
        return replace(paced, planned_interval=plan.promised_steps - 1, planned_until=next_copy - 1)
    if paced.planned_interval > 1 and paced.whole is not None and paced.whole.boundary > paced.planned_until:
        return replace(paced, planned_interval=1)
    return paced
