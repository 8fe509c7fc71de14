"""Find out which large tensors are the same on which ranks, and share the work of copying them.

Checksums decide, and neither classes nor placements. The ranks of a node each copy a part of the tensors that all ranks
have, so each node has all of them. Ranks that copy the same elements are *replicas*, and stand in for each other.

A comparison has two parts, so that a loop can update its tensors between them: `survey` reads the tensors and needs no
other rank, and `conclude` needs the other ranks and no tensor. replica_groups.py has its decisions.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial

from torch import Tensor

from rdzv.rescue.worker.guards import replicas
from rdzv.rescue.worker.guards.replicas import Checksums, ReplicaVote, Writes
from rdzv.rescue.worker.identity import fingerprints
from rdzv.rescue.worker.replica_groups import Ballot, NodeRank, Profile, Seat, seats
from rdzv.rescue.worker.tensor_keys import OTHER, WEIGHT, Key
from rdzv.state import exchange, shards
from rdzv.state.changes import checksums
from rdzv.state.exchange import Exchange
from rdzv.state.shards import locals_of
from rdzv.state.tensors import PLAIN

MARK_PRIME = (1 << 48) - 59


@dataclass(frozen=True, kw_only=True)
class Sharing:
    """The result of one comparison, as one rank sees it."""

    own: tuple[Key, ...]  # not all ranks have these elements
    copiers: Mapping[Key, int]  # of the others: the first of the replicas that copy each. All ranks copy the rest
    replicas: tuple[int, ...]
    shard_count: int
    is_uniform: bool  # any rank could write the state of all
    is_portable: bool
    is_on_two_hosts: bool  # each shard has a replica on another host
    division: int  # a checksum of the copiers and of all replicas; 0: each rank copies all its tensors

    def copied_here(self, found: dict[Key, Tensor]) -> dict[Key, Tensor]:
        first, copiers = self.replicas[0], self.copiers
        return {key: it for key, it in found.items() if copiers.get(key, first) == first} if copiers else found


@dataclass(frozen=True, kw_only=True)
class Survey:
    """All that a comparison needs of one rank's tensors."""

    keys: list[Key]
    plain: Checksums  # of those that are no DTensors
    chunks: Checksums  # of the shards that a mesh may replicate
    sizes: dict[Key, int]  # the bytes of the plain ones
    scalars: frozenset[Key]
    ballot: Ballot


def compare(
    large: Mapping[Key, Tensor],
    ranks: Exchange,
    *,
    per_rank: Collection[str],
    is_apart: bool,
    vote: ReplicaVote | None = None,
) -> Sharing:
    """`survey` and `conclude` at once."""
    vote = vote or ReplicaVote()
    return conclude(survey(large, per_rank=per_rank, is_apart=is_apart, writes=vote.writes), ranks, vote)


def survey(large: Mapping[Key, Tensor], *, per_rank: Collection[str], is_apart: bool, writes: Writes) -> Survey:
    """`per_rank`: beginnings of the names of tensors that may differ later. `is_apart`: no other rank has the small
    state of this one. A rank with a shard that no other has is apart too, because none could stand in for it."""
    rank = exchange.rank()
    size = exchange.size()
    starts = tuple(per_rank)
    found, lone = _without_lone(large)
    summed = [key for key in found if key not in lone] if size > 1 else []
    sums = dict(zip(summed, checksums(locals_of(map(found.__getitem__, summed))), strict=True))
    places = {key: _place_of(tensor) for key, tensor in found.items()}
    marks = {
        key: _mark(key, place, rank if key[0].startswith(starts) else None, sums.get(key, 0))
        for key, place in places.items()
    }
    plain = {key: mark for key, mark in marks.items() if type(places[key]) is tuple}
    chunks = {key: mark for key, mark in marks.items() if key not in plain and _is_chunk(found[key], size)}
    other_shards = marks.keys() - plain.keys() - chunks.keys()
    healable = replicas.healable(found, writes) if size > 2 else {}
    ballot = Ballot(
        weights=frozenset(mark for key, mark in plain.items() if key[1] == WEIGHT),
        moments=frozenset(mark for key, mark in plain.items() if key[1] not in (WEIGHT, OTHER)),
        others=frozenset(mark for key, mark in plain.items() if key[1] == OTHER),
        mesh=fingerprints.digest(sorted({repr(places[key]) for key in marks.keys() - plain.keys()})),
        trained_chunks=sum(mark for key, mark in chunks.items() if key[1] != OTHER),
        all_chunks=sum(chunks.values()),
        other_shards=sum(marks[key] for key in other_shards),
        may_heal=replicas.may_heal() and all(key in healable for key in chunks if key[1] == WEIGHT),
        is_portable=all(key[1] == OTHER for key in other_shards),
        is_apart=is_apart or (size > 1 and bool(lone)),
        place=place_on_node(),
    )
    return Survey(
        keys=list(large),
        plain=Checksums(plain, healable),
        chunks=Checksums(chunks, healable),
        sizes={key: found[key].nbytes for key in plain},
        scalars=frozenset(key for key in plain if not found[key].ndim),
        ballot=ballot,
    )


