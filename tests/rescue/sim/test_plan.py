"""Random histories of ranks that follow the real plan: late, slow and dead ones, with scarce memory, in several rounds.

Invariants:

- Never overwritten: each rank has the last whole snapshot of each rank's plan, or all have a newer one.
- The last slot: with one slot, a kill at any moment leaves a whole step in memory or in storage.
- Relayed: only a step that all ranks have written goes from disk to disk.
- Pinned: a slot keeps its shard while it is sent, and while the partners have no newer one.
- As said: ranks that keep in step lose no more steps than the plan promises, unless it has said that memory is short.
- Saves again: ranks that are far apart still have a recent step in common.
- Pays: a healthy job that keeps in step votes at most ten times within a gap, apart from a transfer.
- Requested: ranks that keep in step save the boundary of a request.

Each round changes at random between saving each step, the automatic interval and a given one.
"""

import random
from collections import Counter
from dataclasses import replace
from itertools import pairwise

import pytest

from rdzv.rescue.storage.core import choice
from rdzv.rescue.storage.core.label import Label, Name, Seal
from rdzv.rescue.worker.stores.slots import plan
from rdzv.rescue.worker.stores.slots.announcements import REASONS, describe
from rdzv.rescue.worker.stores.slots.pace import LOOKS, SLOTS_MAX, Pace
from rdzv.rescue.worker.stores.slots.plan import LOOP_TICKETS, Destination, Reason, Sender, Vote, decide, first_plan
from tests.support.mutations import mutated
from tests.support.slow import HUNT, SEED

