"""How many nodes of a job run each program, so that a job whose nodes agree needs no look at them."""

from __future__ import annotations

from typing import NamedTuple, TypeVar

from immutables import Map
from msgspec import Struct

K = TypeVar("K")


class Version(NamedTuple):
    """One content of a script."""

    role: str
    name: str
    content: str


class ScriptCall(NamedTuple):
    """A script with its arguments, as digests."""

    role: str
    script: str
    arguments: str


class CensusEntry(NamedTuple):
    """What one node adds to the census."""

    version: Version | None = None
    agreed: ScriptCall | None = None  # the members of its last round had this in common
    new: ScriptCall | None = None  # it has never had a seat


NO_ENTRY = CensusEntry()


class Census(Struct, frozen=True):
    versions: Map[Version, int] = Map()
    agreed: Map[ScriptCall, int] = Map()
    new: Map[ScriptCall, int] = Map()

    def moved(self, before: CensusEntry, after: CensusEntry) -> Census:
        """Return the census after the change of a node."""
        if before == after:
            return self
        return Census(
            _moved(self.versions, before.version, after.version),
            _moved(self.agreed, before.agreed, after.agreed),
            _moved(self.new, before.new, after.new),
        )


def _moved(counts: Map[K, int], before: K | None, after: K | None) -> Map[K, int]:
    if before == after:
        return counts
    if before is not None:
        counts = counts.set(before, counts[before] - 1) if counts[before] > 1 else counts.delete(before)
    return counts if after is None else counts.set(after, counts.get(after, 0) + 1)
