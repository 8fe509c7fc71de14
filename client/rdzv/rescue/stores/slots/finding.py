"""Find the snapshot that a round can resume from, bring its shards to their ranks, and check them."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, NamedTuple

from rdzv.compat.swallowed import suppress
from rdzv.rescue import launcher_link, messages
from rdzv.rescue.check import records
from rdzv.rescue.files.folder import stamp_of
from rdzv.rescue.saved_step import with_all_rows
from rdzv.rescue.stores.slots import choice, generations, pressure, slots
from rdzv.rescue.stores.slots.choice import Found, Generations, Sources
from rdzv.rescue.stores.slots.files import Files, label_at
from rdzv.rescue.stores.slots.image import Image
from rdzv.rescue.stores.slots.keeper import Start
from rdzv.rescue.stores.slots.label import Label, Name, from_fields, to_fields
from rdzv.rescue.stores.slots.slots import Slot
from rdzv.state import exchange
from rdzv.state.errors import Refused, reason
from rdzv.state.exchange import Exchange

STALL_S = 15.0  # without progress of a launcher that has promised a shard
QUIET_S = 2.0  # after this, a lack of room is taken for the reason
AWAIT_S = 300.0  # in all; the other ranks wait in a collective
POLL_S = 0.05


class Holding(NamedTuple):
    """What one rank tells rank 0. Labels are the results of `to_fields`."""

    in_slots: list[dict[str, Any]]
    on_own_disk: list[dict[str, Any]]
    updated: int  # see `choice.with_finished_step`
    paused_in: int


class Task(NamedTuple):
    """What rank 0 tells one rank. Its size does not depend on that of the job."""

    seen: int  # see `Start`
    filed_step: int = 0
    shard: dict[str, Any] | None = None  # that it loads; None: no snapshot is left to try
    is_in_memory: bool = False
    must_write: bool = False  # the shard in its slots, which another rank needs
    ranks_in_memory: int = 0


@dataclass(frozen=True, kw_only=True)
class Resumed:
    """A checked snapshot, as one rank sees it."""

    files: Files
    own: Image  # at another size, any shard
    others: Sequence[Label]  # at another size, all other shards
    slot: int | None  # that has its own
    saved: dict[str, Any]  # the keys of a rescue
    ranks_in_memory: int

    @property
    def name(self) -> Name:
        return self.own.label.name

    @property
    def source(self) -> str:
        """Return where the shards come from, for people."""
        held = self.ranks_in_memory
        if held == exchange.size():
            return "in memory"
        return f"in memory on {held} of {exchange.size()} ranks, and in the folder" if held else "in the folder"

    def is_still_there(self) -> bool:
        """Return False if this process has copied another training into the slot."""
        return self.slot is None or slots.of_this_worker()[self.slot].label() == self.own.label

    def written_ns(self) -> int:
        """Return the time of one of its files. Without one, only this job can have made it."""
        own = self.files.of(self.own.label)
        stamps = map(stamp_of, chain([own], own.parent.glob("*.shard")))
        return next((stamp[0] for stamp in stamps if stamp is not None), 0)

    def images(self) -> Iterator[Image]:
        """Yield the shards that have this rank's elements."""
        yield self.own
        yield from (_open(self.files, shard) for shard in self.others)


