"""Keep the newest snapshot of one training in the slots of all ranks, and an older one in the folder.

    end of step N → mark → copy, beside step N + 1 → wait → agree → update N + 1

The agreement is one small all-reduce. After it each rank knows whether all have step N, and only then may it overwrite
the snapshot before. All decisions use agreed values only, so all ranks copy and write the same steps.
"""

from __future__ import annotations

import io
import os
import secrets
import statistics
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from rdzv.rescue import launcher, room
from rdzv.rescue.shards import choice, memory, pace
from rdzv.rescue.shards.copier import Copier, Mark
from rdzv.rescue.shards.files import Files
from rdzv.rescue.shards.label import Label, Name
from rdzv.rescue.shards.parts import ShardTensors
from rdzv.rescue.shards.slots import Slot
from rdzv.rescue.shards.writes import Writes
from rdzv.state import exchange
from rdzv.state.errors import NoRoom, Refused, reason
from rdzv.state.exchange import Exchange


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
    is_writing: int
    is_resting: int
    write_has_failed: int
    wait_us: int
    step_us: int


class _Kept(NamedTuple):
    slot: int
    label: Label


class SlotKeeper:
    """Copies and writes the steps of one training. All ranks make the same calls, from one thread. Any thread may call
    `wait` and `settle`."""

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
        self._safe: _Kept | None = None
        self._written: _Kept | None = None
        self._filed: Name | None = None
        self._filed_step = start.filed_step
        self._count = self._snapshot_bytes = self._copies = self._skipped = 0
        self._interval, self.may_overlap = 1, True
        self._waits: deque[float] = deque(maxlen=pace.TIMED_COPIES)
        self._steps: deque[float] = deque(maxlen=pace.TIMED_COPIES)
        self._waited_s, self._agreed_at = 0.0, time.monotonic()
        self._has_warned = False

    @property
    def is_due(self) -> bool:
        """Whether the next `end_step` begins a copy."""
        return self._skipped + 1 >= self._interval

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Count this block as time that a step waits for its copy."""
        began_at = time.monotonic()
        yield
        self._waited_s += time.monotonic() - began_at

    def mark(self) -> None:
        """Take the tensors as they are now for those of a finished step. No copy may be in progress."""
        try:
            self._mark = self._copier.mark()
        except Exception as error:  # noqa: BLE001  a script may have any kind of tensor; all ranks must stop alike
            self._mark = error

    def end_step(self, step: int, read: Callable[[], dict[str, Any]]) -> None:
        """Begin a copy of the mark if one is due. `read` returns the small state. Raises Refused on all ranks."""
        self._skipped += 1
        if self._skipped >= self._interval:
            self._begin_copy(step, read)

    def wait(self, seconds: float | None = None) -> None:
        """Return when the tensors may change. A wait with a limit is not that of a step."""
        if (copy := self._copy) is not None:
            began_at = time.monotonic()
            wait([copy[1]], seconds)
            self._waited_s += time.monotonic() - began_at if seconds is None else 0.0

    def settle(self) -> None:
        """Wait before an evaluation or a save, which is no cost of a step."""
        if (copy := self._copy) is not None:
            wait([copy[1]])

    def before_update(self) -> None:
        """Raises Refused on all ranks."""
        self.wait()
        now = time.monotonic()
        self._steps.append(now - self._agreed_at - self._waited_s)
        if self._copy is not None:
            self._waits.append(self._waited_s)
        self._waited_s, self._agreed_at = 0.0, now
        was_writing, status = self._written is not None, self._agree()
        if status.is_changed:
            self._note_change()
        self._set_interval(status)
        if not (was_writing or status.is_writing or status.is_resting):
            self._begin_write()

    def keep_now(self, step: int, read: Callable[[], dict[str, Any]]) -> bool:
        """Return whether all ranks have this step in their slots. Raises Refused on all ranks."""
        self.settle()
        self._agree()
        if self._free_slot() is None:
            self._finish_write()
        before = self._safe
        self._begin_copy(step, read)
        self.settle()
        self._agree()
        return self._safe is not before

    def can_be_filed(self) -> bool:
        """Return whether the folder has room for the newest snapshot, which launchers write if they leave."""
        why = ""
        try:
            if self._safe is not None and exchange.rank() == 0:
                self._files.require_room(self._safe.label)
        except (OSError, Refused) as error:
            why = reason(error)
        if why := self._first(why):
            launcher.log_on_rank_0(f"a node that leaves cannot write its shards to {self._files.path}: {why}")
        return not why

    def file_now(self) -> bool:
        """Return whether the folder has the newest snapshot. Raises Refused on all ranks."""
        self._finish_write()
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
        launcher.report_snapshots(None)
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
        began_at = time.monotonic()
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
        self._waited_s += time.monotonic() - began_at
        if not self.may_overlap:
            self.wait()

    def _fill(self, mark: Mark | Exception, small: dict[str, Any], slot: Slot, label: Label) -> Label | None:
        if not isinstance(mark, Mark):
            raise mark
        torch.save(small, file := io.BytesIO())
        return self._copier.copy(mark, file.getvalue(), slot, label)

    def _find_room(self) -> None:
        """Decide on the number of slots, when the first step has taken its memory. Raises Refused on all ranks."""
        if self._count:
            return
        size = self._parts.expected_bytes()
        workers, free = int(os.environ.get("LOCAL_WORLD_SIZE", "1")), memory.free_bytes()
        own = workers * sum(it.allocated_bytes for it in self._slots)
        count = pace.SLOTS if free is None else pace.slots_that_fit(size, workers, free + own)
        rows = self._ranks.values((count, 2 * workers * size, (free or 0) + own, size))
        self._count, needed, free, _ = min(rows)
        self._snapshot_bytes = self._parts.shard_count * max(row[-1] for row in rows)
        self._give_way()
        if not self._count:
            raise NoRoom(
                f"two copies of a node's shards take {needed / 1e9:.2f} GB, which is more than half of the "
                f"{free / 1e9:.2f} GB of memory that it has left"
            )
        if self._count < pace.SLOTS:
            launcher.log_on_rank_0(
                f"a node has memory for only {self._count} copies of its shards, so copies pause during a write to the "
                "folder. A failure then also repeats the steps of that pause"
            )

    # --------------------------------------------------------------------------------------------- the agreement

    def _agree(self) -> _Status:
        """The copy must have ended. Raises Refused on all ranks."""
        copy, self._copy = self._copy, None
        error = None if copy is None else copy[1].exception()
        label = None if copy is None or error is not None else copy[1].result()
        is_timed = len(self._waits) == pace.TIMED_COPIES
        mine = _Status(
            has_error=error is not None,
            is_changed=copy is not None and label is None,
            is_writing=self._writes.is_busy,  # first, because its thread sets the next two
            is_resting=self._writes.is_resting,
            write_has_failed=bool(self._writes.problem),
            wait_us=int(1e6 * statistics.median(self._waits)) if is_timed else 0,
            step_us=int(1e6 * statistics.median(self._steps)) if is_timed else 0,
        )
        self._ranks.collectives.confirm()  # after an abort of another group, the peers may never come
        status = _Status(*self._ranks.greatest(mine))
        if status.has_error:
            why = self._first(reason(error) if isinstance(error, Exception) else "")
            raise Refused(f"its shards cannot be copied ({why})")
        if not status.is_changed and copy is not None and label is not None:
            if self._safe is None:
                launcher.send("copied")
            self._safe = _Kept(copy[0], label)
        if self._written is not None and not status.is_writing:
            self._end_write(self._written.label.name, has_failed=bool(status.write_has_failed))
        if self._safe is not None and copy is not None:
            self._erase_others(self._safe)
            launcher.report_snapshots((self._safe.label.name.step, self._filed_step))
        return status

    def _erase_others(self, safe: _Kept) -> None:
        """A launcher that leaves writes all that its slots have."""
        for at, slot in enumerate(self._slots):
            if at != safe.slot and (self._written is None or at != self._written.slot):
                slot.erase()

    def _note_change(self) -> None:
        if self.may_overlap:
            self.may_overlap = False
            self._waits.clear()
            launcher.log_on_rank_0(
                "a hook has changed the weights during their copy, so that snapshot is not used. From now on, "
                "each step waits for its copy"
            )

    def _set_interval(self, status: _Status) -> None:
        if not status.step_us:
            return
        before, self._interval = (
            self._interval,
            pace.interval(self._interval, status.wait_us / 1e6, status.step_us / 1e6),
        )
        if self._interval != before:
            launcher.log_on_rank_0(
                f"a copy of the shards holds a step of {status.step_us / 1e3:.0f} ms up for "
                f"{status.wait_us / 1e3:.0f} ms, so one step in {self._interval} is copied. A failure repeats up to "
                f"{self._interval + 1} steps"
            )

    def _first(self, text: str) -> str:
        return next(filter(None, self._ranks.values(text)), "")

    # ------------------------------------------------------------------------------------------------- the write

    def _begin_write(self) -> None:
        if self._safe is not None and self._safe.label.name != self._filed:
            self._written = self._safe
            self._writes.begin(self._slots[self._safe.slot], self._safe.label)

    def _give_way(self) -> None:
        """Let the folder's snapshots give way to the script's files. Launchers and earlier rounds write some too."""
        if exchange.rank() == 0:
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
            launcher.log_on_rank_0(
                f"cannot write the shards to {self._files.path}: {why}. If a node dies or leaves, the job repeats the "
                "steps since its last write or checkpoint"
            )
        self._has_warned = has_failed
        self._writes.tidy(name, is_complete=not has_failed)