def place_on_node() -> NodeRank:
    return NodeRank(*(int(os.environ.get(name, "1")) for name in ("GROUP_RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE")))


def conclude(
    own: Survey,
    ranks: Exchange,
    vote: ReplicaVote,
    *,
    ballots: Sequence[Ballot] | None = None,
    undivided_bytes: int = 0,
) -> Sharing:
    """Compare the surveys of all ranks. All ranks call this, and it raises Refused on all of them.

    Ranks that lose the `vote` copy none of the common tensors, so a restore gives them those of the majority. One with
    odd shards stays a replica of the majority.

    `ballots`: those of all ranks of a small job, if the caller has them. Sound replicas then need no further exchange.
    `undivided_bytes`: each rank copies all common tensors if they are no larger.
    """
    if ballots is None and not ranks.is_large:
        ballots = ranks.values(own.ballot)
    common = _common_marks(own.ballot, ballots, ranks)
    vote.count(own.plain, common, ranks)
    outvoted = frozenset(own.plain.marks[key] for key in vote.outvoted)
    if outvoted:
        ballots = None  # they do not show which marks are outvoted
    if ballots is None:
        have_own_weights = ranks.any(own.ballot.weights - common - outvoted)
    else:
        have_own_weights = any(ballot.weights - common for ballot in ballots)
    if have_own_weights:  # flat shards, stages or experts are equal only by chance, like moments that are still zero
        common &= own.ballot.others
    common |= outvoted

    shared = {key for key, mark in own.plain.marks.items() if mark in common}
    sizes = {key: own.sizes[key] for key in shared - own.scalars}
    divides = bool(sizes) and (sum(sizes.values()) > undivided_bytes or bool(vote.odd))
    seat_all = partial(seats, divides=divides, odd=vote.odd, shards_were_equal=vote.shards_were_equal)
    if ballots is not None:
        seat = seat_all([ballot.without(common) for ballot in ballots])[ranks.rank()]
    else:
        seat = _seat_from_rank_0(own.ballot.without(common), (divides, vote.odd), seat_all, ranks, vote)
    vote.count_shards(own.chunks, own.ballot.mesh, seat, ranks)

    copiers = dict.fromkeys([*vote.outvoted, *sizes] if vote.odd else (), seat.copiers[0])
    copiers |= divide(sizes, seat.copiers) if divides else {}
    return Sharing(
        own=tuple(key for key in own.keys if key not in shared),
        copiers=copiers,
        replicas=seat.replicas,
        shard_count=seat.shard_count,
        is_uniform=seat.is_uniform,
        is_portable=seat.is_portable,
        is_on_two_hosts=seat.is_on_two_hosts,
        division=int(fingerprints.digest((sorted(copiers.items()), seat.seating)), 16) if copiers else 0,
    )


def _common_marks(own: Ballot, ballots: Sequence[Ballot] | None, ranks: Exchange) -> frozenset[int]:
    if ballots is not None:
        return frozenset.intersection(*(ballot.marks for ballot in ballots))
    marks = own.marks
    of_first = ranks.of_rank_0(list(marks))
    are_lacking = ranks.greatest([mark not in marks for mark in of_first]) if of_first else []
    return frozenset(mark for mark, is_lacking in zip(of_first, are_lacking, strict=True) if not is_lacking)


