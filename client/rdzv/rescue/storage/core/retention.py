"""Which saved steps are deleted or marked. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from rdzv.rescue.storage.core.entries import Entry, Life, State, Training, furthest
from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.core.owner import Seeker

SPARED_CHECKPOINTS = 2  # of the size of a snapshot, for which a write leaves room
SPARE_BYTES = 1 << 20  # for the small files of a checkpoint
DEAD_S = 600.0  # without a renewal of its claim, a job is over
KEPT_DAYS = 30
# On a full disk, a training's files go in this order, until the script has room. A spare snapshot goes before the rest.
GIVING_WAY = (".aside", ".dropped", ".before", ".end", ".best", ".pt", ".shards")
GAVE_WAY = "{} is removed, so that the disk has room for the script's own files"


class Medium(Enum):
    """What a training's snapshots are written to."""

    BUCKET = "bucket"
    NETWORK = "network"
    DISK = "disk"
    SCRATCH = "scratch"  # memory, or a container's own layer, whose limit no process can see


class Changes(NamedTuple):
    """What a place does with the snapshots of one training. The marks come first."""

    marked: Sequence[Name] = ()
    state: State = State.IN_USE
    deleted: Sequence[Name] = ()


@dataclass(frozen=True, kw_only=True)
class JobEnd:
    """A job, as a launcher knows it at its exit. Trainings are named by `Training.key`."""

    seeker: Seeker
    has_succeeded: bool
    used: tuple[str, ...] = ()  # by the workers of this node
    listed: tuple[str, ...] = ()  # by the job's other nodes, its lineage or `--rescue-from`
    spared: tuple[str, ...] = ()  # of earlier launches of a command under `--wrap`
    kept: tuple[str, ...] = ()  # of `--rescue-from`, if the job only reads it


class Sweep(NamedTuple):
    finished: list[str]  # the job's own, which its success has made useless
    useless: list[tuple[Training, str]]  # of other jobs, each with the reason
    left_bytes: int  # of other jobs
    old: Sequence[Training] = ()  # those of them that no job has used for KEPT_DAYS


def part_bytes(shard: Label, workers: int, medium: Medium) -> int:
    """Return the bytes of a snapshot for which a node's own folder must have room."""
    return shard.snapshot_bytes if medium is Medium.SCRATCH else min(workers * shard.end, shard.snapshot_bytes)


def room_needed(written_bytes: int) -> int:
    """Return the free bytes that a folder must have before it gets this much of a snapshot."""
    return (1 + SPARED_CHECKPOINTS) * written_bytes


def after_write(entries: Collection[Entry], written: Name, *, is_complete: bool, keeps_spare: bool) -> Changes:
    """A complete snapshot replaces those before it, except one, in case that it turns out to be damaged."""
    if not is_complete:
        return Changes(deleted=[written])
    replaced = [entry for entry in entries if is_replaced_by(entry.name, written)]
    usable = [entry.name for entry in replaced if entry.is_whole and entry.is_in_use]
    spare = sorted(usable)[-1:] if keeps_spare else []
    return Changes(spare, State.SPARE, deleted=[entry.name for entry in replaced if entry.name not in spare])


def is_replaced_by(old: Name, new: Name) -> bool:
    """A snapshot of an earlier round stays until its step is reached, because this round may not have read it.

    A newer one belongs to a later round, if this host was frozen.
    """
    is_ahead = old.generation < new.generation and old.step > new.step
    return (old.generation, old.number) < (new.generation, new.number) and not is_ahead


def for_room(entries: Collection[Entry]) -> Changes:
    """The step before gives way to the script's files and to the next write, without a line."""
    return Changes(deleted=[entry.name for entry in entries if entry.state is State.SPARE])


def set_aside(entries: Collection[Entry], *, is_final: bool) -> Changes:
    """No round resumes from these any longer. `is_final`: the script has gone back on purpose, or cannot be followed.

    Otherwise the daemon suspects the saved step of failing each round; see rendezvousd.core.rescue.
    """
    return Changes([entry.name for entry in entries], State.VOID if is_final else State.ASIDE)


def among_aside(entries: Collection[Entry]) -> Changes:
    """Of the steps that a job has set aside, only the furthest can be taken back, so a disk keeps no earlier one."""
    kept = furthest(entries)
    return Changes(deleted=[entry.name for entry in entries if kept is not None and entry.name.step < kept.name.step])


