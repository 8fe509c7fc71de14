"""What a place lists, and how it answers. Pure."""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Generic, TypeVar

from rdzv.rescue.storage.core import choice
from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.core.owner import Owner

T = TypeVar("T")


class State(enum.Enum):
    IN_USE = enum.auto()
    SPARE = enum.auto()  # in use, but only the step before the newest one, so it gives way first
    ASIDE = enum.auto()  # this job has set it aside, and may take it back
    VOID = enum.auto()  # no round resumes from it


@dataclass(frozen=True, kw_only=True)
class Entry:
    """One snapshot in one place."""

    name: Name
    shards: tuple[Label, ...] = ()  # those that can be read
    is_whole: bool = False  # the place has all shards that it should have
    state: State = State.IN_USE
    damage: tuple[str, ...] = ()  # a line for each shard that is there, but cannot be used

    @property
    def is_in_use(self) -> bool:
        return self.state in (State.IN_USE, State.SPARE)


class Life(enum.Enum):
    """What the files of a training show of its job."""

    ALIVE = enum.auto()
    OVER = enum.auto()
    UNKNOWN = enum.auto()


@dataclass(frozen=True, kw_only=True)
class Training:
    """One training in a folder or a bucket."""

    key: str  # its name in that place
    owner: Owner
    course: object  # see `course_of`
    has_ended: bool
    step: int | None  # that a later job would get
    furthest: int | None  # also if it is set aside
    size: int  # bytes of its saved steps
    life: Life
    idle_s: float = 0.0  # since a job has last used it; 0: unknown
    has_checkpoint: bool = False  # a file of the script, which a rescue has replaced


@dataclass(frozen=True)
class Doubt:
    """A place has not answered, so a saved step may be there."""

    line: str  # with the place and its error
    is_definite: bool = False  # a refusal, which no wait would change
    step: int | None = None  # that is known to be there


@dataclass(frozen=True)
class Answer(Generic[T]):
    """*Present* has a value, *unknown* has a doubt, and *absent* has neither."""

    value: T | None = None
    doubt: Doubt | None = None


def entries_of(shards: Iterable[Label]) -> list[Entry]:
    """Return the snapshots of these shards, the oldest first."""
    found = defaultdict(list)
    for shard in shards:
        found[shard.name].append(shard)
    return [
        Entry(name=name, shards=tuple(row), is_whole=choice.is_complete(row)) for name, row in sorted(found.items())
    ]


def shards_in_use(entries: Iterable[Entry]) -> list[Label]:
    return [shard for entry in entries if entry.is_in_use for shard in entry.shards]


def best(entries: Collection[Entry]) -> Entry | None:
    """Return the snapshot that a round would choose if it had only this place."""
    whole = {entry.name: entry for entry in entries if entry.is_whole and entry.is_in_use}
    return next(map(whole.get, choice.best_first(whole)), None)


def furthest(entries: Iterable[Entry]) -> Entry | None:
    """Return the whole snapshot with the greatest step, in any state."""
    whole = (entry for entry in entries if entry.is_whole)
    return max(whole, key=lambda entry: (entry.name.step, entry.name), default=None)