def _seat_from_rank_0(
    own: Profile, terms: object, seat_all: Callable[[list[Profile]], list[Seat]], ranks: Exchange, vote: ReplicaVote
) -> Seat:
    """Keep the last seats while each rank is still like its replicas, because new ones take linear work."""
    grounds = terms, own.mesh, own.has_own, own.is_apart, own.is_portable
    if vote.seated is not None and ranks.peers is not None:
        old_grounds, seat = vote.seated
        sums = ranks.table((own.own, own.all_chunks))
        is_alike = len({sums[rank] for rank in seat.replicas}) == 1
        if ranks.all(is_alike and old_grounds == grounds and not seat.odd_shards):
            return seat._replace(has_equal_meshes=True)
    seat = ranks.judged(own, seat_all)
    vote.seated = grounds, seat
    return seat


def divide(sizes: Mapping[Key, int], copiers: Sequence[int]) -> dict[Key, int]:
    """Give each tensor to one copier, so that all have about the same number of bytes."""
    loads, found = dict.fromkeys(copiers, 0), {}
    for key in sorted(sizes, key=lambda it: (-sizes[it], it)) if copiers[1:] else ():
        found[key] = min(loads, key=loads.__getitem__)
        loads[found[key]] += sizes[key]
    return found


def placing_of(found: Mapping[Key, Tensor]) -> str:
    """Return a digest of this rank's place in the meshes. Empty: the regions of its shards describe that. Under tensor
    parallelism they do not, because a shard may have gaps."""
    size = exchange.size()
    forms = {shards.placing(it): it for key, it in found.items() if key[1] == WEIGHT and shards.is_distributed(it)}
    odd = {
        repr((it.placements, tuple(it.device_mesh.shape), list(it.device_mesh.get_coordinate() or ())))
        for it in forms.values()
        if not _is_chunk(it, size)
    }
    return fingerprints.digest(sorted(odd)) if odd else ""


def _mark(key: Key, place: Hashable, rank: int | None, checksum: int) -> int:
    """Return a hash of all four. Each tensor has its own factor, so two changes do not cancel in a sum of marks."""
    factor, offset = _coefficients(key, place, rank)
    return (factor * checksum + offset) % MARK_PRIME


@lru_cache(maxsize=1 << 17)
def _coefficients(*description: Hashable) -> tuple[int, int]:
    """Only the checksum of a tensor is new in each comparison."""
    digest = hashlib.sha256(repr(description).encode()).digest()
    return 1 + int.from_bytes(digest[:8], "little") % (MARK_PRIME - 1), int.from_bytes(digest[8:14], "little")


def _place_of(tensor: Tensor) -> Hashable:
    """Return the shape of a plain tensor as a tuple, and for a DTensor the number of this rank's shard."""
    if not shards.is_distributed(tensor):
        return tuple(tensor.shape)
    return tensor.device_mesh.get_coordinate()[-1] if _is_chunk(tensor, exchange.size()) else exchange.rank()


def _without_lone(large: Mapping[Key, Tensor]) -> tuple[dict[Key, Tensor], dict[Key, None]]:
    """Return the tensors to compare, and the shards that no other rank has. These need no checksums, so the first one
    stands for all that are cut in the same way."""
    if set(map(type, large.values())).issubset(PLAIN):
        return dict(large), {}
    found, lone, are_lone = dict[Key, Tensor](), dict[Key, None](), dict[object, bool]()
    for key, it in large.items():
        form = shards.is_distributed(it) and (shards.placing(it), key[1])
        if (is_lone := are_lone.get(form)) is None:
            is_lone, found[key] = are_lone.setdefault(form, bool(form) and not _has_replicas(it)), it
        if is_lone:
            lone[key] = None
        else:
            found[key] = it
    return found, lone


def has_replicated_shards(large: Mapping[Key, Tensor]) -> bool:
    """Return whether a mesh gives some of these shards to several ranks, as under HSDP."""
    return any(shards.is_distributed(tensor) and _has_replicas(tensor) for tensor in large.values())


def _has_replicas(tensor: Tensor) -> bool:
    return _is_chunk(tensor, exchange.size()) and tensor.device_mesh.shape[-1] < exchange.size()


def _is_chunk(tensor: Tensor, size: int) -> bool:
    return shards.is_chunk(tensor) and tensor.device_mesh.size() == size