def take_back(entries: Collection[Entry]) -> Changes:
    """A step that was set aside counts again if the suspicion was wrong, or the job fails before it is passed."""
    aside = furthest(entry for entry in entries if entry.state is State.ASIDE)
    present = furthest(entry for entry in entries if entry.is_in_use)
    if aside is None or not is_further(aside.name.step, None if present is None else present.name.step):
        return Changes()
    return Changes([aside.name], State.IN_USE)


def is_further(step: int | None, other: int | None) -> bool:
    """None stands for no step."""
    return step is not None and (other is None or step > other)


def life_of(*, has_left: bool, idle_s: float) -> Life:
    return Life.OVER if has_left or idle_s > DEAD_S else Life.ALIVE


def at_end(end: JobEnd, trainings: Sequence[Training]) -> Sweep:
    """Return which trainings of a folder or a bucket a job removes when it ends.

    Rule "Saved steps stay": A job deletes only the steps that it has written, continued, or passed as the same run, and
    never those of a live job. Only a success, a later step or a full disk removes an unfinished training.
    Why: Neither another run of a sweep nor a command that is repeated by mistake may cost a run its steps.
    Checked in tests/rescue/sim/test_catalogue.py.
    """
    spared = {*end.spared, *end.kept}
    own = [training for training in trainings if _is_own(end, training) and training.key not in end.kept]
    others = [training for training in trainings if training not in own and training.key not in spared]
    unfinished_jobs = {other.owner.job for other in others if other.size and not other.has_ended}
    reasons = [(training, _why_useless(end, training, own, unfinished_jobs)) for training in others]
    return Sweep(
        finished=sorted({*end.used, *(training.key for training in own)} - {*end.kept}) if end.has_succeeded else [],
        useless=[(training, why) for training, why in reasons if why],
        left_bytes=sum(training.size for training, why in reasons if not why),
        old=[training for training, why in reasons if not why and training.size and _is_old(training)],
    )


def unfinished(end: JobEnd, trainings: Sequence[Training]) -> list[str]:
    """Return the trainings for whose sake a job without a new step ends as if it had been cancelled.

    Rule "Looking destroys nothing": A job that has trained no new step removes no step of an unfinished training, and
    finishes no chain that has one.
    Why: A script that only evaluates the saved weights exits with 0 too.
    Checked in tests/rescue/unit/worker/test_kept.py.
    """
    own = end.seeker.owner

    def is_concerned(training: Training) -> bool:
        is_of_chain = training.owner.chain == own.chain != "" and training.owner.rescue_dir in (None, own.rescue_dir)
        return is_of_chain or training.owner.command == own.command != "" or training.key in (*end.used, *end.listed)

    def has_begun(training: Training) -> bool:
        """A chain also goes on from the script's checkpoint, or from its first step."""
        return training.furthest is not None or (end.seeker.takes_latest and training.course is not None)

    return [
        training.key for training in filter(has_begun, trainings) if not training.has_ended and is_concerned(training)
    ]


def _is_own(end: JobEnd, training: Training) -> bool:
    """A script may skip a training that an earlier job has ended. An interrupted one must be continued to count."""
    if training.key in end.used:
        return True
    if training.key not in end.listed:
        return False
    has_state = training.furthest is not None or training.size > 0
    is_interrupted = training.course is not None and not training.has_ended and has_state
    return training.owner.job == end.seeker.owner.job or not (is_interrupted or training.life is Life.ALIVE)


def _is_old(training: Training) -> bool:
    return training.life is Life.OVER and training.idle_s > KEPT_DAYS * 86400


def _why_useless(end: JobEnd, other: Training, own: Sequence[Training], unfinished_jobs: Collection[str]) -> str:
    """Return why the training of another job can go. Empty: it stays."""
    if other.life is not Life.OVER or other.has_checkpoint or other.owner.job in end.seeker.adopted:
        return ""
    is_needed = other.owner.job in unfinished_jobs or (other.furthest is not None and not other.has_ended)
    if _is_old(other) and other.key not in end.listed and not is_needed:
        return f"no job has used it for {KEPT_DAYS} days"
    owner = end.seeker.owner
    is_same_run = other.owner.command == owner.command and other.owner.rescue_dir in (None, owner.rescue_dir)
    same = [training for training in own if training.course is not None and training.course == other.course]
    if not is_same_run or not same:
        return ""
    if end.has_succeeded:
        return "its training has now succeeded"
    if other.furthest is None:
        return "" if other.size else "it has no saved step"
    is_passed = any(is_further(training.step, other.furthest) for training in same)
    return "this job has saved a later step" if is_passed else ""