RANKS, ROUNDS = 3, 3
HOUR_US = 3600 * 10**6
MODES = (
    {},
    {"needs_each_step": False, "healthy_us": HOUR_US // 10},
    {"needs_each_step": False, "healthy_us": HOUR_US},
    {"needs_each_step": False, "interval_us": 5 * 10**6},
)


class Rank:
    def __init__(self, number, slots, first, fitting):
        self.number, self.slots, self.plan, self.fitting = number, slots, first, fitting
        self.reached = self.followed = 0
        self.answers, self.sending = {}, {}
        self.taken = 0  # requests
        self.is_read = True  # its present boundary
        self.has_given_way = False
        self.has_stored = False
        self.has_failed = {}

    def holds(self, slot, step):
        return self.slots[slot] is not None and self.slots[slot].name.step == step


class Round:
    def __init__(self, chance, generation, slots, resumed):
        self.chance, self.generation, self.first_step = chance, generation, resumed or 0
        self.distance = chance.choice((0, 0, 2, 12))  # between the fastest and the slowest rank. 0: votes are in time
        self.copy_s = chance.choice((0.001, 0.001, 0.1))
        self.capture_interval = 1
        self.has_partner = chance.random() < 0.5
        self.has_lost_memory = False
        self.is_regrown = False  # since the last saved step
        self.mode = chance.choice(MODES)
        self.looks = Counter()  # the votes within each gap
        self.requests = []  # one after each decision, as rank 0 of a loop sends them
        fitting = [SLOTS_MAX] * (RANKS - 1) + [chance.choice((1, 1, 2, 3, 3, 4, 8))]
        self.has_own_disks = self.has_partner and chance.random() < 0.5
        self.written = [set() for _ in range(RANKS)]
        self.has_saved = resumed is not None
        first = first_plan(slot_count=SLOTS_MAX, tickets_max=chance.choice((1, LOOP_TICKETS)), resumed_step=resumed)
        self.ranks = [Rank(number, slots[number], first, fitting[number]) for number in range(RANKS)]
        self.votes, self.decisions, self.copied = [{}], [], set()

    def run(self):
        """It ends with the death of a rank, at any moment."""
        for _ in range(self.chance.choice((5, 100, 500))):
            if self.chance.random() < 0.01:
                self.capture_interval = self.chance.choice((1, 4, 8))
            if self.chance.random() < 0.005:
                self.mode = self.chance.choice(MODES)
            if self.chance.random() < 0.001:
                self.give_way(self.chance.choice(self.ranks))
            if self.chance.random() < 0.002:
                self.regrow()
            if self.distance:
                self.drift()
            else:
                self.keep_in_step()
        if self.ranks[0].plan.slot_count > 2 and not (self.has_lost_memory or self.is_regrown):
            assert self.lost_steps() < 90, "Saves again"

    def keep_in_step(self):
        rank = min(self.ranks, key=lambda rank: rank.reached)
        self.step(rank)
        for other in 2 * self.ranks:
            self.talk(other)

    def drift(self):
        rank = self.chance.choices(self.ranks, (6, 2, 2))[0]
        if rank.reached < self.slowest() + self.distance:
            self.step(rank)
        for other in self.chance.choices(self.ranks, k=3):
            self.talk(other)

    def slowest(self):
        return min(rank.reached for rank in self.ranks)

    def whole_step(self):
        names = set.intersection(*({label.name for label in rank.slots if label} for rank in self.ranks))
        return max(names).step if names else 0

    def lost_steps(self):
        return self.first_step + self.slowest() + 1 - self.whole_step()

    def give_way(self, rank):
        rank.slots[:] = [None] * SLOTS_MAX
        rank.has_given_way = self.has_lost_memory = True

    def regrow(self):
        self.is_regrown = True
        for rank in self.ranks:
            rank.fitting = max(rank.fitting, self.chance.choice((3, 5, 8)))

    def step(self, rank):
        rank.reached += 1
        rank.is_read = not rank.plan.skips(rank.reached)
        if not (self.distance or self.has_lost_memory or self.is_regrown) and rank.plan.slot_count > 2:
            assert self.lost_steps() <= rank.plan.promised_steps, "As said"
        self.answer(rank)

    def answer(self, rank):
        ticket = rank.plan.ticket_of(rank.reached)
        if ticket is None or ticket in rank.answers:
            return
        rank.answers[ticket] = ticket.reason
        if ticket.slot is None:
            return
        if not rank.is_read:
            rank.answers[ticket] = Reason.UNREAD
            return
        if ticket.slot >= rank.fitting or rank.has_given_way:
            rank.answers[ticket] = Reason.NO_MEMORY
            return
        rank.slots[ticket.slot] = None
        self.check(rank)
        name = Name(generation=self.generation, number=rank.reached, step=self.first_step + rank.reached, token="")
        rank.slots[ticket.slot] = Label(
            name=name, training="", ranks=(rank.number,), world_size=RANKS, is_portable=False
        )
        self.copied.add(rank.reached)

    def check(self, rank):
        if self.has_lost_memory:
            return
        said = max(other.plan.whole.step if other.plan.whole else 0 for other in self.ranks)
        if any(other.plan.slot_count == 1 for other in self.ranks) or self.is_regrown:
            assert self.whole_step() or set.intersection(*self.written) or not self.has_saved, "The last slot"
        else:
            assert self.whole_step() >= said, "Never overwritten"
        for snapshot in filter(None, (*rank.sending.values(), rank.plan.delivered.get(Destination.PARTNER))):
            assert snapshot.slot == plan.ON_DISK or rank.holds(snapshot.slot, snapshot.step), "Pinned"

    def talk(self, rank):
        if rank.taken < rank.followed and not self.takes_request(rank):
            return
        if rank.followed < len(self.decisions):
            self.follow(rank, self.decisions[rank.followed])
        elif rank.number not in self.votes[-1] and rank.plan.tickets[0].boundary <= rank.reached:
            self.votes[-1][rank.number] = self.vote(rank)
            if len(self.votes[-1]) == RANKS:
                self.decisions.append(decide(rank.plan, self.votes[-1].values()))
                self.votes.append({})
                self.talk(rank)

    def takes_request(self, rank):
        if rank.taken == len(self.requests):
            is_due = rank.number == 0 and rank.plan.tickets[0].boundary <= rank.reached
            if is_due or not rank.plan.has_gaps:
                self.requests.append(range(0))
            elif rank.number == 0 and self.chance.random() < 0.01:
                self.requests.append(range(rank.reached + 1, rank.reached + self.chance.choice((2, 3))))
            else:
                return False
        requested = self.requests[rank.taken]
        rank.taken += 1
        rank.plan = plan.with_request(rank.plan, requested)
        rank.answers = {ticket: answer for ticket, answer in rank.answers.items() if ticket in rank.plan.tickets}
        if requested and not self.distance and rank.plan.free_slots():
            assert rank.plan.may_copy(requested.start), "Requested"
        self.answer(rank)
        return True

    def vote(self, rank):
        ticket = rank.plan.tickets[0]
        whole = rank.plan.whole
        copy_s = self.copy_s * (ticket.boundary - 1 in self.copied)
        if rank.plan.gap > 1 and not (self.distance or rank.plan.sending):
            self.looks[rank.number, whole] += ticket.reason not in (Reason.NONE, Reason.NO_FREE_SLOT, Reason.NO_MEMORY)
            assert self.looks[rank.number, whole] <= LOOKS, "Pays"
        return Vote(
            **self.mode,
            spent_us=30_000,
            mean_step_us=10**6,
            reached=rank.reached,
            failure=rank.answers.get(ticket, Reason.LATE_TICKET),
            step=self.first_step + ticket.boundary,
            lacking_slots=SLOTS_MAX - rank.fitting,
            has_given_way=rank.has_given_way,
            capture_interval=self.capture_interval,
            step_us=int(1e6 * (1 + copy_s)),
            copy_us=int(1e6 * copy_s),
            lacks_stored=not rank.has_stored,
            lacks_whole=whole is not None and not rank.holds(whole.slot, whole.step),
            lacks_own_disk=not self.has_own_disks,
            storage=self.sender(rank, Destination.STORAGE),
            partner=self.sender(rank, Destination.PARTNER) if self.has_partner else Sender.RESTING,
        )

    def sender(self, rank, place):
        if place in rank.sending and self.chance.random() < 0.6:
            return Sender.BUSY
        if snapshot := rank.sending.pop(place, None):
            rank.has_failed[place] = self.chance.random() < 0.1
            if place is Destination.STORAGE and not rank.has_failed[place]:
                self.written[rank.number].add(snapshot.step)
        if rank.has_failed.get(place) and place in rank.plan.sending:
            return Sender.FAILED
        return self.chance.choice((Sender.READY, Sender.RESTING))

    def follow(self, rank, decision):
        if decision.has_saved and rank.plan.slot_count > 2:
            self.is_regrown &= any(other.followed <= rank.followed for other in self.ranks if other is not rank)
        self.has_saved |= decision.has_saved
        rank.has_stored |= Destination.STORAGE in decision.ended and decision.tally.storage != Sender.FAILED
        for snapshot in decision.begun.values():
            assert snapshot.slot != plan.ON_DISK or snapshot.step in set.intersection(*self.written), "Relayed"
        rank.plan = decision.plan
        rank.followed += 1
        rank.sending |= decision.begun
        if decision.tally.has_given_way:
            rank.slots[:] = [None] * SLOTS_MAX
            rank.fitting = decision.plan.slot_count
            rank.answers, rank.has_given_way = {}, False
        elif decision.has_saved and not any(other.has_given_way for other in self.ranks):
            self.has_lost_memory &= bool(decision.plan.sending.keys() - decision.begun.keys())
        rank.answers = {ticket: answer for ticket, answer in rank.answers.items() if ticket in rank.plan.tickets}
        self.answer(rank)


def run_history(seed):
    chance, slots, resumed = random.Random(seed), [[None] * SLOTS_MAX for _ in range(RANKS)], None
    for generation in range(1, ROUNDS + 1):
        present = Round(chance, generation, slots, resumed)
        present.run()
        sources = choice.choose(choice.Found(held=[list(filter(None, own)) for own in slots]))
        resumed = sources and sources.name.step
        assert (resumed or 0) == present.whole_step(), "Never overwritten"
        for own in slots if sources else ():
            own.sort(key=lambda label, name=sources.name: label is None or label.name != name)


def complaints(seeds):
    for seed in seeds:
        try:
            run_history(seed)
        except AssertionError as error:
            yield str(error).partition("\n")[0], seed


def test_no_invariant_is_broken():
    assert list(complaints(range(SEED, SEED + (HUNT or 60)))) == []


BUGS = {
    "a copy takes the last whole snapshot": ((plan.Plan.kept, " | {self.whole}", ""), "Never overwritten"),
    "a step counts that one rank lacks": ((plan._close_ticket, "reason is Reason.NONE and ", ""), "Never overwritten"),
    "a copy takes what is being written": ((plan.Plan.pinned, "*self.sending.values(), ", ""), "Pinned"),
    "a copy takes the step of the partners": ((plan.Plan.pinned, "[of_partners]", "[]"), "Pinned"),
    "two intervals multiply": ((plan._open_tickets, "plan.interval", "plan.interval * plan.pace.interval"), "As said"),
    "a shorter interval counts at once": ((plan._set_pace, "plan.promised_steps - 1", "1"), "As said"),
    "transfers take all slots": ((plan._transfers_to_begin, "plan.slot_count - SLOTS_MIN", "9"), "As said"),
    "the promise lacks the gap": ((plan._open_tickets, "ticket.gap)", "2 * ticket.gap - 1)"), "As said"),
    "ranks vote in each step of a gap": ((plan._ask_in_gap, "+ distance", "+ 1"), "Pays"),
    "a request waits for the gap": ((plan._end_gap, "next_copy=requested.start, ", ""), "Requested"),
    "the last slot needs no write": ((plan.Plan.kept, " and self.has_stored", ""), "The last slot"),
    "a failed write counts": ((plan._end_transfers, "STORAGE in arrived", "STORAGE in ended"), "The last slot"),
    "an unwritten step is relayed": (
        (plan._transfers_to_begin, "plan.delivered.get(Destination.STORAGE)", "whole"),
        "Relayed",
    ),
    "the stride never grows": ((plan.Stride.after, "factor * ", ""), "Saves again"),
}


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name):
    mutation, invariant = BUGS[name]
    with mutated(*mutation):
        assert invariant in (text for text, _ in complaints(range(200)))