class _Chooser:
    """The part of a search that only rank 0 has. It knows all shards, and offers one snapshot after the other."""

    def __init__(self, files: Files) -> None:
        self.sources: Sources | None = None  # of the last offer
        self._files = files
        self._offered: set[Name] = set()

    def first_tasks(self, rows: list[Any]) -> list[Task]:
        holdings = [Holding(*row) for row in rows]
        promised = self._files.promised()  # first, because a launcher withdraws its promise after it has written
        filed = self._files.labels(lambda path, why: _not_used(f"cannot use {path}: {why}"))
        if self._files.is_local:
            promised = []
            filed = [label for holding in holdings for label in _labels(holding.on_own_disk)]
        found = Found(held=[_labels(holding.in_slots) for holding in holdings], promised=promised, filed=filed)
        recorded = self._recorded()
        self._seen = max(recorded.last, choice.last_generation(found.all()))
        self._found = found.without_dropped(recorded)
        sources = choice.choose(self._found)
        if sources is not None:
            updated = max(holding.updated for holding in holdings)
            paused_in = max(holding.paused_in for holding in holdings)
            sources = choice.with_finished_step(self._found, sources, updated, paused_in)
        return self._tasks(sources)

    def next_tasks(self, _: list[Any]) -> list[Task]:
        return self._tasks(choice.choose(self._found, self._offered))

    def conclude(self, *, were_dropped: bool) -> None:
        """Say why no newer snapshot is used."""
        self._files.withdraw()
        if self.sources is not None and len(self._offered) == 1:  # the launcher prints this if steps are lost
            step = self.sources.name.step
            launcher_link.send(messages.NotResumed(f"no snapshot after that of step {step} has all its shards"))
        if self._offered:
            return
        other = choice.newest_complete(self._found.all())
        if other is not None:
            _not_used(
                f"the snapshot of step {other.name.step} is not used: only {other.world_size} workers can load it"
            )
        elif self._found.all() and not were_dropped:
            _not_used(
                "no snapshot has all its shards: a worker was lost before its first copy, or a host before its "
                "first write to the folder"
            )
        elif not were_dropped:
            launcher_link.send(messages.NotResumed("no snapshot has all its shards"))

    def _tasks(self, sources: Sources | None) -> list[Task]:
        self.sources = sources
        ranks = range(len(self._found.held))
        if sources is None:
            return [Task(self._seen) for _ in ranks]
        self._offered.add(sources.name)
        filed = choice.newest_complete(self._found.filed)
        return [
            Task(
                seen=self._seen,
                filed_step=filed.name.step if filed is not None and filed.name <= sources.name else 0,
                shard=to_fields(sources.shard_of(rank)),
                is_in_memory=rank in sources.in_memory,
                must_write=rank in sources.writers,
                ranks_in_memory=len(sources.in_memory),
            )
            for rank in ranks
        ]

    def _recorded(self) -> Generations:
        try:
            return generations.read(self._files.training)
        except OSError as error:
            _not_used(f"no snapshot is used: cannot read which ones are dropped ({reason(error)})")
            return Generations(dropped=sys.maxsize)


