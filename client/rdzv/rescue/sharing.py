"""Find out which large tensors are the same on which ranks, and share the work of copying them.

Checksums decide, and neither classes nor placements. The ranks of a node each copy a part of the tensors that all ranks
have, so each node has all of them. Ranks that copy the same elements are *replicas*, and stand in for each other.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor

from rdzv.rescue.guards.replicas import ReplicaVote
from rdzv.rescue.identity import fingerprints
from rdzv.rescue.tensor_keys import OTHER, WEIGHT, Key
from rdzv.state import exchange, shards
from rdzv.state.changes import checksums
from rdzv.state.exchange import Exchange
from rdzv.state.shards import locals_of


@dataclass(frozen=True, kw_only=True)
class Sharing:
    """The result of one comparison, as one rank sees it."""

    own: tuple[Key, ...]  # not all ranks have these elements
    copiers: Mapping[Key, int]  # of the others: the first of the replicas that copy each. All ranks copy the rest
    replicas: tuple[int, ...]
    shard_count: int
    is_uniform: bool  # any rank could write the state of all
    is_portable: bool

    def copied_here(self, found: dict[Key, Tensor]) -> dict[Key, Tensor]:
        first, copiers = self.replicas[0], self.copiers
        return {key: it for key, it in found.items() if copiers.get(key, first) == first} if copiers else found


def compare(
    large: Mapping[Key, Tensor],
    ranks: Exchange,
    *,
    per_rank: Collection[str],
    is_apart: bool,
    vote: ReplicaVote | None = None,
) -> Sharing:
    """All ranks call this. `per_rank`: beginnings of the names of tensors that may differ later. `is_apart`: no other
    rank has the small state of this one. Ranks that lose the `vote` copy none of the common tensors, so a restore gives
    them those of the majority. One with odd shards stays a replica of the majority. Raises Refused."""
    rank, size, starts = exchange.rank(), exchange.size(), tuple(per_rank)
    found, lone = _without_lone(large)
    summed = [it for it in found if it not in lone] if size > 1 else []
    sums = dict(zip(summed, checksums(locals_of(map(found.__getitem__, summed))), strict=True))
    marks = {
        key: int(fingerprints.digest((key, _place_of(it), sums.get(key), key[0].startswith(starts) and rank)), 16)
        for key, it in found.items()
    }
    of_ranks = list(map(set, ranks.values(list(marks.values()))))
    common, vote = set.intersection(*of_ranks), vote or ReplicaVote()
    places = {key: _place_of(it) for key, it in found.items() if shards.is_distributed(it)}
    vote.count(found, {key: it for key, it in marks.items() if key not in places}, of_ranks, ranks)
    weights = (key for key, it in found.items() if key[1] == WEIGHT and not shards.is_distributed(it))
    if any(ranks.values(any(marks[it] not in common and it not in vote.outvoted for it in weights))):
        # Flat shards, stages or experts are equal only by chance, like moments that are still zero.
        common = {it for key, it in marks.items() if key[1] == OTHER and it in common}
    common |= {marks[it] for it in vote.outvoted}
    own = tuple(key for key, it in marks.items() if it not in common or shards.is_distributed(found[key]))
    voted = {it: marks[it] for it in own if _is_chunk(found[it], size)}
    rest = sorted(marks[it] for it in own if it not in voted), is_apart and rank, rank in vote.odd
    vote.count_shards(found, voted, of_ranks, (sorted(set(map(repr, places.values()))), rest), ranks)
    identity = fingerprints.digest((vote.shards, rest))
    is_portable = all(key[1] == OTHER or _is_chunk(found[key], size) for key in own)
    seat = [int(os.environ.get(name, "1")) for name in ("LOCAL_RANK", "LOCAL_WORLD_SIZE")]
    rows = ranks.values((identity, *seat, is_portable, bool(own) or is_apart))
    sizes = {key: found[key].nbytes for key in found.keys() - own if found[key].ndim}
    width = min(row[2] for row in rows) if sizes and not vote.odd_shards else 1
    kinds = [(row[0], row[1] % width) for row in rows]
    order = vote.sound_first(range(size))
    firsts = sorted({kinds[at]: at for at in reversed(order)}.values())
    sound = [it for it in firsts if it not in vote.odd]
    return Sharing(
        own=tuple(dict.fromkeys(own) | lone),
        copiers=dict.fromkeys([*vote.outvoted, *sizes] if vote.odd else (), sound[0]) | divide(sizes, sound),
        replicas=tuple(at for at in order if kinds[at] == kinds[rank]),
        shard_count=len(firsts),
        is_uniform=not any(row[4] for row in rows),
        is_portable=all(row[3] for row in rows),
    )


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


def _place_of(tensor: Tensor) -> object:
    if not shards.is_distributed(tensor):
        return tuple(tensor.shape)
    return tensor.device_mesh.get_coordinate()[-1] if _is_chunk(tensor, exchange.size()) else exchange.rank()


def _without_lone(large: Mapping[Key, Tensor]) -> tuple[dict[Key, Tensor], dict[Key, None]]:
    """Return the tensors to compare, and the shards that no other rank has. These need no checksums, so the first one
    stands for all that are cut in the same way."""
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


def _has_replicas(tensor: Tensor) -> bool:
    return _is_chunk(tensor, exchange.size()) and tensor.device_mesh.shape[-1] < exchange.size()


def _is_chunk(tensor: Tensor, size: int) -> bool:
    return shards.is_chunk(tensor) and tensor.device_mesh.size() == size
