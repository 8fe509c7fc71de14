"""What a node copies when it leaves or arrives, and which step outlives a host. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from rdzv.rescue.storage.core.label import Label, Name, Seal
from rdzv.rescue.storage.core.retention import Medium

PREFETCHED_MAX = 3


class Cover(NamedTuple):
    """The newest whole step of one place."""

    step: int  # 0: none
    outlives_host: bool  # each of its shards is still there when any one host is left out


def storage_outlives_host(medium: Medium, *, is_local: bool, nodes: int) -> bool:
    """A single node always shares its folder with itself, so only the kind of its file system is evidence."""
    return medium is Medium.BUCKET or (not is_local and (nodes > 1 or medium is Medium.NETWORK))


def step_without_host(covers: Iterable[Cover]) -> int:
    """Return the step that the job states as safe from the death of any one host. 0: only its checkpoint is."""
    return max((cover.step for cover in covers if cover.outlives_host), default=0)


def to_write(own: Sequence[Label], agreed_step: int | None, promised: Sequence[Label]) -> list[Name]:
    """Return the snapshots that a leaving node gives to its partner and to storage, the surest first.

    That is one, unless other nodes have not promised theirs.
    `agreed_step`: the last one of which this node knows that all ranks have it. The others may have agreed on a later
    one, and erased it. So a later one is left out only if a rank is known to lack it.
    """
    names, known = sorted({it.name for it in own}, reverse=True), [*own, *promised]
    found: list[Name] = []
    for name in names:
        shards = [it for it in known if it.name == name]
        if not Seal.agree([shard.seal for shard in shards if shard.seal is not None]):
            continue  # no round resumes from it
        have = {rank for it in shards for rank in it.ranks}
        alone = {it.ranks[0] for it in known if len(it.ranks) == 1 and it.name.round_token == name.round_token}
        if len(have) == shards[0].world_size or name.step == agreed_step:
            return [name, *found]
        if alone <= have:
            found.insert(0, name)
    return found


class Vacating(NamedTuple):
    """Indexes into the shards that one rank has of other trainings."""

    needed: list[int]  # by a resume
    written: list[int]  # those of them that no other rank writes


def to_vacate(held: Sequence[Sequence[Label]], *, is_local: bool) -> list[Vacating]:
    """Return what each rank writes before a training overwrites these shards. `is_local`: no disk is shared."""
    shards = [shard for row in held for shard in row]
    trainings = ([shard for shard in shards if shard.training == name] for name in {shard.training for shard in shards})
    names = {name for of_training in trainings for name in to_write(of_training, None, ())}
    writers: dict[object, int] = {}
    found = []
    for rank, row in enumerate(held):
        needed = {index: (shard.name, shard.ranks) for index, shard in enumerate(row) if shard.name in names}
        written = [index for index, key in needed.items() if is_local or writers.setdefault(key, rank) == rank]
        found.append(Vacating(list(needed), written))
    return found


def to_salvage(copies: Iterable[Label], step: int) -> Name | None:
    """Return the snapshot that a survivor writes for its dead partner when the job ends. All partners have `step`."""
    return max((copy.name for copy in copies if copy.name.step == step), default=None)


def to_prefetch(held: Iterable[Label], ranks: Collection[int], world_size: int) -> list[list[Label]]:
    """Return what a newcomer fetches ahead: the snapshots that a peer holds of its whole seat, the newest first.

    These are the stopped step, and the two of which all partners have one.
    """
    found = [shard for shard in held if shard.world_size == world_size and not set(ranks).isdisjoint(shard.ranks)]
    names = sorted({shard.name for shard in found}, reverse=True)
    snapshots = ([shard for shard in found if shard.name == name] for name in names)
    whole = [shards for shards in snapshots if set(ranks) <= {rank for shard in shards for rank in shard.ranks}]
    return whole[:PREFETCHED_MAX]
