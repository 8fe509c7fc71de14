"""Whose a saved step is, and whose steps a job may continue. Pure."""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, NamedTuple

RENEW_S = 30.0  # between two signs of a job's life
IDLE_RENEW_S = 240.0  # the same without a seat. Such a launcher may be all that a crash has left of its job
WATCH_S = RENEW_S + 10.0
WATCHES = 2  # in a row must show a run alive, because one that is being stopped may give a last sign
FORMER_RUNS_MAX = 32


@dataclass(frozen=True, kw_only=True)
class Owner:
    """The job that has last trained a training. A record has these fields. An empty one is not known, or not given."""

    job: str = ""  # its uid
    chain: str = ""  # the same for all runs of its command
    relative_chain: str = ""  # the same in any working directory
    lineage: str = ""  # the same for a scheduler's job and its requeues. Under `--rescue-from=latest`, the chain
    run: str = ""  # a digest of its `--rdzv-id`
    command: str = ""  # a digest of the command, the scheduler's job and the run id
    rescue_dir: str | None = None  # a folder or a bucket; None: not recorded, so it fits any job
    named: str | None = None  # the training of its `--rescue-from`; None: the same
    former_runs: str = ""  # earlier values of `run` that have left no step in this training, with spaces between them

    def succeeding(self, last: Owner, *, has_resumed: bool) -> Owner:
        """Return this job as the owner of a training that `last` has had."""
        runs = last.former_runs.split() if has_resumed else [*last.former_runs.split(), last.run]
        runs = [run for run in runs if run not in ("", self.run)]
        return replace(self, former_runs=" ".join(runs[-FORMER_RUNS_MAX:]))

    @property
    def of_all_requeues(self) -> str:
        """A text that only this job and its requeues with the same run id have."""
        return f"{self.lineage or self.job}{self.run}{self.rescue_dir or ''}"

    @staticmethod
    def of(record: Mapping[str, Any]) -> Owner:
        found = {field.name: record.get(field.name) for field in fields(Owner)}
        return Owner(**{name: value for name, value in found.items() if isinstance(value, str)})


@dataclass(frozen=True, kw_only=True)
class Seeker:
    """A job that looks for saved steps."""

    owner: Owner
    continues: bool = False  # an earlier job may have had its lineage
    takes_latest: bool = False
    is_known_run: bool = False  # its lineage has seen its run id, or may have
    adopted: tuple[str, ...] = ()  # the jobs of the trainings that `adopted` has returned
    living: tuple[str, ...] = ()  # see `living_runs`


class Kin(enum.Enum):
    """What a training is to a job."""

    OWN = enum.auto()
    NAMED = enum.auto()  # by `--rescue-from`
    CONTINUED = enum.auto()  # by a requeue or in a chain
    OTHER = enum.auto()  # it counts only if the script asks for the newest checkpoint of its output folder
    ELSEWHERE = enum.auto()  # it belongs to another `--rescue-dir` or to a live job, and never counts

    @property
    def goes_on(self) -> bool:
        return self in (Kin.OWN, Kin.NAMED, Kin.CONTINUED)


class Listed(NamedTuple):
    """A row of a lineage's index. One without a training only shows that the lineage has seen the run id."""

    training: str
    job: str
    run: str
    renewed_at: float = 0.0  # the Unix time of the training's last sign of life; 0: its job has left


class Recalled(NamedTuple):
    trainings: list[str]
    is_known_run: bool