def test_a_stop_copies_the_next_step_whatever_the_pace_is():
    slow = replace(first_plan(slot_count=3, tickets_max=1, resumed_step=None), pace=Pace(interval=50), next_copy=50)
    decision = decide(slow, [Vote(reached=1, step=11)])
    assert describe(slow, decision) == (
        "boundary 1 (step 11) is saved; boundary 2 gets no slot: a copy holds its step up (SLOW_COPY); "
        "2 of 3 slots are free"
    )
    assert decide(decision.plan, [Vote(reached=1, is_early=True, must_copy=True)]).plan.tickets == (plan.Ticket(2, 1),)


def healthy_plan(healthy_s, **more):
    """Return the plan after some saved steps of one second, each of which costs 30 ms."""
    present = first_plan(slot_count=3, tickets_max=1, resumed_step=None)
    usual = Vote(needs_each_step=False, healthy_us=healthy_s * 10**6, spent_us=30_000, mean_step_us=10**6)
    usual = usual._replace(**more)
    for _ in range(300):
        present = decide(present, [usual._replace(reached=present.tickets[0].boundary)]).plan
    return replace(present, tickets=present.tickets[-1:]), usual


@pytest.mark.parametrize(
    ("healthy_s", "more", "gap"),
    [
        (599, {}, 1),
        (3600, {}, 14),
        (86_400, {}, 72),
        (30 * 86_400, {}, 300),
        (86_400, {"needs_each_step": True}, 1),
        (0, {"interval_us": 900 * 10**6}, 900),
        (86_400, {"write_interval_us": 10 * 10**6}, 10),
        (3600, {"capture_interval": 64}, 64),
    ],
)
def test_the_interval_is_young_and_dalys_within_its_limits(healthy_s, more, gap):
    present, _ = healthy_plan(healthy_s, **more)
    assert present.tickets[0].boundary - present.whole.boundary == gap
    assert present.promised_steps == gap + 1


