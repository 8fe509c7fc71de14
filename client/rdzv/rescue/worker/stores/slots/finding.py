"""Find the snapshot that a round can resume from, bring its shards to their ranks, and check them."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage import keeping, posting
from rdzv.rescue.storage.core import choice
from rdzv.rescue.storage.core.choice import Offered
from rdzv.rescue.storage.core.entries import Answer, Doubt, shards_in_use
from rdzv.rescue.storage.core.label import Label, Name, from_fields, to_fields
from rdzv.rescue.storage.core.manifest import INDEX, NAMES
from rdzv.rescue.storage.mover_calls import key_of
from rdzv.rescue.storage.places import generations, slots
from rdzv.rescue.storage.places.files import Files, label_at
from rdzv.rescue.storage.places.folder import stamp_of
from rdzv.rescue.storage.places.place import may_pass
from rdzv.rescue.storage.places.slots import Memory, Slot
from rdzv.rescue.worker import job, launcher_link, messages
from rdzv.rescue.worker.check import records
from rdzv.rescue.worker.files.patience import Patience
from rdzv.rescue.worker.files.places import Absent
from rdzv.rescue.worker.saved_step import RankRow, with_all_rows
from rdzv.rescue.worker.stores.slots import bringing, filing, pressure, remote
from rdzv.rescue.worker.stores.slots.chooser import Chooser, Holding, Task
from rdzv.rescue.worker.stores.slots.filler import Start, result_of
from rdzv.rescue.worker.stores.slots.image import Image
from rdzv.rescue.worker.stores.slots.remote import FetchedImage
from rdzv.state import exchange, meanwhile
from rdzv.state.errors import Refused, Unreachable, reason
from rdzv.state.exchange import Exchange
from rendezvousd.common.alert_kinds import CHECKPOINT

STALL_S = 15.0  # without progress of a launcher that has promised a shard
AWAIT_S = 300.0  # in all
POLL_S = 0.05


@dataclass(frozen=True, kw_only=True)
class Resumed:
    """A checked snapshot, as one rank sees it."""

    files: Files
    own: Image  # at another size, any shard
    shards: Sequence[Label | Offered]  # at another size, all of them. A label stands for its file
    slot: int | None  # that has its own
    saved: dict[str, Any]  # the keys of a rescue
    attachments: dict[str, bytes] | None  # of this rank. None: the shard has no manifest
    ranks_in_memory: int
    elsewhere: str

    @property
    def name(self) -> Name:
        return self.own.label.name

    @property
    def source(self) -> str:
        """Return where the shards come from, for people."""
        held = self.ranks_in_memory
        if held == exchange.size():
            return "in memory"
        return f"in memory on {held} of {exchange.size()} ranks, and {self.elsewhere}" if held else self.elsewhere

    @property
    def is_fetched_on_demand(self) -> bool:
        """Whether `images` reads from other nodes or a bucket. It is the same on all ranks."""
        return any(isinstance(shard, Offered) for shard in self.shards)

    def is_still_there(self) -> bool:
        """Return False if this process has copied another training into the slot."""
        return self.slot is None or slots.of_this_worker()[self.slot].label() == self.own.label

    def written_ns(self) -> int:
        """Return the time of one of its files. Without one, only this job can have made it."""
        own = self.files.of(self.own.label)
        with suppress(OSError):
            stamps = map(stamp_of, chain([own], own.parent.glob("*.shard")))
            return next((stamp[0] for stamp in stamps if stamp is not None), 0)
        return 0

    def images(self) -> Iterator[Image]:
        """Yield the shards that have this rank's elements. Raises ConnectionError if a source has gone."""
        if not self.shards:
            yield self.own
        for shard in self.shards:
            try:
                yield _open(self.files, shard)
            except Refused as why:
                if isinstance(shard, Offered):
                    raise remote.lost(shard.shard, why) from None
                raise


