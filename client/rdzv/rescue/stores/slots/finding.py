"""Find the snapshot that a round can resume from, bring its shards to their ranks, and check them."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from rdzv.rescue import launcher_link
from rdzv.rescue.check import records
from rdzv.rescue.files.folder import stamp_of
from rdzv.rescue.saved_step import with_all_rows
from rdzv.rescue.stores.slots import choice, generations, image, pressure, slots
from rdzv.rescue.stores.slots.choice import Found, Generations, Plan
from rdzv.rescue.stores.slots.files import Files, label_at
from rdzv.rescue.stores.slots.image import Image
from rdzv.rescue.stores.slots.keeper import Start
from rdzv.rescue.stores.slots.label import Label, Name, from_fields, to_fields
from rdzv.state import exchange
from rdzv.state.errors import Refused, reason
from rdzv.state.exchange import Exchange

STALL_S = 15.0  # without progress of a launcher that has promised a shard
QUIET_S = 2.0  # after this, a lack of room is taken for the reason
AWAIT_S = 300.0  # in all; the other ranks wait in a collective
POLL_S = 0.05


@dataclass(frozen=True, kw_only=True)
class Resumed:
    """A checked snapshot, as one rank sees it."""

    plan: Plan
    files: Files
    own: Image  # at another size, any shard
    slot: int | None  # that has it
    saved: dict[str, Any]  # the keys of a rescue

    @property
    def source(self) -> str:
        """Return where the shards come from, for people."""
        held, size = len(self.plan.in_memory), exchange.size()
        if held == size:
            return "in memory"
        return f"in memory on {held} of {size} ranks, and in the folder" if held else "in the folder"

    def is_still_there(self) -> bool:
        """Return False if this process has copied another training into the slot."""
        return self.slot is None or slots.of_this_worker()[self.slot].label() == self.own.label

    def written_ns(self) -> int:
        """Return the time of its first file. Without one, only this job can have made it."""
        stamps = (stamp_of(self.files.of(it)) for it in self.plan.shards)
        return next((it[0] for it in stamps if it is not None), 0)

    def images(self) -> Iterator[Image]:
        """Yield the shards that have this rank's elements."""
        yield self.own
        if self.own.label.world_size != exchange.size():
            yield from (_open(self.files, it) for it in self.plan.shards if it.ranks != self.own.label.ranks)