def kin_of(seeker: Seeker, other: Owner, *, is_listed: bool, is_inside: bool, is_moved: bool = False) -> Kin:
    """Return what a training is to a job. `is_listed`: by `recall`. `is_inside`: it is in the job's `--rescue-dir`.
    `is_moved`: it was copied or moved to its place, maybe together with the script.

    Rule "One owner": A job continues its own steps, those that `--rescue-from` names, and those of its lineage within
    its `--rescue-dir`. If the lineage has seen its run id, it continues only the steps of that id. A new id
    continues no run that is still alive, and a training that it begins afresh is lost to the earlier id.
    Why: The runs of a sweep may differ in nothing that a fingerprint shows, and would succeed with wrong weights.
    Checked in tests/rescue/sim/test_catalogue.py.
    """
    own = seeker.owner
    if other.job == own.job:
        return Kin.OWN
    if other.job in seeker.adopted:
        return Kin.NAMED
    if other.run in seeker.living or not (is_listed or is_inside or other.rescue_dir in (None, own.rescue_dir)):
        return Kin.ELSEWHERE
    if own.run in other.former_runs.split():
        return Kin.OTHER
    is_requeued = seeker.continues and bool(own.lineage) and other.lineage == own.lineage
    has_come_along = is_moved and other.relative_chain == own.relative_chain != ""
    is_chained = seeker.takes_latest and (other.chain == own.chain or has_come_along)
    is_same_run = is_listed or other.run == own.run or not seeker.is_known_run
    has_same_origin = not own.named or other.named in (None, own.named)
    return Kin.CONTINUED if (is_requeued or is_chained) and is_same_run and has_same_origin else Kin.OTHER


def watch_s(run: str, index: Sequence[Listed], now: float) -> float:
    """Return the time until each run that this one could disturb has shown life again, unless it has crashed."""
    last = max((row.renewed_at for row in _of_other_ids(run, index)), default=0.0)
    return max(0.0, min(WATCH_S, last + WATCH_S - now))


def living_runs(run: str, before: Sequence[Listed], after: Sequence[Listed]) -> tuple[str, ...]:
    """Return the run ids that have shown life between two readings of the index. They run beside this one."""
    seen = {row.training: row.renewed_at for row in sorted(before, key=lambda row: row.renewed_at) if row.renewed_at}
    renewed = (row for row in _of_other_ids(run, after) if row.renewed_at > seen.get(row.training, row.renewed_at))
    return tuple(sorted({row.run for row in renewed}))


def _of_other_ids(run: str, index: Sequence[Listed]) -> list[Listed]:
    """Only a new id continues the training of another id."""
    is_new = bool(run) and all(row.run != run for row in index)
    return [row for row in index if is_new and row.run and row.training]


def recall(run: str, index: Sequence[Listed], *, is_partial: bool = False, living: Collection[str] = ()) -> Recalled:
    """Return the trainings of a lineage that a job with this run id continues, in their order.

    A new id gets all, because many requeues draw a random one. A known id gets what it has trained or continued.
    `is_partial`: a part of the index cannot be read, so no id is surely new.
    """
    in_use = {row.training for row in index if row.run in living} - {""}
    index = [row for row in index if row.training not in in_use]
    own = [row for row in index if run and row.run == run]
    is_known = bool(own) or (bool(run) and is_partial)
    if is_known:
        trainings = {row.training for row in own} - {""}
        up_to_own = index[: max(map(index.index, own), default=-1) + 1]
        jobs = {row.job for row in up_to_own if row.training in trainings}
        index = [row for row in index if row.job in jobs]
    return Recalled(list(dict.fromkeys(row.training for row in index if row.training)), is_known_run=is_known)


def adopted(named: str, records: Mapping[str, Mapping[str, Any]], key: str) -> dict[str, str]:
    """Return the trainings that `--rescue-from` stands for, with their jobs.

    `records`: of all that the last job of the named training has known. `key`: see `Owner.named`. A script needs the
    ends of its earlier trainings too. An interrupted training of any other job is a rival.
    """
    if named not in records:
        return {}
    found = {}
    for training, record in records.items():
        owner = Owner.of(record)
        is_rival = "identity" in record and not record.get("has_ended") and owner.job != Owner.of(records[named]).job
        if not is_rival or owner.named == key:
            found[training] = owner.job
    return found


def course_of(record: Mapping[str, Any]) -> object:
    """Return what shapes a training. One command may run different ones, by its environment. None: it is not known."""
    identity = record.get("identity")
    if not isinstance(identity, dict):
        return None
    is_seeded = "seeds" in identity.get("details", ())  # otherwise each job begins with other weights
    course = [identity.get(name) for name in ("shapes", "layers", "order", "settings", "details", "script")]
    return [*course, identity.get("weights")] if is_seeded else course