class Search:
    """Finds the newest snapshot that all ranks can load.

    All ranks make this at the beginning of a training. `newest` is None on all of them if no snapshot can be used, or
    if the search has failed. Rank 0 then prints why. `ranks` gets only values that JSON can hold.
    """

    def __init__(
        self,
        training: str,
        ranks: Exchange,
        *,
        is_local: bool = False,
        were_dropped: bool = False,
        may_be_dropped: bool = False,
        patience: Patience | None = None,
        away: Absent | None = None,
        uses_slots: bool = True,
    ) -> None:
        """`were_dropped`: the last round has given up its snapshots, so none is missed.

        Without a `patience`, a place that does not answer only gets a line.
        """
        self.is_local = is_local
        self.is_blind = False  # the owner sets this; see `choice.best_first`
        self._waits = patience is not None
        self._patience = patience or Patience(ranks)
        self._away = away or Absent()
        self._away_doubt = self._away.doubt_about(Path(training))
        self.newest: Resumed | None = None
        self._files = Files(training, is_local=is_local)
        self._ranks = ranks
        self._slots = slots.of_this_worker() if uses_slots else []
        self._chooser = Chooser(self._files, self._away, self._patience.say)
        self._task = Task(seen=0)
        self._offers: list[Offered] = []  # of the snapshot that is being tried, as far as this rank needs them
        self._failed: Offered | None = None
        self.shortfall = ""  # see `Chooser`. If the snapshot `may_be_dropped`, the caller reports this when it uses it
        pressure.stop()
        try:
            self._search()
        except Refused as why:
            self._patience.say(f"the search for a snapshot has failed, so the script starts from its checkpoint: {why}")
            return
        if exchange.rank() == 0:
            self._chooser.conclude(were_dropped=were_dropped)
            self.shortfall = self._chooser.shortfall
        if self.shortfall and not may_be_dropped:
            launcher_link.send(messages.NotResumed(self.shortfall))

    def start(self, *, resumes: bool) -> Start:
        """A blind round has not seen all generations, so it takes one that is greater than any count of rounds."""
        task = self._task
        seen = max(task.seen, int(time.time())) if self.is_blind else task.seen
        start = Start(seen=seen, is_blind=self.is_blind, is_away=self._away_doubt is not None)
        if self.newest is None or not resumes:
            return start
        at_partners = None if task.at_partners is None else Name(**task.at_partners)
        return replace(
            start,
            is_blind=self.is_blind or self.newest.name.is_blind,
            step=self.newest.name.step,
            safe=self.newest.slot,
            filed_step=task.filed_step,
            name=self.newest.name,
            shard=self.newest.own.label,
            at_partners=at_partners,
        )

    def void(self) -> None:
        """Move all snapshots of this training aside. All ranks call this."""
        newest = self.newest
        rank = exchange.rank()
        with meanwhile.voting(self._ranks.any), suppress(OSError, Refused):
            if newest is not None and newest.slot is not None and self._files.is_written_by(rank, newest.own.label):
                filing.write(posting.door(), self._files, self._slots[newest.slot], newest.own.label)
        keeping.set_aside(Memory(self._slots), self._files.training, is_final=True)
        with meanwhile.voting(self._ranks.any):
            self._void_in_storage(rank)

    def _void_in_storage(self, rank: int) -> None:
        try:
            if self._files.is_tidied_by(rank) and (
                aside := keeping.set_aside_on_disk(self._files.training, self._task.seen)
            ):
                launcher_link.log_on_rank_0(f"the snapshots are now in {aside.parent}")
            if exchange.rank() == 0:
                remote.void_in_bucket(self._files.training)
        except (OSError, Refused) as error:
            launcher_link.log_on_rank_0(f"cannot record that the snapshots are dropped: {reason(error)}")

    def _search(self) -> None:
        """Raises Refused on all ranks."""
        with meanwhile.voting(self._ranks.any):
            holding = self._holding()
        self._task = self._next_task(holding, self._chooser.first_tasks)
        while (shard := self._next_shard()) is not None:
            self.newest = self._fetch(shard)
            if self.newest is not None:
                self.newest = self._in_slot(self.newest)
                return
            failed = self._failed and remote.offer_to_fields(self._failed)
            self._task = self._next_task(failed, self._chooser.next_tasks)

    def _next_task(self, mine: Any, choose: Callable[[list[Any]], list[Task]]) -> Task:
        """Do what `Exchange.judged` does, but let rank 0 choose between two exchanges, because it may list a bucket."""
        rows: list[Any] = []

        def collect(of_ranks: list[Any]) -> list[None]:
            rows.extend(of_ranks)
            return [None] * len(rows)

        self._ranks.judged(mine, collect)
        with meanwhile.voting(self._ranks.any):
            tasks = result_of(lambda: choose(rows) if rows else [])
        return Task(*self._ranks.judged(None, lambda _: tasks.result()))

    def _next_shard(self) -> Label | None:
        """Return the shard to try, unless the round first waits for a place that may have a further step."""
        doubt = self._chooser.doubt()
        if self._waits:
            self._patience.weigh(doubt)
        elif doubt is not None:
            self._patience.say(doubt.line)
        return None if self._task.shard is None else from_fields(self._task.shard)

    def _holding(self) -> Holding:
        training = self._files.training
        in_slots = shards_in_use(Memory(self._slots).entries(training))
        on_disk = self._away.ask(Path(training), self._files.labels) if self._files.is_local else Answer[list[Label]]()
        recorded = None
        if self._files.is_local:
            recorded = self._away.ask(Path(training), partial(generations.read, training)).value
        steps = records.read(training)
        surveyed = remote.survey()
        return Holding(
            in_slots=_fields(in_slots),
            on_own_disk=_fields([label for label in on_disk.value or () if exchange.rank() in label.ranks]),
            doubt="" if on_disk.doubt is None or on_disk.doubt.is_definite else on_disk.doubt.line,
            dropped=0 if recorded is None else recorded.dropped,
            updated=max((record.step for record in steps if record.has_updated), default=0),
            paused_in=max((record.paused_in for record in steps), default=0),
            peer=remote.peer_to_fields(job.present().peer),
            uses_disk=any(holding.uses_disk for holding in surveyed),
            copies=[
                remote.offer_to_fields(Offered(replace(shard, training=training), holding.peer))
                for holding in surveyed
                for shard in holding.shards
                if shard.training == key_of(training)
            ],
        )

    def _fetch(self, shard: Label) -> Resumed | None:
        """Return None on all ranks if a shard is missing or wrong on any."""
        problem = ""
        is_unknown = False
        resumed = None
        offers = [] if self._task.offer is None else [self._task.offer]
        if shard.world_size != exchange.size():
            offers = self._ranks.of_rank_0(self._chooser.all_offers())
        self._offers = [
            offer._replace(shard=replace(offer.shard, training=self._files.training))
            for offer in map(remote.offer_from_fields, offers)
        ]
        self._failed = None
        for stage in (self._deliver, self._load):
            with meanwhile.voting(self._ranks.any):
                try:
                    resumed = stage(shard)
                except Exception as error:  # noqa: BLE001  a damaged file raises many kinds
                    problem = reason(error)
                    is_unknown = may_pass(error)
            problem = self._ranks.first(problem)
            if problem and self._ranks.any(is_unknown):
                if exchange.rank() == 0:
                    line = f"cannot read the snapshot of step {shard.name.step}: {problem}"
                    self._chooser.doubts.append(Doubt(line, step=shard.name.step))
                return None
            if problem:
                what = "a copy of the snapshot" if self._ranks.any(self._failed is not None) else "the snapshot"
                self._patience.say(f"{what} of step {shard.name.step} is not used: {problem}")
                return None
        return resumed

    def _deliver(self, shard: Label) -> None:
        has_shard = self._task.is_in_memory or (self._offers and shard.world_size == exchange.size())
        if self._away_doubt is not None and (self._task.must_write or not has_shard):
            raise Unreachable(self._away_doubt.line)
        if self._task.must_write:
            slot, label = self._slot_of(shard.name)
            filing.write(posting.door(), self._files.for_rescue(), self._slots[slot], label)
        if self._chooser.sources is not None:
            self._await(self._chooser.sources.awaited)

    def _await(self, awaited: Sequence[Label]) -> None:
        """Raises Refused."""
        began_at = grown_at = time.monotonic()
        written = -1
        missing = list(awaited)
        while missing := [it for it in missing if not self._files.has(it)]:
            if (now := self._files.written_bytes()) != written:  # a launcher writes its older shards first
                written = now
                grown_at = time.monotonic()
            if time.monotonic() > min(grown_at + STALL_S, began_at + AWAIT_S):
                raise Refused(f"the node that has left with the shard of rank {missing[0].ranks[0]} has not written it")
            meanwhile.beat()
            time.sleep(POLL_S)

    def _load(self, shard: Label) -> Resumed:
        slot = None
        shards: list[Label | Offered] = []
        if self._task.is_in_memory:
            slot, label = self._slot_of(shard.name)
            own = Image(self._slots[slot].fd, label)
            own.require_finite()
        elif shard.world_size == exchange.size():
            own = self._checked(self._offers[0] if self._offers else shard)
        else:
            shards = self._all_checked(shard)
            own = _open(self._files, shards[0])
        saved = with_all_rows(own.small(), shard.world_size)
        attachments = self._attachments(own, saved["ranks"])
        try:
            if slot is None:
                self._bring_records(shard)
        except (OSError, Refused):
            if attachments is None:
                raise
            self._failed = None  # only the check of the resume needs them
        return Resumed(
            files=self._files,
            own=own,
            shards=shards,
            slot=slot,
            saved=saved,
            attachments=attachments,
            ranks_in_memory=self._task.ranks_in_memory,
            elsewhere=self._task.elsewhere,
        )

    def _attachments(self, own: Image, rows: Sequence[Any]) -> dict[str, bytes] | None:
        """Raises Refused if the shard lacks one, unless the job may resume inexactly."""
        body = own.body()
        if body.manifest is None:
            return None
        rank = exchange.rank() % len(rows)
        try:
            if body.manifest.rank != rank:
                return RankRow.of(rows[rank]).attached()
            names = (name for name in body.manifest.attachments if name not in (INDEX, NAMES))
            return {name: content for name in names if (content := body.attachment(name)) is not None}
        except Refused as why:
            if may_pass(why):
                raise
            if not job.present().is_inexact:
                raise Refused(f"{why}; --rescue-inexact would use it") from None
            launcher_link.alert(CHECKPOINT, f"{why}, so this epoch may repeat or leave out samples")
            return {}

    def _bring_records(self, shard: Label) -> None:
        for offer in self._offers:
            if offer.peer is None and exchange.rank() in offer.shard.ranks:
                with self._trying(offer):
                    bringing.take(shard.training, bringing.stored_with(offer.shard))
        if not self._offers and shard.world_size == exchange.size():
            bringing.take(shard.training, self._files.records_of(shard.name, exchange.rank()))

    @contextmanager
    def _trying(self, offer: Offered) -> Iterator[None]:
        """Blame this source for any exception of the block."""
        self._failed = offer
        yield
        self._failed = None

    def _checked(self, shard: Label | Offered) -> Image:
        """Return a whole shard whose checksums are right and whose tensors are finite. Raises Refused and OSError."""
        image: Image
        if isinstance(shard, Offered):
            with self._trying(shard):
                image = FetchedImage(shard, is_whole=True)
        else:
            self._files.has(shard)  # NFS may remember that it was missing
            self._files.verify(shard)
            image = _open(self._files, shard)
        image.require_finite()
        return image

    def _all_checked(self, own: Label) -> list[Label | Offered]:
        """Return all shards of a snapshot of another size, beginning with that of this rank. Raises Refused.

        Each shard is checked by one rank. Each rank tries all sources now, while the search can still choose others.
        """
        rank = exchange.rank()
        offers = {offer.shard.ranks: offer for offer in self._offers}
        filed = [label for label in self._files.labels() if label.name == own.name and not self._files.is_local]
        labels = choice.different([*filed, *(offer.shard for offer in self._offers)])
        if not labels or not choice.is_complete(labels):
            raise Refused(f"rank {rank} does not find all its shards in {self._files.path}")
        shards = [offers.get(label.ranks, label) for label in labels]
        for shard in shards[rank :: exchange.size()]:
            self._checked(shard)
        first = next(at for at, label in enumerate(labels) if rank % own.world_size in label.ranks)
        shards = [*shards[first:], *shards[:first]]  # so that not all ranks ask one node at once
        for offer in {shard.peer: shard for shard in shards if isinstance(shard, Offered)}.values():
            with self._trying(offer):
                _open(self._files, offer)
        return shards

    def _in_slot(self, resumed: Resumed) -> Resumed:
        """Move a fetched shard into a slot, where it outlives this worker. All ranks must have fetched theirs.

        It replaces the shard of another rank, because a rank has at most one of each snapshot. It leaves those of other
        trainings, which may come later in the script.
        """
        if not isinstance(resumed.own, FetchedImage) or resumed.shards or not self._slots:
            return resumed
        labels = self._labels()
        same = [at for at, label in labels.items() if label is not None and label.name == resumed.name]
        useless = [at for at, label in labels.items() if label is None or label.name > resumed.name]
        useless.sort(key=lambda at: (not self._slots[at].allocated_bytes, labels[at] is not None))
        slot = next(chain(same, useless, labels), None)
        if slot is None:
            return resumed
        with suppress(OSError):
            resumed.own.move_to(self._slots[slot])
            return replace(resumed, own=Image(self._slots[slot].fd, resumed.own.label), slot=slot)
        return resumed

    def _slot_of(self, name: Name) -> tuple[int, Label]:
        return next((slot, label) for slot, label in self._labels().items() if label is not None and label.name == name)

    def _labels(self) -> dict[int, Label | None]:
        """Return the labels of the slots that are empty or have this training."""
        labels = enumerate(map(Slot.label, self._slots))
        return {slot: label for slot, label in labels if label is None or label.training == self._files.training}


def _fields(labels: list[Label]) -> list[dict[str, Any]]:
    return [to_fields(label) for label in labels]


def _open(files: Files, shard: Label | Offered) -> Image:
    if isinstance(shard, Offered):
        return FetchedImage(shard, is_whole=False)
    files.has(shard)  # NFS may remember that it was missing
    with files.of(shard).open("rb") as file:
        return Image(file.fileno(), label_at(file.fileno(), shard))
