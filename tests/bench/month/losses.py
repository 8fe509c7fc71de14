"""The time that a job has lost, from the instants at which it has printed its steps."""

import collections
import itertools
import statistics
from dataclasses import dataclass

from tests.bench.month.record import ROUND_BEGINS, ROUND_IS_OVER
from tests.bench.month.schedule import Kind

PAUSE_STEPS = 2  # a step that takes longer than so many usual ones is a pause
NOTICING, REGROUPING, STARTING, REPEATING = PARTS = ("noticing", "regrouping", "starting", "repeating")


@dataclass(frozen=True)
class Loss:
    """What one incident has cost."""

    kinds: tuple[Kind, ...]
    wait_s: float  # the length of an outage, or the time to detect a hang
    lost_s: float  # without that wait
    repeated_steps: int  # that had been finished
    stalled_s: float  # in which no step was made, not even a repeated one. It includes the wait
    parts: dict[str, float]  # of lost_s and wait_s together, by PARTS. Only the lines of rdzvrun divide them


def first_ends(record):
    """Return the instant at which each step has first ended."""
    ends = {}
    for line in record.lines:
        if line.step:
            ends.setdefault(line.step, line.at)
    return ends


def usual_step_s(record):
    return statistics.median(later - earlier for earlier, later in itertools.pairwise(first_ends(record).values()))


def of_incidents(record):
    """Return the losses in their order. An incident is billed each pause until the next one, whatever its reason."""
    step_s = usual_step_s(record)
    ends = sorted(first_ends(record).items())
    incidents = [list(blows) for _, blows in itertools.groupby(record.blows, lambda blow: blow.step)]
    begins = [blows[0].at for blows in incidents]
    losses = []
    for blows, begin, end in zip(incidents, begins, [*begins[1:], float("inf")], strict=False):
        parts = collections.Counter()
        repeated = set()
        stalled_s = 0.0
        for (step, since), (next_step, until) in itertools.pairwise(ends):
            kept_s = (next_step - step) * step_s
            if begin < until <= end and until - since > PAUSE_STEPS * kept_s:
                lines = [line for line in record.lines if since < line.at < until]
                parts.update(_parts(lines, since, until - kept_s))
                repeated |= {line.step for line in lines if line.step and line.at > since + step_s / 2}
                stalled_s += _stalled_s([since, *(line.at for line in lines if line.step), until], step_s)
        wait_s = sum(blow.wait_s for blow in blows)
        kinds = tuple(dict.fromkeys(blow.kind for blow in blows))
        losses.append(Loss(kinds, wait_s, parts.total() - wait_s, len(repeated), stalled_s, dict(parts)))
    return losses


def _stalled_s(ends, step_s):
    """Return the sum of the pauses between these ends of steps."""
    gaps_s = (later - earlier for earlier, later in itertools.pairwise(ends))
    return sum(gap_s - step_s for gap_s in gaps_s if gap_s > PAUSE_STEPS * step_s)


def _parts(lines, since, until):
    """Divide a pause at the lines that begin its parts."""
    parts = collections.Counter()
    part = NOTICING
    newest_round = 0  # of those that have begun in this pause
    for line in lines:
        now = min(line.at, until)
        parts[part] += now - since
        since = now
        if found := ROUND_BEGINS.match(line.text):
            newest_round = int(found[1])
            part = STARTING
        elif (found := ROUND_IS_OVER.match(line.text)) and int(found[1]) >= newest_round:
            part = REGROUPING
        elif line.step and part == STARTING:
            part = REPEATING
    parts[part] += until - since
    return parts