class Search:
    """Finds the newest snapshot that all ranks can load.

    All ranks make this at the beginning of a training. `newest` is None if no snapshot can be used.

    `ranks` gets only values that JSON can hold.
    """

    def __init__(self, training: str, ranks: Exchange, *, is_local: bool = False, were_dropped: bool = False) -> None:
        """`were_dropped`: the last round has given up its snapshots, so none is missed."""
        self._files, self._ranks, self._slots = Files(training, is_local=is_local), ranks, slots.of_this_worker()
        pressure.stop()
        found, recorded, reached = self._look()
        self._seen = max(recorded.last, choice.last_generation(found.all()))
        found = found.without_dropped(recorded)
        self.newest: Resumed | None = None
        self._filed = choice.newest_complete(found.filed)
        rejected: set[Name] = set()
        while self.newest is None and (plan := choice.choose(found, rejected)) is not None:
            plan = plan if rejected else choice.with_finished_step(found, plan, *reached)
            rejected.add(plan.name)
            self.newest = self._fetch(plan)
        other = None if rejected else choice.newest_complete(found.all())
        if other is not None:
            _not_used(
                f"the snapshot of step {other.name.step} is not used: only {other.world_size} workers can load it"
            )
        if exchange.rank() == 0:
            self._files.withdraw()
            is_missed = not (were_dropped or rejected) and other is None
            if self.newest is not None and len(rejected) == 1:  # the launcher prints this if steps are lost
                step = self.newest.plan.name.step
                launcher_link.send("not resumed", text=f"no snapshot after that of step {step} has all its shards")
            elif is_missed and found.all():
                launcher_link.not_resumed(
                    "no snapshot has all its shards: a worker was lost before its first copy, or a host before its "
                    "first write to the folder"
                )
            elif is_missed:
                launcher_link.send("not resumed", text="no snapshot has all its shards")

    def start(self, *, resumes: bool) -> Start:
        if self.newest is None or not resumes:
            return Start(seen=self._seen)
        is_filed = self._filed is not None and self._filed.name <= self.newest.plan.name
        filed_step = self._filed.name.step if self._filed is not None and is_filed else 0
        return Start(seen=self._seen, safe=self.newest.slot, filed_step=filed_step)

    def void(self) -> None:
        """Move all snapshots of this training aside. All ranks call this."""
        if (it := self.newest) is not None and it.slot is not None and exchange.rank() == it.own.label.ranks[0]:
            with suppress(OSError, Refused):
                self._files.write(self._slots[it.slot], it.own.label)
        self._ranks.values(None)
        for slot in self._slots:
            if (label := slot.label()) is not None and label.training == self._files.training:
                slot.erase()
        try:
            if self._files.is_tidied_by(exchange.rank()) and (aside := self._files.drop(self._seen)):
                launcher_link.log_on_rank_0(f"the snapshots are now in {aside.parent}")
        except OSError as error:
            launcher_link.log_on_rank_0(f"cannot record that the snapshots are dropped: {reason(error)}")

    def _look(self) -> tuple[Found, Generations, tuple[int, int]]:
        """The last result has the arguments of `with_finished_step`."""
        held = [it for slot in self._slots if (it := slot.label()) is not None and it.training == self._files.training]
        shared = None
        if exchange.rank() == 0:  # the promises first: a launcher withdraws its own after it has written
            promised = self._files.promised()
            filed = self._files.labels(lambda path, why: _not_used(f"cannot use {path}: {why}"))
            shared = _fields(promised), _fields(filed), asdict(self._recorded())
        own = [it for it in self._files.labels() if exchange.rank() in it.ranks] if self._files.is_local else []
        steps = [(it.step * it.has_updated, it.paused_in) for it in records.read(self._files.training)]
        reached = [max((it[at] for it in steps), default=0) for at in range(2)]
        rows = self._ranks.values((_fields(held), shared, _fields(own), *reached))
        promises, files, recorded = rows[0][1]
        if self._files.is_local:
            promises, files = [], [it for row in rows for it in row[2]]
        found = Found(held=[_labels(row[0]) for row in rows], promised=_labels(promises), filed=_labels(files))
        return found, Generations(**recorded), (max(it[3] for it in rows), max(it[4] for it in rows))

    def _recorded(self) -> Generations:
        try:
            return generations.read(self._files.training)
        except OSError as error:
            _not_used(f"no snapshot is used: cannot read which ones are dropped ({reason(error)})")
            return Generations(dropped=sys.maxsize)

    def _fetch(self, plan: Plan) -> Resumed | None:
        """Return None on all ranks if a shard is missing or wrong on any."""
        problem, resumed = "", None
        for does in (self._deliver, self._load):
            try:
                resumed = does(plan)
            except Exception as error:  # noqa: BLE001  a damaged file raises many kinds
                problem = reason(error)
            if problem := next(filter(None, self._ranks.values(problem)), ""):
                _not_used(f"the snapshot of step {plan.name.step} is not used: {problem}")
                return None
        return resumed

    def _deliver(self, plan: Plan) -> None:
        if (shard := plan.writers.get(exchange.rank())) is not None:
            self._files.write(self._slots[self._slot_of(shard.name)], shard)
        if exchange.rank() == 0:
            self._await(plan)

    def _await(self, plan: Plan) -> None:
        """Raises Refused."""
        began_at = grown_at = time.monotonic()
        written, missing = -1, list(plan.awaited)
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

    def _load(self, plan: Plan) -> Resumed:
        rank, shard, slot = exchange.rank(), plan.shard_of(exchange.rank()), None
        is_resized = shard.world_size != exchange.size()
        if rank in plan.in_memory:
            fd = self._slots[slot := self._slot_of(plan.name)].fd
            own = Image(fd, label_at(fd, shard))
            own.require_finite()
        else:
            for it in plan.shards[rank :: exchange.size()] if is_resized else [shard]:
                self._files.has(it)  # NFS may remember that it was missing
                self._files.verify(it)
                _open(self._files, it).require_finite()
            own = _open(self._files, shard)
        saved = with_all_rows(image.unpacked_small(own.small), shard.world_size)
        return Resumed(plan=plan, files=self._files, own=own, slot=slot, saved=saved)

    def _slot_of(self, name: Name) -> int:
        return next(at for at, slot in enumerate(self._slots) if (it := slot.label()) is not None and it.name == name)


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
