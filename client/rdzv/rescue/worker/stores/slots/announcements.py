"""Put the decisions of the plan into words: lines for the user, the debug log, and reports to the launcher."""

from __future__ import annotations

import logging

from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.stores.slots import pace
from rdzv.rescue.worker.stores.slots.plan import Decision, Plan, Reason

FAR_STRIDE = 4
FAR_APART = (
    "the ranks are several steps apart, and none waits for another, so --rescue saves fewer steps. "
    "rdzvctl status shows what a failure would cost"
)
HEALTHY = (
    "the job has trained for ten minutes without a fault, so it saves fewer steps from now on. A failure repeats "
    "seconds at first, and up to five minutes after some days (--rescue-interval)"
)
NO_SLOT = "no step is copied now, so a failure goes back to the last write or checkpoint"
REASONS = {
    Reason.NONE: "",
    Reason.SLOW_COPY: "a copy holds its step up",
    Reason.TRIAL: "a trial measures the cost of a copy",
    Reason.SLOW_CAPTURE: "the small state exceeds the budget of a step",
    Reason.NO_FREE_SLOT: "no slot is free until a write ends",
    Reason.UNREAD: "the script changes tensors before they are read",
    Reason.LATE_TICKET: "the ranks are several steps apart",
    Reason.OTHER_TENSORS: "the ranks have yet to compare their tensors",
    Reason.CHANGED: "the script changes tensors during their copy",
    Reason.NOT_FINITE: "the weights are not finite",
    Reason.NO_MEMORY: "a node is short of memory",
    Reason.ERROR: "a copy has failed",
    Reason.INTERVAL: "the interval has not passed",
    Reason.ONE_SLOT: "a node has memory for only one copy of its shards",
    Reason.REPEAT: "the training had ended, and a later one has the slots",
}


class Announcer:
    """Prints a line on rank 0 whenever a failure would cost more than the job has said so far."""

    def __init__(self) -> None:
        self._interval = 1  # of the last line

    def announce(self, before: Plan, decision: Decision) -> None:
        if launcher_link.log.isEnabledFor(logging.DEBUG):
            launcher_link.log.debug("rdzv: %s", describe(before, decision))
        plan = decision.plan
        if decision.tally.has_given_way:
            launcher_link.log_on_rank_0(
                "a node has run short of memory, so the slots with the copies of its shards are freed"
            )
        if before.slot_count > plan.slot_count == pace.SLOTS_MIN:
            launcher_link.log_on_rank_0(
                f"a node has memory for only {plan.slot_count} copies of its shards, so copies pause during a write to "
                "the folder. A failure then also repeats the steps of that pause"
            )
        if before.slot_count and plan.slots_max and not plan.slot_count:
            launcher_link.log_on_rank_0(NO_SLOT)
        if before.slot_count != plan.slot_count == 1:
            self._interval = plan.lasting_interval
            launcher_link.log_on_rank_0(
                f"{REASONS[Reason.ONE_SLOT]}, so one step in {self._interval} is copied, and none during a write. A "
                "kill during a copy goes back to the last write"
            )
        elif before.slot_count < min(plan.slot_count, pace.SLOTS_WITH_PARTNER):
            launcher_link.log_on_rank_0(f"each node now has memory for {plan.slot_count} copies of its shards")
        if plan.gap > 1 and plan.healthy.given_s is None:
            launcher_link.say_once(HEALTHY)
        if plan.stride.boundaries >= FAR_STRIDE:
            launcher_link.say_once(FAR_APART)
        if plan.lasting_interval > self._interval or plan.pace.interval != before.pace.interval:
            self._interval = plan.lasting_interval
            launcher_link.log_on_rank_0(
                f"{_cause_of_interval(plan)}, so one step in {self._interval} is copied. A failure repeats up to "
                f"{self._interval + 1} steps"
            )


def describe(before: Plan, decision: Decision) -> str:
    """Return a decision as one line."""
    plan = decision.plan
    parts = []
    if decision.closed is not None:
        result = "is saved" if decision.has_saved else f"is not saved: {_named(decision.reason)}"
        step = f" (step {decision.tally.step})" if decision.tally.step else ""
        parts.append(f"boundary {decision.closed.boundary}{step} {result}")
    for place, snapshot in decision.ended.items():
        result = "has reached" if plan.delivered.get(place) == snapshot else "has not reached"
        parts.append(f"step {snapshot.step} {result} the {place.value}")
    parts += [f"step {snapshot.step} goes to the {place.value}" for place, snapshot in decision.begun.items()]
    last = before.last_ticket
    for ticket in (ticket for ticket in plan.tickets if ticket not in before.tickets):
        if ticket.boundary > last + 1:
            why = Reason.INTERVAL if plan.gap > 1 else Reason.LATE_TICKET
            parts.append(f"boundaries {last + 1} to {ticket.boundary - 1} get no ticket: {_named(why)}")
        slot = f"no slot: {_named(ticket.reason)}" if ticket.slot is None else f"slot {ticket.slot}"
        parts.append(f"boundary {ticket.boundary} gets {slot}")
        last = ticket.boundary
    return "; ".join([*parts, f"{len(plan.free_slots())} of {plan.slot_count} slots are free"])


def _named(reason: Reason) -> str:
    return f"{REASONS[reason]} ({reason.name})"


def _cause_of_interval(plan: Plan) -> str:
    if plan.capture_interval > plan.pace.interval:
        return REASONS[Reason.SLOW_CAPTURE]
    cost_ms = max(0.0, 1e3 * plan.pace.cost_s)
    return f"a copy of the shards holds a step of {1e3 * plan.pace.step_s:.0f} ms up for {cost_ms:.0f} ms"