@pytest.mark.parametrize("tickets_max", [1, LOOP_TICKETS])
@pytest.mark.parametrize("slows_at", range(500, 600, 7))
@pytest.mark.parametrize("factor", [1, 1.5, 4.4])
def test_by_the_clock_an_interval_holds_when_steps_get_slower(tickets_max, slows_at, factor):
    def clock_us(boundary):
        return round(100_000 * (boundary + (factor - 1) * max(0, boundary - slows_at)))

    present = first_plan(slot_count=3, tickets_max=tickets_max, resumed_step=None)
    saved = [0]
    while (boundary := present.tickets[0].boundary) < 900:
        mean_us = (clock_us(boundary) - clock_us(saved[-1])) // (boundary - saved[-1])
        times = {"mean_step_us": mean_us, "step_us": clock_us(boundary) - clock_us(boundary - 1)}
        decision = decide(present, [Vote(reached=boundary, needs_each_step=False, interval_us=10**7, **times)])
        present = decision.plan
        saved += [boundary] * decision.has_saved
    gaps_s = [(clock_us(later) - clock_us(earlier)) / 1e6 for earlier, later in pairwise(saved) if earlier > 100]
    assert max(gaps_s) <= 10 + 1.2 * (factor - 1)
    assert min(gaps_s) >= 9


