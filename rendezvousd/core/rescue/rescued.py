"""Note what was rescued of each round, and explain it to people (Going back, History)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.model import HAS_SNAPSHOTS, Rescued
from rendezvousd.core.job import Job

ROUNDS_MAX = 16  # a round that goes back asks for the last one with steps
NO_SURVIVOR = "no surviving worker was in a training that can be rescued"


def note(job: Job, number: int, reported: Rescued) -> Job:
    """Record what a node has `reported` about the rescue of the round `number`, if that says more than the job knows. A
    saved step counts before a failed write, and that before the reason of a node that had nothing to write."""
    rounds = job.rescue.rescued
    if number in rounds and _weight(reported) <= _weight(rounds[number]):
        return job
    rounds = rounds.set(number, reported)
    return replace(
        job, rescue=replace(job.rescue, rescued=rounds if len(rounds) <= ROUNDS_MAX else rounds.delete(min(rounds)))
    )


def _weight(it: Rescued) -> tuple[bool, int, bool, bool]:
    return it.saved, it.step, it.was_tried, bool(it.why_not)


def describe(job: Job, number: int) -> str:
    """Return for people what `--rescue` has saved of the finished round `number`, such as "step 8 was rescued". Empty:
    the job has no `--rescue`, or no node has reported it."""
    if (it := job.rescue.rescued.get(number)) is None:
        return ""
    if not it.saved and it.why_not in ("", HAS_SNAPSHOTS) and job.rescue.ended_round == number:
        return "its training had ended"
    if not it.saved and it.why_not == HAS_SNAPSHOTS:
        return "its last saved step is in the nodes' memory"
    if not it.saved:
        return f"nothing was rescued: {it.why_not or NO_SURVIVOR}"
    reached = job.status.reached  # all workers have finished the step of an agreed stop
    step = it.step or (reached.step if reached is not None and reached.round == number else 0)
    place = " in the nodes' memory" if it.why_not == HAS_SNAPSHOTS else ""
    return f"step {step} was rescued{place}" if step else f"its last step was rescued{place}"


def note_ended_round(job: Job, number: int) -> Job:
    """Remember that the last step of round `number` has ended a training, so that round had nothing to rescue."""
    is_new = job.rescue.ended_round < number <= job.watermark.round
    return replace(job, rescue=replace(job.rescue, ended_round=number)) if is_new else job
