"""What a dead worker and a dead host would cost now, by the messages and the page of a node's first worker. Pure.

The messages may stop while the training goes on, so the page counts the steps since the last one. A script may number
its steps in any way, so no step of the page is ever compared with one of a message.
"""

from __future__ import annotations

import bisect
import statistics
from collections import deque
from dataclasses import dataclass, field, replace
from operator import itemgetter

from rdzv.rescue.worker import messages
from rendezvousd.common.durations import age_text
from rendezvousd.common.risk import Loss, Risk, loss_text

USUAL_STEPS = 2  # the promise, until a message has one
LATE_STEPS = 2  # the message about a snapshot may come this many steps after it
LASTS_S = 60.0  # a broken promise raises the alert after this time of training
LASTS_STEPS = 3  # and after this many steps
SAMPLE_S = 0.5  # between two measurements of the pace; the launcher may read several messages at once
SAMPLES = 9
INSTANTS = 4096  # of past steps

SILENT = "the ranks no longer agree on a snapshot"
NOT_FOLLOWED = "--rescue does not follow this training"


@dataclass(frozen=True, kw_only=True)
class Counters:
    """What the worker's page shows at one instant."""

    at: float
    updates: int = 0  # of all its optimizers
    reported: int | None = None  # grows with the steps that it reports; None: it has reported none


@dataclass
class _Pace:
    """The usual time and updates of a step. Medians leave evaluations out."""

    last: tuple[int, Counters] | None = None
    seconds: deque[float] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    updates: deque[float] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    instants: deque[tuple[int, float]] = field(default_factory=lambda: deque(maxlen=INSTANTS))  # each with its step

    def add(self, step: int, now: Counters) -> None:
        if self.last is not None:
            earlier, then = self.last
            if step <= earlier or now.at < then.at + SAMPLE_S:
                return
            self.seconds.append((now.at - then.at) / (step - earlier))
            self.updates.append((now.updates - then.updates) / (step - earlier))
        self.last = (step, now)
        self.instants.append((step, now.at))

    def ended_at(self, step: int) -> float:
        """Return about when a step has ended, by the nearest later one that is known, or else by the last one."""
        place = bisect.bisect_left(self.instants, step, key=itemgetter(0))
        known, at = self.instants[min(place, len(self.instants) - 1)]
        return at - self.time_of(known - step)

    def time_of(self, steps: int) -> float:
        return steps * statistics.median_low(self.seconds or [0.0])

    def steps_between(self, then: Counters, now: Counters) -> int:
        """An evaluation may report progress, or train a probe. Only a step does both."""
        steps = int((now.updates - then.updates) / max(1.0, statistics.median_low(self.updates or [1.0])))
        return steps if now.reported is None else min(steps, now.reported - (then.reported or 0))


class TrainingRisk:
    """One training, from its message `Armed` on."""

    def __init__(self, now: Counters, *, workers: int, nodes: int) -> None:
        """`workers` and `nodes` are those of the round."""
        self._workers = workers
        self._nodes = nodes
        self._pace = _Pace()
        self._saved: messages.Snapshots | None = None  # None: a survivor would write the step
        self._received = now  # when `_saved` arrived
        self._moved = now  # when its updates were last seen to grow
        self._first_step: int | None = None  # of this round
        self._given_up = ""  # why
        self._broken_since: Counters | None = None

    def note(self, message: messages.Message, now: Counters) -> None:
        """Note a message of the worker."""
        if isinstance(message, messages.Snapshots):
            self._saved = replace(message, finished=max(message.finished, message.in_memory))
            self._received = now
            self._pace.add(self._saved.finished, now)
            if self._first_step is None:
                self._first_step = self._saved.finished
            if not self._broken_promise(now):
                self._broken_since = None
        elif isinstance(message, messages.Sharded) and self._saved is None:
            self._saved = messages.Snapshots(promised_steps=USUAL_STEPS)
        elif isinstance(message, messages.Disarmed):
            self._given_up = f"--rescue has given up: {message.why}" if message.why else NOT_FOLLOWED

    def risk(self, now: Counters) -> Risk:
        """Return what a failure would cost."""
        saved = self._saved
        if now.updates != self._moved.updates:
            self._moved = now
        if self._given_up:
            return Risk(worker=self._loss(0, now), host=self._loss(0, now), why=self._given_up)
        if saved is None:
            worker = Loss(steps=1) if self._workers > 1 else self._loss(0, now)
            return Risk(worker=worker, host=worker if self._nodes > 1 else self._loss(0, now))
        is_silent = self._pace.steps_between(self._received, now) > saved.promised_steps + LATE_STEPS
        why = SILENT if is_silent else saved.why
        return Risk(
            worker=self._loss(saved.in_memory or saved.in_folder, now),
            host=self._loss(saved.beyond_host, now),
            why=why,
            interval_ms=round(1e3 * saved.interval_s),
            cost_us=round(1e6 * saved.cost_s),
        )

    def alert(self, now: Counters) -> str:
        """Return the text of the alert if a promise has been broken for long. Call this every few seconds."""
        broken = self._broken_promise(now)
        if not broken:
            self._broken_since = None
            return ""
        since = self._broken_since = self._broken_since or now
        steps = self._pace.steps_between(since, now)
        trained_s = self._pace.time_of(steps) or now.at - since.at  # a pause gives no chance to save a step
        if steps < LASTS_STEPS or min(trained_s, now.at - since.at) < LASTS_S:
            return ""
        return "; ".join(filter(None, (broken, self.risk(now).why)))

    def _broken_promise(self, now: Counters) -> str:
        saved = self._saved
        if self._given_up:
            return _costs("worker", self._loss(0, now))
        if saved is None:
            return ""
        excess = self._excess(saved.in_memory, saved.promised_steps, now)
        if excess > 0 and self._pace.time_of(excess) >= saved.pause_s:
            return f"{_costs('worker', self._loss(saved.in_memory, now))}, instead of {saved.promised_steps} steps"
        excess_s = self._pace.time_of(self._excess(saved.beyond_host, saved.promised_steps, now))
        if saved.promised_host_s is None or excess_s <= saved.promised_host_s:
            return ""
        promise = age_text(saved.promised_host_s) if saved.promised_host_s else f"{saved.promised_steps} steps"
        return f"{_costs('host', self._loss(saved.beyond_host, now))}, instead of {promise}"

    def _excess(self, step: int, promised_steps: int, now: Counters) -> int:
        """A new round needs time to keep its promise, so only its own steps count."""
        return self._steps_after(max(step, self._first_step or 0), now) - promised_steps - LATE_STEPS

    def _loss(self, step: int, now: Counters) -> Loss:
        """Return the loss if the job went back to this saved step. 0: it has none."""
        steps = self._steps_after(step or self._first_step or 0, now)
        reading_s = self._saved.reading_s if step and self._saved is not None else 0.0
        seconds = self._pace.time_of(steps)
        if step and steps > USUAL_STEPS and self._pace.instants:  # the steps may have become slower
            seconds = max(seconds, self._moved.at - self._pace.ended_at(step))
        return Loss(steps=steps, ms=round(1000 * (seconds + reading_s)), to_checkpoint=not step)

    def _steps_after(self, step: int, now: Counters) -> int:
        finished = 0 if self._saved is None else self._saved.finished
        return max(0, finished + self._pace.steps_between(self._received, now) - step) + 1


def _costs(name: str, loss: Loss) -> str:
    return f"a dead {name} would now cost {loss_text(loss.steps, loss.ms / 1000, to_checkpoint=loss.to_checkpoint)}"
