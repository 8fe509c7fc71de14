"""Keep the newest snapshot of one training in the slots of all ranks, and an older one in the folder.

    end of step N → mark → copy, beside step N + 1 → wait → agree → update N + 1

The agreement is one small all-reduce. After it each rank knows whether all have step N, and only then may it overwrite
the snapshot before. All decisions use agreed values only, so all ranks copy and write the same steps.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from rdzv.rescue import launcher_link
from rdzv.rescue.files import room
from rdzv.rescue.stores.slots import choice, image, pace, pressure
from rdzv.rescue.stores.slots.copier import Copier, Mark
from rdzv.rescue.stores.slots.files import Files
from rdzv.rescue.stores.slots.label import Label, Name
from rdzv.rescue.stores.slots.parts import ShardTensors
from rdzv.rescue.stores.slots.slots import Slot
from rdzv.rescue.stores.slots.writes import Writes
from rdzv.state import exchange
from rdzv.state.errors import NoRoom, Refused, reason
from rdzv.state.exchange import Exchange
from rendezvousd.common.text import size_text


@dataclass(frozen=True, kw_only=True)
class Start:
    """What a round has found."""

    seen: int = 0  # the last generation
    safe: int | None = None  # the slot that this rank resumes from
    filed_step: int = 0


class _Status(NamedTuple):
    """Of one rank, or the greatest values of all."""

    has_error: int
    is_changed: int  # the tensors have changed during the copy
    is_spoiled: int
    is_writing: int
    is_resting: int
    write_has_failed: int
    is_short: int  # of memory, so the slots have given way
    write_us: int
    step_us: int  # of the last whole step; 0: it has been reported
    copy_us: int  # of its copy; 0: it had none


class _FilledSlot(NamedTuple):
    slot: int
    label: Label


class SlotKeeper:
    """Copies and writes the steps of one training. All ranks make the same calls, from one thread. Any thread may call
    `wait`."""

    def __init__(self, files: Files, slots: Sequence[Slot], parts: ShardTensors, ranks: Exchange, start: Start) -> None:
        """Raises Refused on all ranks."""
        self._files, self._slots, self._parts, self._ranks, self._start = files, slots, parts, ranks, start
        counts, (self._token, *_) = zip(*ranks.values((len(slots), secrets.token_hex(4))), strict=True)
        if min(counts) < pace.SLOTS:
            raise NoRoom("a launcher has no memory for copies of its state")
        self._generation = ranks.values(files.begin_generation(start.seen) if exchange.rank() == 0 else 0)[0]
        self._copier, self._writes = Copier(parts), Writes(files, exchange.rank())
        self._thread = ThreadPoolExecutor(1, "rdzv-shard-copy")
        self._copy: tuple[int, Future[Label | None]] | None = None  # until the next agreement
        self._mark: Mark | Exception = Refused("no step has ended")
        self._safe: _FilledSlot | None = None
        self._before: _FilledSlot | None = None  # the safe one before that, until the next copy needs its slot
        self._written: _FilledSlot | None = None
        self._wanted = 0  # the number of the copy that the next write waits for; 0: no write is due
        self._filed: Name | None = None
        self._filed_step = start.filed_step
        self._count = self._snapshot_bytes = self._copies = self._skipped = 0
        self._pacer, self.may_overlap = pace.Pacer(), True
        self._step_at: float | None = None  # a step is timed from the beginning of its copy
        self._copy_s = self._reading_s = 0.0
        self._timed = 0.0, 0.0  # the last whole step and its copy, until the next agreement
        self._memory = pressure.MemoryWatch(slots, partial(self._copier.slots.give_way, slots))
        self._count_max = pace.SLOTS
        self._has_warned = False
        self.is_spoiled = False  # the weights of this rank are not finite, so no copy may replace the last one
        self.is_due = True  # the next `end_step` begins a copy. No agreement changes that

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Count this block as a part of the next copy."""
        began_at = time.monotonic()
        yield
        self._reading_s += time.monotonic() - began_at

    def mark(self) -> None:
        """Take the tensors as they are now for those of a finished step. No copy may be in progress."""
        try:
            self._mark = self._copier.mark()
        except Exception as error:  # noqa: BLE001  a script may have any kind of tensor; all ranks must stop alike
            self._mark = error

    def end_step(self, step: int, read: Callable[[], dict[str, Any]]) -> None:
        """Begin a copy of the mark if one is due. `read` returns the small state. Raises Refused on all ranks."""
        self._skipped += 1
        began_at, self._step_at = self._step_at, time.monotonic() - self._reading_s
        self._timed = (0.0 if began_at is None else self._step_at - began_at), self._copy_s
        self._copy_s = self._reading_s = 0.0
        if self.is_due:
            self._begin_copy(step, read)
        self.is_due = self._copies < self._wanted or self._pacer.is_due(self._skipped + 1)

    def wait(self, seconds: float | None = None) -> None:
        """Return when the tensors may change, or after this long."""
        if (copy := self._copy) is not None:
            wait([copy[1]], seconds)

    def before_update(self, greatest: Callable[[Sequence[int]], list[int]] | None = None) -> None:
        """`greatest` stands for that of the exchange. Raises Refused on all ranks."""
        self.wait()
        was_writing, status = self._written is not None, self._agree(greatest)
        if status.is_changed and not status.is_short and not status.is_spoiled:
            self._note_change()
        self._set_interval(status)
        if self._safe is None or was_writing or status.is_writing or status.is_resting:
            return
        if not self._wanted:  # the age of an older copy would add to the cost of a dead host
            self._wanted, self._writes.due_at = self._copies + bool(self._skipped), time.monotonic()
        if self._safe.label.name.number >= self._wanted:
            self._begin_write()

    def keep_now(self, step: int, read: Callable[[], dict[str, Any]]) -> bool:
        """Return whether all ranks have this step in their slots. Raises Refused on all ranks."""
        self.wait()
        self._agree()
        if self._free_slot() is None:
            self._finish_write()
        before = self._safe
        self._begin_copy(step, read)
        self.wait()
        self._agree()
        return self._safe is not None and self._safe is not before

    def can_be_filed(self) -> bool:
        """Return whether the folder has room for the newest snapshot, which launchers write if they leave."""
        why = ""
        try:
            if self._safe is not None and exchange.rank() == 0:
                self._files.require_room(self._safe.label)
        except (OSError, Refused) as error:
            why = reason(error)
        if why := self._first(why):
            launcher_link.log_on_rank_0(f"a node that leaves cannot write its shards to {self._files.path}: {why}")
        return not why

    def file_now(self) -> bool:
        """Return whether the folder has the newest snapshot. Raises Refused on all ranks."""
        self._finish_write()
        if self._safe is None:
            return self._file_resumed()
        self._begin_write()
        self._finish_write()
        return self._safe is not None and self._filed == self._safe.label.name

    def let_go(self) -> None:
        """Keep no tensor alive, because no copy follows. The last one must have ended."""
        self._mark = Refused("the training has ended")
        self._copier.release()

    def close(self) -> None:
        """The slots keep their snapshot, unless the folder has it too."""
        self._thread.shutdown()
        launcher_link.report_snapshots(None)
        self._mark = Refused("the training has ended")
        is_filed = self._safe is not None and self._filed == self._safe.label.name
        self._copier.release(self._slots if is_filed else ())

    # -------------------------------------------------------------------------------------------------- the copy

    def _free_slot(self) -> int | None:
        safe = self._start.safe if self._safe is None else self._safe.slot
        written = None if self._written is None else self._written.slot
        return choice.free_slot(self._count or pace.SLOTS, safe=safe, written=written)

    def _begin_copy(self, step: int, read: Callable[[], dict[str, Any]]) -> None:
        self._find_room()
        if self._copy is not None or (slot := self._free_slot()) is None:
            return
        self._copies, self._skipped = self._copies + 1, 0
        name = Name(generation=self._generation, number=self._copies, step=step, token=self._token)
        label = Label(
            name=name,
            training=self._files.training,
            ranks=self._parts.replicas,
            world_size=exchange.size(),
            is_portable=self._parts.is_portable,
        )
        try:
            self._copy = slot, self._thread.submit(self._fill, self._mark, read(), self._slots[slot], label)
        except Exception as error:  # noqa: BLE001  hooks of the script run too; the next agreement reports it
            self._copy = slot, Future()
            self._copy[1].set_exception(error)
        if not self.may_overlap:
            self.wait()

    def _fill(self, mark: Mark | Exception, small: dict[str, Any], slot: Slot, label: Label) -> Label | None:
        if not isinstance(mark, Mark):
            raise mark
        if self.is_spoiled:
            return None
        copied = self._copier.copy(mark, image.packed_small(small), slot, label)
        self._copy_s = 0.0 if self._step_at is None else time.monotonic() - self._step_at
        return copied

    def _find_room(self) -> None:
        """Decide on the number of slots, when the first step has taken its memory. Raises Refused on all ranks."""
        if self._count:
            return
        size = self._parts.expected_bytes()
        of_node, allowed = self._memory.workers * size, self._memory.room()
        rows = self._ranks.values((pace.slots_that_fit(of_node, allowed, self._count_max), allowed, 2 * of_node, size))
        self._count, allowed, needed, _ = min(rows)
        self._snapshot_bytes = self._parts.shard_count * max(row[-1] for row in rows)
        self._give_way()
        if not self._count:
            self._copier.release(self._slots)
            spare = f"can spare {size_text(int(allowed))}" if 0 < allowed < needed else "has run short of memory"
            raise NoRoom(f"two copies of a node's shards take {size_text(needed)}, and the node {spare}")
        self._memory.guard(self._count * size)
        if self._count < pace.SLOTS:
            launcher_link.log_on_rank_0(
                f"a node has memory for only {self._count} copies of its shards, so copies pause during a write to the "
                "folder. A failure then also repeats the steps of that pause"
            )

    def _shrink(self) -> None:
        """Begin again with fewer slots, because a rank has freed its own."""
        self._copier.slots.release(self._slots)
        self._copier.slots.have_given_way = False
        self._safe, self._count, self._count_max = None, 0, (self._count or self._count_max) - 1
        launcher_link.report_snapshots((0, self._filed_step))
        launcher_link.log_on_rank_0(
            "a node has run short of memory, so the slots with the copies of its shards are freed"
        )

    # --------------------------------------------------------------------------------------------- the agreement

    def _agree(self, greatest: Callable[[Sequence[int]], list[int]] | None = None) -> _Status:
        """The copy must have ended. Raises Refused on all ranks."""
        copy, self._copy = self._copy, None
        error = None if copy is None else copy[1].exception()
        label = None if copy is None or error is not None else copy[1].result()
        (step_s, copy_s), self._timed = self._timed, (0.0, 0.0)
        mine = _Status(
            has_error=error is not None,
            is_changed=copy is not None and label is None,
            is_spoiled=self.is_spoiled,
            is_writing=self._writes.is_busy,  # first, because its thread sets its problem and its time
            is_resting=self._writes.is_resting,
            write_has_failed=bool(self._writes.problem),
            is_short=self._copier.slots.have_given_way,
            write_us=int(1e6 * self._writes.took_s),
            step_us=int(1e6 * step_s),
            copy_us=int(1e6 * copy_s),
        )
        if greatest is None:
            self._ranks.collectives.confirm()  # after an abort of another group, the peers may never come
        status = _Status(*(greatest or self._ranks.greatest)(mine))
        if status.has_error:
            why = self._first(reason(error) if isinstance(error, Exception) else "")
            raise Refused(f"its shards cannot be copied ({why})")
        if status.is_short:
            self._shrink()
        elif not status.is_changed and copy is not None and label is not None:
            if self._safe is None:
                launcher_link.send("copied")
            self._before, self._safe = self._safe, _FilledSlot(copy[0], label)
        if self._written is not None and not status.is_writing:
            is_needed = not (self._files.is_local or self._parts.is_on_each_node)
            took_s, has_failed = status.write_us / 1e6, bool(status.write_has_failed)
            self._writes.rest(self._written.label, took_s, has_failed=has_failed, is_needed=is_needed)
            self._end_write(self._written.label.name, has_failed=has_failed)
        if self._safe is not None and copy is not None:
            self._erase_others(self._safe)
            launcher_link.report_snapshots((self._safe.label.name.step, self._filed_step))
        return status

    def _erase_others(self, safe: _FilledSlot) -> None:
        """A launcher promises all that its slots have. An earlier round may have used more slots than this one."""
        for at, slot in enumerate(self._slots):
            if at not in (it.slot for it in (safe, self._before, self._written) if it is not None):
                slot.free() if at >= self._count and slot.allocated_bytes else slot.erase()

    def _note_change(self) -> None:
        if self.may_overlap:
            self.may_overlap = False
            launcher_link.log_on_rank_0(
                "a hook has changed the weights during their copy, so that snapshot is not used. From now on, "
                "each step waits for its copy"
            )

    def _set_interval(self, status: _Status) -> None:
        if status.step_us and (pacer := self._pacer).note(status.step_us / 1e6, status.copy_us / 1e6):
            launcher_link.log_on_rank_0(
                f"a copy of the shards holds a step of {1e3 * pacer.step_s:.0f} ms up for "
                f"{max(0.0, 1e3 * pacer.cost_s):.0f} ms, so one step in {pacer.interval} is copied. A failure repeats "
                f"up to {pacer.interval + 1} steps"
            )

    def _first(self, text: str) -> str:
        return next(filter(None, self._ranks.values(text)), "")

    # ------------------------------------------------------------------------------------------------- the write

    def _begin_write(self) -> None:
        self._wanted = 0
        if self._safe is not None and self._safe.label.name != self._filed:
            self._written = self._safe
            self._writes.begin(self._slots[self._safe.slot], self._safe.label)

    def _file_resumed(self) -> bool:
        """Write the snapshot that this round has resumed from. The folder has the shards that no slot has."""
        slot = None if self._start.safe is None else self._slots[self._start.safe]
        label = None if slot is None else slot.label()
        holders = self._ranks.values(label is not None)
        why = ""
        if slot is not None and label is not None and exchange.rank() == min(it for it in label.ranks if holders[it]):
            try:
                self._files.write(slot, label)
            except (OSError, Refused) as error:
                why = reason(error)
        if why := self._first(why):
            launcher_link.log_on_rank_0(f"cannot write the shards to {self._files.path}: {why}")
        return any(holders) and not why

    def _give_way(self) -> None:
        """Let the folder's snapshots give way to the script's files. Launchers and earlier rounds write some too."""
        if self._files.is_tidied_by(exchange.rank()):
            room.keep_free_of(self._files.path, pace.room_needed(self._snapshot_bytes) - self._snapshot_bytes)

    def _finish_write(self) -> None:
        self._writes.wait()
        self._agree()
        self._writes.wait()

    def _end_write(self, name: Name, *, has_failed: bool) -> None:
        self._written = None
        self._give_way()
        if not has_failed:
            self._filed, self._filed_step = name, name.step
        elif (why := self._first(self._writes.problem)) and not self._has_warned:
            launcher_link.log_on_rank_0(
                f"cannot write the shards to {self._files.path}: {why}. If a node dies or leaves, the job repeats the "
                "steps since its last write or checkpoint"
            )
        self._has_warned = has_failed
        self._writes.tidy(name, is_complete=not has_failed)
