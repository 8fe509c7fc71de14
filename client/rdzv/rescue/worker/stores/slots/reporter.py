"""Tell the launcher after each decision what a failure would cost, and the user once."""

from __future__ import annotations

import os
from dataclasses import replace

from rdzv.rescue.storage.core.copying import Cover, step_without_host
from rdzv.rescue.storage.core.label import Label
from rdzv.rescue.worker import job, launcher_link, messages
from rdzv.rescue.worker.stores.slots import cover, pace
from rdzv.rescue.worker.stores.slots.announcements import REASONS
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.plan import Decision, Destination, Plan, Reason, Sender
from rdzv.rescue.worker.stores.slots.sends import LONG_S, LOSS, Sends
from rdzv.rescue.worker.stores.slots.writes import Target, Writes

RELAYED = "a node has too little memory for the copies of partners, so they are kept on the nodes' disks"

stated: list[cover.Setup] = []  # the last one, for a rehearsal


class Reporter:
    def __init__(self, writes: Writes, sends: Sends | None, parts: ShardTensors) -> None:
        self._writes = writes
        self._sends = sends
        self._parts = parts
        self._promised_host_s: float | None = None  # it outlasts its cover, so that the launcher sees it broken
        self._has_stated_cover = False

    def report(self, before: Plan, decision: Decision, whole: Label | None, *, finished: int, reading_s: float) -> None:
        """`whole`: this rank's shard of the newest snapshot."""
        plan = decision.plan
        if plan.is_repeat:  # no step is at risk
            return
        if decision.has_saved and (before.whole is None or not before.whole.boundary):
            launcher_link.send(messages.Copied())
        if whole is not None and not self._has_stated_cover:
            self._has_stated_cover = True
            self._state_cover(plan, whole)
        if plan.slot_count < pace.SLOTS_WITH_PARTNER and self._sends is not None and not self._parts.is_on_two_hosts:
            lost = f"a node has too little memory for the copies of partners. {LOSS}"
            launcher_link.say_once(RELAYED if plan.relays else lost)

        outlets = self._outlets_with_step(plan)
        in_memory = 0 if plan.whole is None else plan.whole.step
        covers = [Cover(outlet.step, outlet.outlives_host) for outlet in outlets]
        covers.append(Cover(in_memory, self._parts.is_on_two_hosts))
        interval_s = plan.healthy.seconds if plan.has_gaps else 0.0
        self._promise(outlets, interval_s, has_failed=decision.tally.partner == Sender.FAILED)
        why = Reason.NONE if decision.reason is Reason.INTERVAL else decision.reason
        if plan.stride.boundaries > plan.gap:
            why = Reason.LATE_TICKET
        report = messages.Snapshots(
            in_memory=in_memory,
            in_folder=self._writes.step,
            beyond_host=step_without_host(covers),
            finished=max(finished, in_memory),
            promised_steps=plan.promised_steps,
            promised_host_s=self._promised_host_s,
            reading_s=reading_s,
            why=REASONS[why],
            interval_s=interval_s,
            cost_s=plan.healthy.cost_s if plan.healthy.is_timed else 0.0,
            is_local=self._writes.is_local,
            pause_s=self._writes.overdue_s if 0 < plan.slot_count < pace.SLOTS else 0.0,
        )
        launcher_link.send(report)

    def _outlets_with_step(self, plan: Plan) -> list[Writes | Sends]:
        """A disk that is too full for its node's own step has also freed the copies of another one."""
        is_at_partners = Destination.PARTNER in plan.delivered and (plan.has_stored or not plan.relays)
        return [self._writes, self._sends] if self._sends is not None and is_at_partners else [self._writes]

    def _promise(self, outlets: list[Writes | Sends], interval_s: float, *, has_failed: bool) -> None:
        """A transfer begins only at a saved step. A partner that has never been reached breaks the usual promise."""
        promises = [outlet.promised_s + interval_s for outlet in outlets if outlet.promised_s is not None]
        if self._parts.is_on_two_hosts:
            promises.append(0)
        if promises:
            self._promised_host_s = min(promises)
        elif has_failed and self._promised_host_s is None:
            self._promised_host_s = LONG_S

    def _state_cover(self, plan: Plan, shard: Label) -> None:
        setup = replace(
            setup_of(shard.end, shard.snapshot_bytes, self._writes.target),
            slots=plan.slot_count,
            puts_off_writes=self._writes.is_put_off,
            steps=plan.promised_steps,
            is_local=self._writes.is_local,
            is_on_two_hosts=self._parts.is_on_two_hosts,
            has_partner=self._sends is not None and self._sends.outlives_host,
        )
        state_cover(setup)
        if job.present().round <= 1 and cover.file_bytes(setup) > cover.LARGE_BYTES:
            launcher_link.say_once(cover.place_line(setup, self._writes.place))


def setup_of(rank_bytes: int, state_bytes: int, target: Target) -> cover.Setup:
    """Return the set-up of this job if it had no slots."""
    nodes = int(os.environ.get("GROUP_WORLD_SIZE", "1"))
    return cover.Setup(
        state_bytes=state_bytes,
        rank_bytes=rank_bytes,
        workers=int(os.environ.get("LOCAL_WORLD_SIZE", "1")),
        nodes=nodes,
        medium=target.medium,
        disk_bytes=target.disk_bytes,
        is_on_two_hosts=nodes > 1,
        interval_s=job.present().interval_s,
        write_interval_s=job.present().write_interval_s,
    )


def state_cover(setup: cover.Setup) -> None:
    stated[:] = [setup]
    if setup.state_bytes > cover.LARGE_BYTES:
        launcher_link.say_once(cover.line(setup))