def test_a_failed_copy_does_not_wait_for_another_interval():
    present, usual = healthy_plan(86_400)
    boundary = present.tickets[0].boundary
    (ticket,) = decide(present, [usual._replace(reached=boundary, failure=Reason.CHANGED)]).plan.tickets
    assert (ticket.boundary, ticket.reason) == (boundary + 2, Reason.NONE)


@pytest.mark.parametrize("slot_count", [1, 2])
def test_writes_that_take_the_last_free_slot_do_not_lengthen_the_gaps(slot_count):
    """A loop skips a boundary whose ticket has no slot, so its vote looks like that of a late rank."""
    present = first_plan(slot_count=slot_count, tickets_max=LOOP_TICKETS, resumed_step=None)
    usual = Vote(needs_each_step=False, interval_us=10**7, mean_step_us=10**6, lacks_stored=False)
    written_at = 0
    for _ in range(300):
        boundary = present.tickets[0].boundary
        failure = Reason.LATE_TICKET if present.skips(boundary) else Reason.NONE
        idle = Sender.READY if boundary > written_at + 30 else Sender.RESTING
        storage = Sender.BUSY if boundary < written_at else idle
        decision = decide(present, [usual._replace(reached=boundary, failure=failure, storage=storage)])
        present = decision.plan
        if decision.begun:
            written_at = boundary + 25
    assert (present.gap, present.stride.boundaries) == (10, 1)


def test_a_transfer_rests_longer_only_if_it_costs_the_steps_something():
    interval = healthy_plan(86_400)[0].healthy
    assert (interval.rest_s(0.0), interval.rest_s(0.12), interval.rest_s(9)) == (0, 144, 300)
    assert healthy_plan(599)[0].healthy.rest_s(9) == 0


def test_each_reason_has_words():
    assert set(REASONS) == set(Reason)


def shard(*ranks, seal=None):
    name = Name(generation=1, number=1, step=1, token="")
    return Label(name=name, training="", ranks=ranks, world_size=2, is_portable=True, seal=seal and Seal(*seal))


@pytest.mark.parametrize(
    ("other", "fits"), [((1, 2, 3), True), ((9, 2, 3), True), ((1, 9, 3), True), ((9, 9, 3), False), ((1, 2, 9), False)]
)
def test_provisional_shards_are_used_only_if_their_ranks_have_assumed_the_same(other, fits):
    found = choice.Found(held=[[shard(0, seal=(1, 2, 3))], [shard(1, seal=other)]])
    assert (choice.choose(found) is not None) == fits


def test_only_a_confirmed_shard_stands_in_for_a_replica():
    provisional = shard(0, seal=(1, 2, 3))
    assert choice.choose(choice.Found(held=[[provisional], []])) is None
    assert choice.choose(choice.Found(held=[[provisional], [shard(0, 1)]])).in_memory == {0, 1}
    assert choice.choose(choice.Found(held=[[], [shard(0, 1)]])).writers == {1: shard(0, 1)}