class Search:
    """Finds the newest snapshot that all ranks can load.

    All ranks make this at the beginning of a training. `newest` is None on all of them if no snapshot can be used, or
    if the search has failed. Rank 0 then prints why. `ranks` gets only values that JSON can hold.
    """

    def __init__(self, training: str, ranks: Exchange, *, is_local: bool = False, were_dropped: bool = False) -> None:
        """`were_dropped`: the last round has given up its snapshots, so none is missed."""
        self.newest: Resumed | None = None
        self._files = Files(training, is_local=is_local)
        self._ranks = ranks
        self._slots = slots.of_this_worker()
        self._chooser = _Chooser(self._files)
        self._task = Task(seen=0)
        pressure.stop()
        try:
            self._search()
        except Refused as why:
            _not_used(f"the search for a snapshot has failed, so the script starts from its checkpoint: {why}")
            return
        if exchange.rank() == 0:
            self._chooser.conclude(were_dropped=were_dropped)

    def start(self, *, resumes: bool) -> Start:
        task = self._task
        if self.newest is None or not resumes:
            return Start(seen=task.seen)
        return Start(seen=task.seen, step=self.newest.name.step, safe=self.newest.slot, filed_step=task.filed_step)

    def void(self) -> None:
        """Move all snapshots of this training aside. All ranks call this."""
        if (it := self.newest) is not None and it.slot is not None and exchange.rank() == it.own.label.ranks[0]:
            with suppress(OSError, Refused):
                self._files.write(self._slots[it.slot], it.own.label)
        self._ranks.barrier()
        for slot in self._slots:
            if (label := slot.label()) is not None and label.training == self._files.training:
                slot.erase()
        try:
            if self._files.is_tidied_by(exchange.rank()) and (aside := self._files.drop(self._task.seen)):
                launcher_link.log_on_rank_0(f"the snapshots are now in {aside.parent}")
        except OSError as error:
            launcher_link.log_on_rank_0(f"cannot record that the snapshots are dropped: {reason(error)}")

    def _search(self) -> None:
        """Raises Refused on all ranks."""
        self._task = Task(*self._ranks.judged(self._holding(), self._chooser.first_tasks))
        while self._task.shard is not None:
            self.newest = self._fetch(from_fields(self._task.shard))
            if self.newest is not None:
                return
            self._task = Task(*self._ranks.judged(None, self._chooser.next_tasks))

    def _holding(self) -> Holding:
        training = self._files.training
        in_slots = [label for label in map(Slot.label, self._slots) if label and label.training == training]
        on_disk = self._files.labels() if self._files.is_local else []
        steps = records.read(training)
        return Holding(
            in_slots=_fields(in_slots),
            on_own_disk=_fields([label for label in on_disk if exchange.rank() in label.ranks]),
            updated=max((record.step for record in steps if record.has_updated), default=0),
            paused_in=max((record.paused_in for record in steps), default=0),
        )

    def _fetch(self, shard: Label) -> Resumed | None:
        """Return None on all ranks if a shard is missing or wrong on any."""
        problem = ""
        resumed = None
        for stage in (self._deliver, self._load):
            try:
                resumed = stage(shard)
            except Exception as error:  # noqa: BLE001  a damaged file raises many kinds
                problem = reason(error)
            problem = self._ranks.first(problem)
            if problem:
                _not_used(f"the snapshot of step {shard.name.step} is not used: {problem}")
                return None
        return resumed

    def _deliver(self, shard: Label) -> None:
        if self._task.must_write:
            slot, label = self._slot_of(shard.name)
            self._files.write(self._slots[slot], label)
        if self._chooser.sources is not None:
            self._await(self._chooser.sources.awaited)

    def _await(self, awaited: Sequence[Label]) -> None:
        """Raises Refused."""
        began_at = grown_at = time.monotonic()
        written = -1
        missing = list(awaited)
        while missing := [it for it in missing if not self._files.has(it)]:
            if (now := self._files.written_bytes()) != written:  # a launcher writes its older shards first
                written, grown_at = now, time.monotonic()
            elif time.monotonic() > grown_at + QUIET_S:
                self._require_room(missing[0])
            if time.monotonic() > min(grown_at + STALL_S, began_at + AWAIT_S):
                raise Refused(f"the node that has left with the shard of rank {missing[0].ranks[0]} has not written it")
            time.sleep(POLL_S)

    def _require_room(self, shard: Label) -> None:
        """Raises Refused."""
        try:
            self._files.require_room(shard)
        except Refused as why:
            raise Refused(f"the node that has left cannot write its shards to {self._files.path}: {why}") from None

    def _load(self, shard: Label) -> Resumed:
        slot = None
        shards = [shard]
        if self._task.is_in_memory:
            slot, label = self._slot_of(shard.name)
            own = Image(self._slots[slot].fd, label)
            own.require_finite()
        else:
            checked = shards
            if shard.world_size != exchange.size():
                shards = self._all_filed(shard.name)
                shard = next(label for label in shards if exchange.rank() % shard.world_size in label.ranks)
                checked = shards[exchange.rank() :: exchange.size()]
            for label in checked:
                self._files.has(label)  # NFS may remember that it was missing
                self._files.verify(label)
                _open(self._files, label).require_finite()
            own = _open(self._files, shard)
        return Resumed(
            files=self._files,
            own=own,
            others=[label for label in shards if label.ranks != shard.ranks],
            slot=slot,
            saved=with_all_rows(own.small(), shard.world_size),
            ranks_in_memory=self._task.ranks_in_memory,
        )

    def _all_filed(self, name: Name) -> list[Label]:
        """Return the shards of a snapshot in the folder. Raises Refused."""
        shards = choice.different([label for label in self._files.labels() if label.name == name])
        if not shards or not choice.is_complete(shards):
            raise Refused(f"rank {exchange.rank()} does not find all its shards in {self._files.path}")
        return shards

    def _slot_of(self, name: Name) -> tuple[int, Label]:
        labels = enumerate(map(Slot.label, self._slots))
        return next((slot, label) for slot, label in labels if label is not None and label.name == name)


def _fields(labels: list[Label]) -> list[dict[str, Any]]:
    return [to_fields(it) for it in labels]


def _labels(fields: list[dict[str, Any]]) -> list[Label]:
    return [from_fields(it) for it in fields]


def _not_used(why: str) -> None:
    if exchange.rank() == 0:
        launcher_link.not_resumed(why)


def _open(files: Files, shard: Label) -> Image:
    files.has(shard)  # NFS may remember that it was missing
    with files.of(shard).open("rb") as file:
        return Image(file.fileno(), label_at(file.fileno(), shard))
