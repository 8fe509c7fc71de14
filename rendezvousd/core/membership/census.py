"""How many nodes of a job run each program, so that a job whose nodes agree needs no look at them."""

from __future__ import annotations

from typing import NamedTuple, TypeVar

from immutables import Map
from msgspec import Struct

K = TypeVar("K")


class Version(NamedTuple):
    """One version of a training script: the role that runs it, its file name and a digest of its content."""

    role: str
    name: str
    content: str


class ScriptCall(NamedTuple):
    """The command line of a node: its role, and digests of its script and of its arguments."""

    role: str
    script: str
    arguments: str


class CensusEntry(NamedTuple):
    """The keys under which one node is counted in the job's `Census`: its version of the script, and its command
    line."""

    version: Version | None = None
    agreed: ScriptCall | None = None  # the members of its last round had this in common
    new: ScriptCall | None = None  # it has never had a seat


NO_ENTRY = CensusEntry()


class Census(Struct, frozen=True):
    """How many nodes of a job have each version of a script, and each command line."""

    versions: Map[Version, int] = Map()
    agreed: Map[ScriptCall, int] = Map()
    new: Map[ScriptCall, int] = Map()

    def moved(self, before: CensusEntry, after: CensusEntry) -> Census:
        """Return the counts after one node's entry has changed from `before` to `after`."""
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
