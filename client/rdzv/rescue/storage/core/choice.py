"""Which snapshot a round resumes from, and how its shards reach their ranks. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from rdzv.rescue.storage.core.label import Label, Name, Seal
from rendezvousd.common.partners import Peer


@dataclass(frozen=True, kw_only=True)
class Generations:
    """What the folder has recorded of a training. `seen` is the last generation of the shards at hand."""

    last: int = 0
    dropped: int = 0

    def after_begin(self, seen: int) -> Generations:
        return Generations(last=max(self.last, seen) + 1, dropped=self.dropped)

    def after_drop(self, seen: int) -> Generations:
        return Generations(last=max(self.last, seen), dropped=max(self.last, seen))

    def kept(self, labels: Iterable[Label]) -> list[Label]:
        """Return the shards that are not dropped.

        Rule "Dropped for good": Each round records a generation that is greater than all before. A drop records the
        last one, and no round resumes from a snapshot of that generation or an earlier one.
        Why: A node that sits out keeps its slots, and returns with snapshots that the job has dropped or overtaken.
        Checked in tests/rescue/sim/test_shards.py.
        """
        return [it for it in labels if it.name.generation > self.dropped]


class Offered(NamedTuple):
    """A shard that any rank can fetch through its mover."""

    shard: Label
    peer: Peer | None  # that has it in memory; None: the bucket has it


@dataclass(frozen=True, kw_only=True)
class Found:
    """The shards of one training at the beginning of a round."""

    held: Sequence[Sequence[Label]]  # in the slots of each rank
    filed: Sequence[Label] = ()
    promised: Sequence[Label] = ()  # in the slots of a launcher that writes them to the folder if it is left out
    offered: Sequence[Offered] = ()
    is_local: bool = False  # a rank can read only its own files

    def all(self) -> list[Label]:
        return [
            *(it for row in self.held for it in row),
            *self.filed,
            *self.promised,
            *(offer.shard for offer in self.offered),
        ]

    def without_dropped(self, generations: Generations) -> Found:
        kept = generations.kept
        offered = [offer for offer in self.offered if kept([offer.shard])]
        return replace(
            self, held=list(map(kept, self.held)), filed=kept(self.filed), promised=kept(self.promised), offered=offered
        )


@dataclass(frozen=True, kw_only=True)
class Sources:
    """A snapshot, and where each rank gets its part."""

    shards: Sequence[Label]
    in_memory: frozenset[int]  # ranks that have their own shard
    fetched: dict[tuple[int, ...], Offered]  # by the ranks of a shard. All other shards are read from the folder
    writers: dict[int, Label]  # by rank: a shard in its memory that another rank needs
    awaited: Sequence[Label]  # from launchers outside of the round

    @property
    def name(self) -> Name:
        return self.shards[0].name

    @property
    def is_on_a_node(self) -> bool:
        """Whether any of its shards comes from the memory of a node."""
        return bool(self.in_memory or self.writers) or any(offer.peer is not None for offer in self.fetched.values())

    def shard_of(self, rank: int) -> Label:
        """Return the shard of a rank. One that the snapshot does not have gets that of another rank."""
        return self._by_rank[rank % self.shards[0].world_size]

    @cached_property
    def _by_rank(self) -> dict[int, Label]:
        return {rank: shard for shard in self.shards for rank in shard.ranks}


def choose(found: Found, rejected: Collection[Name] = ()) -> Sources | None:
    """Return how to resume. None: no snapshot is complete.

    Rule "One snapshot": A round resumes from the newest snapshot of which every shard is in a node's memory or in
    storage. Shards belong together only if one round has copied them in the same step. A rank takes a shard from its
    slots only if the label names this rank. Only shards that their ranks do not have are fetched or written.
    Why: Equal steps of two rounds may have other weights, and a survivor may get other ranks.
    Checked in tests/rescue/sim/test_shards.py.
    """
    size = len(found.held)
    complete = {name: shards for name, shards in _by_name(found.all()).items() if is_complete(shards)}
    for name in best_first(complete):
        shards = complete[name]
        fits = shards[0].world_size == size or all(it.is_portable for it in shards)
        if name not in rejected and fits:
            sources = _plan(found, shards)
            if not (found.is_local and (sources.writers or sources.awaited)):
                return sources
    return None


def best_first(names: Collection[Name]) -> list[Name]:
    """Return whole snapshots in the order in which a round tries them.

    The newest counts, also if its step is smaller, because a script may number its steps in any way. But a round that
    could not read a place has not chosen to go back. If it has made the newest one, the furthest step counts.
    """
    newest_first = sorted(names, reverse=True)
    if newest_first and newest_first[0].is_blind:
        return sorted(newest_first, key=lambda name: -name.step)
    return newest_first


def with_finished_step(found: Found, newest: Sources, updated: int, paused_in: int) -> Sources:
    """Return the snapshot of one step before the newest one, if only that has a finished step to compare after it.

    `updated`: the last step in which any rank has begun an update. `paused_in`: the last one that has also saved,
    evaluated or ended an epoch, which must not be repeated for a check.
    """
    name = newest.name
    older = choose(found, {it.name for it in found.all() if it.name >= newest.name})
    if older is None or older.awaited or updated != name.step or paused_in >= name.step:
        return newest
    is_last = (older.name.round_token, older.name.step) == (name.round_token, name.step - 1)
    return older if is_last and older.shards[0].world_size == len(found.held) else newest


def at_partners(copies: Sequence[Label], resumed: Name) -> Name | None:
    """Return the snapshot among the partners' copies that a new round keeps until its own first one has arrived.

    That is the newest of those with the most ranks, because a newcomer may still be fetching the copies of its seat.
    """
    found = _by_name(copy for copy in copies if copy.name <= resumed)
    shares = {name: sum(len(shard.ranks) for shard in shards) / shards[0].world_size for name, shards in found.items()}
    return max(shares, key=lambda name: (shares[name], name), default=None)


def different(labels: Sequence[Label]) -> list[Label]:
    """Return one label for each shard of a snapshot. A provisional one counts only if no other has its rank."""
    confirmed = {label.ranks[0]: label for label in labels if label.seal is None}
    covered = {rank for label in confirmed.values() for rank in label.ranks}
    shards = confirmed | {label.ranks[0]: label for label in labels if label.ranks[0] not in covered}
    return [shards[first] for first in sorted(shards)]


def is_complete(labels: Sequence[Label]) -> bool:
    """Return whether these shards of one snapshot are all that it has, and fit together."""
    shards = different(labels)
    has_all = sorted(rank for shard in shards for rank in shard.ranks) == list(range(shards[0].world_size))
    return has_all and Seal.agree([shard.seal for shard in shards if shard.seal is not None])


def newest_complete(labels: Iterable[Label]) -> Label | None:
    """Return a shard of the newest snapshot that is complete, at any size."""
    return next((it[0] for _, it in sorted(_by_name(labels).items(), reverse=True) if is_complete(it)), None)


def last_generation(labels: Iterable[Label]) -> int:
    return max((it.name.generation for it in labels), default=0)


def _by_name(labels: Iterable[Label]) -> dict[Name, list[Label]]:
    found: dict[Name, list[Label]] = defaultdict(list)
    for it in labels:
        found[it.name].append(it)
    return {name: different(shards) for name, shards in found.items()}


def _plan(found: Found, shards: Sequence[Label]) -> Sources:
    """Decide where each rank gets its shard of a snapshot that `choose` tries."""
    name = shards[0].name
    is_resized = shards[0].world_size != len(found.held)
    held = {rank: it for rank, row in enumerate(found.held) for it in row if it.name == name}
    in_memory = frozenset(() if is_resized else (rank for rank, it in held.items() if rank in it.ranks))
    filed = {it.ranks for it in found.filed if it.name == name and not (found.is_local and is_resized)}
    needed = {it.ranks: it for it in shards if not in_memory.issuperset(it.ranks)}
    # At another size each rank reads from all shards, which a file server does better than a node.
    by_folder = filed | {shard.ranks for shard in held.values()} if is_resized and not found.is_local else set()
    fetched: dict[tuple[int, ...], Offered] = {}
    for offer in sorted(found.offered, key=lambda offer: offer.peer is None):
        prefers_file = offer.shard.ranks in by_folder or (offer.peer is None and offer.shard.ranks in filed)
        if offer.shard.name == name and offer.shard.ranks in needed and not prefers_file:
            fetched.setdefault(offer.shard.ranks, offer)
    missing = {ranks: shard for ranks, shard in needed.items() if ranks not in filed and ranks not in fetched}
    writers = {rank: it for rank, it in held.items() if missing.pop(it.ranks, None) is not None}
    return Sources(shards=shards, in_memory=in_memory, fetched=fetched, writers=writers, awaited=list(missing.values()))
