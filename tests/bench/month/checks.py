"""What must hold for a month under rdzvrun. Each check reads the record, and yields a line for each violation."""

import collections
import itertools
import re
import statistics

from tests.bench.failure import RESUMED
from tests.bench.month.record import ROUND_BEGINS, ROUND_IS_OVER
from tests.bench.month.schedule import STEPS, Kind

# A new daemon without a backend has never seen the name of a host that does not return.
_LOST = r"^node {host} was lost|^1 of 2 nodes did not return after the daemon was restarted"
# The faults that are missing here must end no round.
CAUSES = {
    Kind.KILL: r"on {host} was killed by SIGKILL",
    Kind.EXCEPTION: r"on {host} exited with code 1",
    Kind.HANG: r"on {host} hangs at wait_for_ever",
    Kind.DEAD: _LOST,
    Kind.SILENT: _LOST,
    Kind.CUT: _LOST,
    Kind.FLAKY: r"on {host} was killed by SIGSEGV",
    Kind.UNFIT: r"^node {host} has a hardware fault.*fallen off the bus",
    Kind.PREEMPTION: r"^node {host} is drained",
    Kind.OUTAGE: r"exited with code 1",
}
_MAY_BE_SAT_OUT = {Kind.CUT}  # if a restart would take longer
REPEATED_MAX = 15  # an older snapshot is no better than a checkpoint
SAMPLES_MIN = 40  # a shorter run is still warming up at its end
GRADUAL_SHARE = 0.2  # of a growth, on each side of the third quarter
NOISE_SHARE = 0.05
NOISE = 2  # MB, descriptors, threads or files


def violations(record):
    if record.error:
        yield record.error
    elif record.side == "ours" and not (record.weights and record.calm_weights):
        yield "the weights were not compared"
    elif record.side == "ours" and record.weights != record.calm_weights:
        yield "the weights differ from those of a run without faults"
    if record.side == "ours":
        yield from _resumes(record)
        yield from _root_causes(record)
        yield from _growth(record)


def _resumes(record):
    """Each later round that trains must go on from a saved step, and so not from a checkpoint or from the start."""
    round_of_host = {}
    steps = collections.defaultdict(set)
    resumed = {}
    for line in record.lines:
        if found := ROUND_BEGINS.match(line.text):
            round_of_host[line.host] = int(found[1])
        elif found := RESUMED.search(line.text):
            resumed[round_of_host[line.host]] = int(found[1])
        elif line.step:
            steps[round_of_host[line.host]].add(line.step)
        elif "resume differs" in line.text:
            yield line.text
    unsaved = record.interval_s / record.schedule.gpu_s if record.interval_s else 0
    for before, number in itertools.pairwise(sorted(steps)):
        first = min(steps[number])
        if number not in resumed or first < resumed[number]:
            yield f"round {number} begins with step {first}, which follows no rescue and no snapshot"
        elif first < max(steps[before]) - REPEATED_MAX - unsaved:
            yield f"round {number} goes back from step {max(steps[before])} to {first}"


def _root_causes(record):
    """Each launcher's cause of each round must name a fault of the present incident, and each fault must be named.

    A launcher prints a cause again if it learns more, so its last line about a round counts.
    """
    last_lines = {}
    for line in record.lines:
        if found := ROUND_IS_OVER.match(line.text):
            last_lines[line.host, found[1]] = (line, found[2])
    unnamed = [blow for blow in record.blows if blow.kind in CAUSES.keys() - _MAY_BE_SAT_OUT]
    for line, cause in last_lines.values():
        earlier = [blow for blow in record.blows if blow.at <= line.at]
        named = [blow for blow in earlier if blow.step == earlier[-1].step and _names(cause, blow)]
        if not named:
            yield f"a wrong cause at {line.at:.0f} s: {line.text}"
        unnamed = [blow for blow in unnamed if blow not in named]
    for blow in unnamed:
        yield f"no cause names the {blow.kind.value} at {blow.at:.0f} s, on {blow.host}"


def _names(cause, blow):
    return blow.kind in CAUSES and re.search(CAUSES[blow.kind].format(host=blow.host), cause)


def levels(samples):
    """Return the medians of the second and of the last quarter. The first quarter has the warm-up."""
    quarter = len(samples) // 4
    return statistics.median(samples[quarter : 2 * quarter]), statistics.median(samples[-quarter:])


def _is_gradual(samples):
    """A single rise is no leak. After a cut link, the veteran may return with a rescue on its disk, and as rank 0."""
    early, late = levels(samples)
    quarter = len(samples) // 4
    middle = statistics.median_low(samples[2 * quarter : -quarter])
    return min(middle - early, late - middle) > (late - early) * GRADUAL_SHARE


def _growth(record):
    count = max(map(len, record.usage.values()), default=0)
    if count < SAMPLES_MIN and record.schedule.steps >= STEPS and not record.error:
        yield f"{count} samples are too few to show a growth"
    for name, samples in record.usage.items():
        if len(samples) >= SAMPLES_MIN:
            early, late = levels(samples)
            if late > early * (1 + NOISE_SHARE) + NOISE and _is_gradual(samples):
                yield f"{name} has grown from {early:g} to {late:g}"
