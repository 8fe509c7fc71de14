"""Decide which ranks stand in for each other, from the checksums of their tensors. Pure.

A *mark* is a random number of 48 bits that stands for one tensor with its elements. So a sum of marks stands for a set.
"""

from __future__ import annotations

import zlib
from collections import Counter, defaultdict
from collections.abc import Container, Hashable, Sequence
from typing import NamedTuple

from rdzv.state import exchange

REPLICAS_MAX = 8  # of one shard in a large job. They get each other's small state in each step
COPIERS_MAX = 64  # among which the common tensors are divided


class NodeRank(NamedTuple):
    node: int
    local_rank: int
    local_size: int


class Profile(NamedTuple):
    """A `Ballot` without the common tensors. Its size does not depend on their number."""

    own: int  # the sum of the marks of all other tensors, apart from the chunks
    has_own: bool  # with the chunks
    mesh: str
    trained_chunks: int
    all_chunks: int
    may_heal: bool
    is_portable: bool
    is_apart: bool
    place: NodeRank


class Ballot(NamedTuple):
    """What the other ranks need to know of one rank's tensors. *Chunks* are shards that a mesh may replicate."""

    weights: frozenset[int]  # the marks of the tensors that are no DTensors, by their kind
    moments: frozenset[int]
    others: frozenset[int]
    mesh: str  # its place in the meshes
    trained_chunks: int  # sums of marks
    all_chunks: int
    other_shards: int
    may_heal: bool  # a majority may replace its chunks
    is_portable: bool  # another number of ranks could load its shards
    is_apart: bool  # no other rank has its small state
    place: NodeRank

    @property
    def marks(self) -> frozenset[int]:
        return self.weights | self.moments | self.others

    def without(self, common: frozenset[int]) -> Profile:
        own = sum(self.marks - common) + self.other_shards
        return Profile(
            own=own,
            has_own=bool(own or self.all_chunks),
            mesh=self.mesh,
            trained_chunks=self.trained_chunks,
            all_chunks=self.all_chunks,
            may_heal=self.may_heal,
            is_portable=self.is_portable and self.weights <= common and self.moments <= common,
            is_apart=self.is_apart,
            place=self.place,
        )


class Seat(NamedTuple):
    """The result for one rank. All fields but the first are the same for all; see `sharing.Sharing`."""

    replicas: tuple[int, ...]
    copiers: tuple[int, ...]  # the ranks among which the common tensors are divided
    seating: int  # a checksum of the replicas of all ranks
    shard_count: int
    is_uniform: bool
    is_portable: bool
    is_on_two_hosts: bool
    odd_shards: frozenset[int]
    has_equal_groups: bool  # ranks that are alike in all else have the same trained chunks
    has_equal_meshes: bool  # so have all ranks with one place in the meshes


def seats(profiles: Sequence[Profile], *, divides: bool, odd: Container[int], shards_were_equal: bool) -> list[Seat]:
    """Return the seat of each rank.

    `divides`: the ranks of a node each copy a part of the common tensors, so they are no replicas of each other.
    `odd`: the ranks whose common tensors are outvoted. `shards_were_equal`: earlier, so a minority may now be healed.
    """
    groups = [(own.mesh, own.own, rank if own.is_apart else None, rank in odd) for rank, own in enumerate(profiles)]
    chunks = [(own.trained_chunks, own.all_chunks) for own in profiles]
    sizes = Counter(groups)
    votes = Counter(zip(groups, chunks, strict=True))
    majority = {group: value for (group, value), count in votes.items() if 2 * count > sizes[group]}
    differing = frozenset(
        rank for rank, group in enumerate(groups) if group not in majority or majority[group][0] != chunks[rank][0]
    )
    heals = shards_were_equal and len(majority) == len(sizes) and all(own.may_heal for own in profiles)
    odd_shards = differing if heals else frozenset()
    for rank in odd_shards:
        chunks[rank] = majority[groups[rank]]

    width = min(own.place.local_size for own in profiles) if divides and not odd_shards else 1
    parts = [own.place.local_rank % width for own in profiles]
    replicas = replicas_of(list(zip(groups, chunks, parts, strict=True)), last=odd_shards)
    shards = sorted(set(replicas))
    of_meshes = {(own.mesh, own.trained_chunks) for own in profiles}
    seat = Seat(
        replicas=(),
        copiers=tuple(shard[0] for shard in shards if shard[0] not in odd)[:COPIERS_MAX],
        seating=zlib.crc32(repr(shards).encode()),
        shard_count=len(shards),
        is_uniform=not any(own.has_own or own.is_apart for own in profiles),
        is_portable=all(own.is_portable for own in profiles),
        is_on_two_hosts=all(len({profiles[rank].place.node for rank in shard}) > 1 for shard in shards),
        odd_shards=odd_shards,
        has_equal_groups=not differing,
        has_equal_meshes=len(of_meshes) == len({mesh for mesh, _ in of_meshes}),
    )
    return [seat._replace(replicas=own) for own in replicas]


def replicas_of(kinds: Sequence[Hashable], last: Container[int] = ()) -> list[tuple[int, ...]]:
    """Return the replicas of each rank: those of its kind. The first one writes their shard, so `last` come last.

    A large job splits each kind into groups of at most REPLICAS_MAX. Their ranks are as far apart as they can be,
    because neighbours share a host or a rack.
    """
    of_kind = defaultdict(list)
    for rank in sorted(range(len(kinds)), key=last.__contains__):
        of_kind[kinds[rank]].append(rank)
    replicas: dict[int, tuple[int, ...]] = {}
    for members in of_kind.values():
        count = -(-len(members) // REPLICAS_MAX) if len(kinds) > exchange.SMALL_JOB else 1
        for first in range(count):
            group = tuple(members[first::count])
            replicas |= dict.fromkeys(group, group)
    return [replicas[rank] for rank in range(len(kinds))]
