"""The part of a search that only rank 0 has: it collects what all ranks hold, and gives each one its task."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from rdzv.rescue.storage.core import choice, waiting
from rdzv.rescue.storage.core.choice import Found, Generations, Offered, Sources
from rdzv.rescue.storage.core.entries import Doubt, shards_in_use
from rdzv.rescue.storage.core.label import Label, Name, from_fields, to_fields
from rdzv.rescue.storage.places import generations
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.worker import job, launcher_link, messages
from rdzv.rescue.worker.files.places import Absent
from rdzv.rescue.worker.stores.slots import remote
from rendezvousd.common.partners import Peer

IN_FOLDER = "in the folder"


class Holding(NamedTuple):
    """What one rank tells rank 0. Labels are the results of `to_fields`."""

    in_slots: list[dict[str, Any]]
    on_own_disk: list[dict[str, Any]]
    updated: int  # see `choice.with_finished_step`
    paused_in: int
    peer: Any  # the mover that serves its slots; see `remote.peer_to_fields`
    copies: list[Any]  # that its node has of other nodes' shards; see `remote.offer_to_fields`
    doubt: str = ""  # why it cannot read its own disk
    uses_disk: bool = False  # for those copies
    dropped: int = 0  # the generation that its own disk has recorded


class Task(NamedTuple):
    """What rank 0 tells one rank. Its size does not depend on that of the job."""

    seen: int  # see `Start`
    filed_step: int = 0
    shard: dict[str, Any] | None = None  # that it loads; None: no snapshot is left to try
    is_in_memory: bool = False
    must_write: bool = False  # the shard in its slots, which another rank needs
    ranks_in_memory: int = 0
    offer: list[Any] | None = None  # from which it fetches its shard
    elsewhere: str = IN_FOLDER  # where the shards are that their ranks do not have, for people
    at_partners: dict[str, Any] | None = None  # the name of `choice.at_partners`


class Chooser:
    """Knows all shards, and offers one snapshot after the other."""

    def __init__(self, files: Files, away: Absent, say: Callable[[str], None]) -> None:
        """`say` prints why something is not used."""
        self.doubts: list[Doubt] = []
        self.sources: Sources | None = None  # of the last offer
        self.shortfall = ""  # why a resume from that offer repeats steps, from `conclude` on
        self._files = files
        self._away = away
        self._say = say
        self._offered: set[Name] = set()
        self._failures = Counter[Peer | None]()
        self._has_asked_bucket = False

    def first_tasks(self, rows: list[Any]) -> list[Task]:
        holdings = [Holding(*row) for row in rows]
        answer = self._away.ask(Path(self._files.training), self._read_folder)
        recorded, promised, filed = answer.value or (Generations(), [], [])
        self.doubts += filter(None, [answer.doubt, *(Doubt(holding.doubt) for holding in holdings if holding.doubt)])
        if self._files.is_local:
            dropped = max(recorded.dropped, *(holding.dropped for holding in holdings))
            recorded = Generations(last=max(recorded.last, dropped), dropped=dropped)
            promised = []
            filed = [label for holding in holdings for label in _labels(holding.on_own_disk)]
        found = Found(held=[_labels(holding.in_slots) for holding in holdings], promised=promised, filed=filed)
        copies = [remote.offer_from_fields(fields) for holding in holdings for fields in holding.copies]
        peers = (remote.peer_from_fields(holding.peer) for holding in holdings)
        served = [Offered(label, peer) for peer, row in zip(peers, found.held, strict=True) if peer for label in row]
        found = replace(found, offered=[*served, *copies], is_local=self._files.is_local)
        self._generations = recorded
        self._uses_disks = any(holding.uses_disk for holding in holdings)
        self._copies = recorded.kept(offer.shard for offer in copies)
        self._seen = max(recorded.last, choice.last_generation(found.all()))
        self._found = found.without_dropped(recorded)
        sources = self._choose()
        if sources is not None:
            updated = max(holding.updated for holding in holdings)
            paused_in = max(holding.paused_in for holding in holdings)
            sources = choice.with_finished_step(self._found, sources, updated, paused_in)
        return self._tasks(sources)

    def next_tasks(self, rows: list[Any]) -> list[Task]:
        """`rows` has the offer that has failed on each rank, if any. That snapshot may have another source.

        A mover that fails twice is not asked again, because each try may take seconds.
        """
        failed = {remote.offer_from_fields(row).peer for row in rows if row is not None}
        if failed and self.sources is not None:
            name = self.sources.name
            self._failures.update(filter(None, failed))
            others = (offer for offer in self._found.offered if offer.peer not in failed or offer.shard.name != name)
            self._found = replace(self._found, offered=[offer for offer in others if self._failures[offer.peer] < 2])
            self._offered.discard(name)
        return self._tasks(self._choose())

    def doubt(self) -> Doubt | None:
        """Return what may hide a further step than that of the present offer."""
        sources = self.sources
        if sources is None:
            return waiting.that_matters(self.doubts)
        return waiting.that_matters(self.doubts, sources.name.step, is_in_memory=sources.is_on_a_node)

    def all_offers(self) -> list[Any]:
        """Return those of the present snapshot. Empty on other ranks."""
        return [] if self.sources is None else list(map(remote.offer_to_fields, self.sources.fetched.values()))

    def conclude(self, *, were_dropped: bool) -> None:
        """Say why no newer snapshot is used."""
        if self._away.doubt_about(self._files.path) is None:
            self._files.withdraw()
        if self.doubt() is not None:  # it has had its line
            return
        for doubt in self.doubts:
            self._say(doubt.line)
        if self.sources is not None and len(self._offered) == 1:
            self.shortfall = f"no snapshot after that of step {self.sources.name.step} has all its shards"
        if self._offered:
            return
        other = choice.newest_complete(self._found.all())
        if other is not None and other.world_size != len(self._found.held):
            self._say(
                f"the snapshot of step {other.name.step} is not used: only {other.world_size} workers can load it"
            )
        elif self._found.all() and not were_dropped:
            self._say(
                "no snapshot has all its shards: a worker was lost before its first copy, or a host before its "
                "first write to the folder"
            )
        elif not were_dropped:
            launcher_link.send(messages.NotResumed("no snapshot has all its shards"))

    def _choose(self) -> Sources | None:
        """The bucket is asked only if a rank lacks its shard, so that a slow one delays no other restart."""
        sources = choice.choose(self._found, self._offered)
        if self._has_asked_bucket or (sources is not None and len(sources.in_memory) == len(self._found.held)):
            return sources
        self._has_asked_bucket = True
        answer = remote.in_bucket(self._files.training)
        self.doubts += filter(None, [answer.doubt])
        stored = answer.value or []
        self._seen = max(self._seen, choice.last_generation(stored))
        offers = [Offered(shard, None) for shard in self._generations.kept(stored)]
        self._found = replace(self._found, offered=[*self._found.offered, *offers])
        return choice.choose(self._found, self._offered) if offers else sources

    def _tasks(self, sources: Sources | None) -> list[Task]:
        self.sources = sources
        ranks = range(len(self._found.held))
        if sources is None:
            return [Task(self._seen) for _ in ranks]
        self._offered.add(sources.name)
        stored = [offer.shard for offer in self._found.offered if offer.peer is None]
        filed = choice.newest_complete(stored if job.present().bucket else self._found.filed)
        offers = {ranks: remote.offer_to_fields(offer) for ranks, offer in sources.fetched.items()}
        at_partners = choice.at_partners(self._copies, sources.name)
        elsewhere = _elsewhere(sources, "at the partners" if self._uses_disks else "in the memory of other nodes")
        return [
            Task(
                seen=self._seen,
                filed_step=filed.name.step if filed is not None and filed.name <= sources.name else 0,
                shard=to_fields(sources.shard_of(rank)),
                is_in_memory=rank in sources.in_memory,
                must_write=rank in sources.writers,
                ranks_in_memory=len(sources.in_memory),
                offer=offers.get(sources.shard_of(rank).ranks),
                elsewhere=elsewhere,
                at_partners=None if at_partners is None else vars(at_partners),
            )
            for rank in ranks
        ]

    def _read_folder(self) -> tuple[Generations, list[Label], list[Label]]:
        """Return the generations, the promised shards and the written ones. Raises OSError."""
        promised = self._files.promised()  # first, because a launcher withdraws its promise after it has written
        entries = self._files.entries()
        for line in (line for entry in entries for line in entry.damage):
            self._say(f"cannot use {line}")
        return generations.read(self._files.training), promised, shards_in_use(entries)


def _elsewhere(sources: Sources, at_peers: str) -> str:
    places = set()
    for shard in sources.shards:
        if shard.ranks in sources.fetched:
            places.add("in the bucket" if sources.fetched[shard.ranks].peer is None else at_peers)
        elif not sources.in_memory.issuperset(shard.ranks):
            places.add(IN_FOLDER)
    return " and ".join(sorted(places))


def _labels(fields: list[dict[str, Any]]) -> list[Label]:
    return [from_fields(row) for row in fields]
