"""The slots of this node's workers under `--rescue`. They stay empty unless the training makes snapshots.

After each round the launcher promises its shards in the shared folder. If its workers are in the next round, they
bring the shards along. Otherwise the launcher writes them, and the next round waits for that.
See rdzv.rescue.worker.stores.slots.
"""

from __future__ import annotations

import asyncio
import math
import os
import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from rdzv.bare.wire import RESCUE_SLOTS
from rdzv.compat import debug_log
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.node.launcher.worker_links import PLACE
from rdzv.rescue.node.delivery import Delivery, WrittenLines
from rdzv.rescue.node.moving import Moving
from rdzv.rescue.storage import keeping
from rdzv.rescue.storage.core import choice, copying
from rdzv.rescue.storage.core.entries import shards_in_use
from rdzv.rescue.storage.core.label import Label
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.storage.places.slots import Memory, Slot
from rdzv.rescue.worker.stores.slots import pace
from rdzv.state.errors import Refused
from rendezvousd.common import memory
from rendezvousd.common.memory_file import memory_file

FILES_S = 5.0  # the file system may hang
STALL_S = 60.0  # without progress of a write
POLL_S = 0.05
START_POLL_S = 0.1
BLAMED_SHARE = 0.02  # of the memory of the node. Smaller slots are not blamed for a kill
SHORT_FACTOR = 2  # a start is short of memory if it leaves less free than the slots and copies take


class Slots:
    """All calls belong to the event loop of the launcher."""

    def __init__(
        self, warn: Callable[[str], None], inform: Callable[[str], None] = lambda _: None, moving: Moving | None = None
    ) -> None:
        """`moving` has the copies of another node's shards, which give way before the slots."""
        self._moving = moving
        self._warn = warn
        self._inform = inform
        self._name = secrets.token_hex(8)
        self._slots: dict[int, list[Slot]] = {}  # by local rank
        self._is_promised = self._is_hurried = False
        self._writing: asyncio.Future[None] | None = None
        self._progressed_at = 0.0
        self._has_store_failed = False  # so `deliver` or `leave` tries again
        self._has_lacked_index = False  # see `Delivery`
        self._lines = WrittenLines()
        self.has_workers = False  # from `connect` to the end of `promise`
        self.are_blamed = False  # for a kill of the last workers
        self._agreed_step: int | None = None  # of the last workers
        self._began_with = 0  # bytes in the slots at their start
        self._room = math.inf  # the least memory that the start of a round has left for slots
        self._watch: asyncio.TimerHandle | None = None  # while workers start
        self._freeing: asyncio.Future[list[None]] | None = None
        self.lacks_memory = False  # see rdzv.rescue.worker.job
        self.is_stranded = False  # after `promise`: no other node could get these shards
        self._is_local = False  # only the record on the disk of rank 0 says so
        self._is_dropping = False
        self.is_unfinished = False  # see `Delivery`
        self._has_killed_start = False  # since the last snapshot
        self._follows_killed_start = False  # the same before the present start

    async def make_room(self) -> None:
        """Before new workers start, write the slots and free them if the workers would lack their memory."""
        self._follows_killed_start = self._has_killed_start
        with_copies = self._allocated_bytes() + self._copy_bytes()
        if self._moving is not None and with_copies + pace.reserve(with_copies) > self._room:
            await self._moving.spill()
        if (held := self._allocated_bytes()) and held + pace.reserve(held) > self._room and self._freeing is None:
            if self._room:
                self._inform(messages.slots_in_the_way(held))
            await self.leave()
            slots = self._all()
            self._is_hurried = False
            self._freeing = asyncio.ensure_future(run_blocking(lambda: list(map(Slot.free, slots)), within_s=None))
        if self._freeing is not None:
            await asyncio.shield(self._freeing)  # also after a withdrawn round, it must end before a worker begins
            self._freeing = None
        self.note_started()
        self._watch_start()

    def note_started(self) -> None:
        """The workers train, or have ended."""
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None

    def note_agreed(self, step: int, *, is_local: bool = False) -> None:
        """All ranks have this step in their slots. `is_local`: see `Files`."""
        self._is_local = is_local
        self._agreed_step = step
        self._has_killed_start = False
        self.note_started()

    def note_kill(self, *, is_for_memory: bool, has_begun: bool) -> None:
        """Another process has sent SIGKILL to a worker. `has_begun`: the worker had come to its training.

        The kernel does not count the kills of earlyoom, systemd-oomd or a sandbox. So a kill at the start also counts
        if the memory was short, or if the start before has ended alike.
        """
        held = self._allocated_bytes()
        is_short = self._room < SHORT_FACTOR * (held + self._copy_bytes())
        is_suspect = not has_begun and (is_short or self._follows_killed_start)
        self._has_killed_start |= not has_begun
        matters = held and held + self._copy_bytes() >= BLAMED_SHARE * memory.limit_bytes()
        if matters and (is_for_memory or is_suspect) and not self.lacks_memory:
            # Slots that were free at the start have been filled by this round.
            self.lacks_memory = has_begun and (self._agreed_step is not None or not self._began_with)
            if self._room or self.lacks_memory:
                self.are_blamed = True
                self._warn(messages.killed_beside_slots(held, has_trained=self.lacks_memory))
            self._room = 0

    def connect(self, local_rank: int, env: dict[str, str], *, after: int) -> tuple[int, ...]:
        """Add the variable to a new worker's `env`, and return the descriptors to pass. `after`: how many come first.
        Without slots, the worker names that as its obstacle."""
        self._is_promised, self._agreed_step, self._began_with = False, None, self._allocated_bytes()
        self.has_workers = True
        self._has_store_failed = False
        self._has_lacked_index = False
        self.are_blamed = False
        with suppress(OSError):
            if local_rank not in self._slots:
                self._slots[local_rank] = [Slot(memory_file("rdzv-slot")) for _ in range(pace.SLOTS_MAX)]
        fds = tuple(it.fd for it in self._slots.get(local_rank, ()))
        env[RESCUE_SLOTS] = ",".join(f"{at}:{os.fstat(fd).st_ino}" for at, fd in enumerate(fds, PLACE + after))
        return fds

    async def promise(self) -> None:
        """Call this when the workers have ended, and before the daemon learns of that."""
        self.note_started()
        self.is_stranded = False
        for training, held in self._held().items():
            self._is_promised = True
            shards = [shard for _, shard in held]
            try:
                await run_blocking(partial(self._promise, training, shards), within_s=FILES_S)
            except (OSError, TimeoutError, Refused):  # without a promise, the next round does not wait for this node
                log_swallowed()
                self.is_stranded = True
        self.has_workers = False

    def _promise(self, training: str, shards: list[Label]) -> None:
        """Raises OSError, and Refused if the promise could not be kept."""
        files = Files(training)
        files.promise(self._name, shards)
        if self._is_local or Folder(Path(training)).read().get("is_local"):
            raise Refused("the nodes share no folder")
        if not files.has(shards[-1]):
            files.require_room(shards[-1])

    def to_hand_over(self) -> list[tuple[Slot, Label]]:
        """Return the shards that the next round may need, those of the surest snapshot first."""
        found = []
        for held in self._held().values():
            for name in copying.to_write([shard for _, shard in held], self._agreed_step, ()):
                found += [(slot, shard) for slot, shard in held if shard.name == name]
        return found

    def surest(self) -> list[tuple[Slot, Label]]:
        """Return the shards of the first snapshot of `to_hand_over`."""
        held = self.to_hand_over()
        name = next((shard.name for _, shard in held), None)
        return [(slot, shard) for slot, shard in held if shard.name == name]

    def write_early(self, held: Sequence[tuple[Slot, Label]]) -> asyncio.Future[None]:
        """Begin to write a snapshot beside its workers. They may overwrite it, so a failure gets no line."""
        by_training = {shard.training: list(held) for _, shard in held}
        return self._write_next(f"{self._name}-early", by_training, self._inform, debug_log.detail, is_rescue=False)

    async def is_stored(self, shard: Label) -> bool:
        """Return whether a shared folder is known to have all shards of this one's snapshot."""
        return not self._is_local and await run_blocking(partial(Files(shard.training).has_whole, shard), within_s=None)

    def store(self) -> None:
        """Begin the write of `leave` now. If this node gets another round, its workers may overwrite the slots."""

        def note_failure(line: str) -> None:
            if self.has_workers:
                debug_log.detail(line)
            else:
                self._has_store_failed = True
                self._warn(line)

        if self._is_promised:
            self._begin_writing(self._inform, note_failure)

    def deliver(self) -> None:
        """Begin to write the promised shards, because the job goes on without this node. On a private disk they are
        only a reserve, which gets no line."""
        self._begin_writing(debug_log.detail if self._is_local else self._inform, self._warn)

    async def leave(self, *, is_quiet: bool = False) -> None:
        """Write the promised shards before the launcher exits."""
        if self.is_unfinished:  # an earlier write could not tell an emptied folder from a success
            await self.wait()
            self._is_promised |= self._has_lacked_index
        if is_quiet:
            self._begin_writing(debug_log.detail, debug_log.detail, is_rescue=False)
        else:
            self._begin_writing(self._inform, self._warn)
        await self.wait()

    def hurry(self) -> None:
        self._is_hurried = True

    async def drop(self, training: str) -> Path | None:
        """Move the snapshots of a training aside, also those in memory. Return the result of `set_aside_on_disk`."""
        self._is_dropping = True
        await self.leave(is_quiet=True)
        self._is_dropping = False
        held = shards_in_use(Memory(self._all()).entries(training))
        keeping.set_aside(Memory(self._all()), training)
        try:
            seen = choice.last_generation(held)
            return await run_blocking(partial(keeping.set_aside_on_disk, training, seen), within_s=FILES_S)
        except (OSError, TimeoutError) as error:
            if held:
                self._warn(messages.drop_not_recorded(messages.problem(error) or "the file system does not respond"))
        return None

    def close(self) -> None:
        self.note_started()
        if self._freeing is not None:
            return  # its thread may still use the descriptors
        if self._writing is not None and not self._writing.done():
            self._writing.cancel()  # its thread still reads the descriptors
            return
        for slots in self._slots.values():
            for it in slots:
                os.close(it.fd)
        self._slots.clear()

    def _held(self) -> dict[str, list[tuple[Slot, Label]]]:
        """Return the shards by training, the older ones first.

        The newest whole snapshot has one of a rank's last two confirmed shards, or one of its provisional ones.
        """
        found = defaultdict(list)
        for slots in self._slots.values():
            held = [(slot, it) for slot in slots if (it := slot.label()) is not None]
            confirmed = sorted((pair for pair in held if pair[1].seal is None), key=lambda pair: pair[1].name)
            provisional = [pair for pair in held if pair[1].seal is not None]
            for slot, it in confirmed[-2:] + provisional:
                found[it.training].append((slot, it))
        return {training: sorted(held, key=lambda pair: pair[1].name) for training, held in found.items()}

    async def wait(self) -> None:
        """Return when the writes that have begun have ended or stalled, or after `hurry`."""
        while self._writing is not None and not self._writing.done() and not self._is_hurried:
            if time.monotonic() > self._progressed_at + STALL_S:
                self._warn(messages.SHARDS_STALLED)
                self.hurry()
            await asyncio.wait([self._writing], timeout=POLL_S)

    def _begin_writing(
        self, inform: Callable[[str], None], warn: Callable[[str], None], *, is_rescue: bool = True
    ) -> None:
        if self._is_promised or self._has_store_failed:
            warn = warn if self._is_promised else debug_log.detail
            self._is_promised = False
            self._has_store_failed = False
            _ = self._write_next(self._name, self._held(), inform, warn, is_rescue=is_rescue)

    def _write_next(
        self,
        promise: str,
        held: dict[str, list[tuple[Slot, Label]]],
        inform: Callable[[str], None],
        warn: Callable[[str], None],
        *,
        is_rescue: bool,
    ) -> asyncio.Future[None]:
        """Write these shards after the present write, which may have the same ones. See `Files.for_rescue`."""

        async def write(before: asyncio.Future[None] | None) -> None:
            if before is not None:
                await before
            await self._write_all(promise, held, inform, warn, is_rescue=is_rescue)

        self._progressed_at = time.monotonic()
        self._writing = asyncio.ensure_future(write(self._writing))
        return self._writing

    async def _write_all(
        self,
        promise: str,
        held: dict[str, list[tuple[Slot, Label]]],
        inform: Callable[[str], None],
        warn: Callable[[str], None],
        *,
        is_rescue: bool,
    ) -> None:
        def note_progress() -> None:
            self._progressed_at = time.monotonic()

        if self._moving is not None and self._moving.bucket.place:
            inform = debug_log.detail  # the upload has the line
        door = None if self._moving is None else self._moving.quick_door
        for training, shards in held.items():
            files = Files(training, is_local=self._is_local, workers=len(self._slots))
            if is_rescue:
                files = files.for_rescue()
            delivery = Delivery(
                promise,
                files,
                shards,
                note_progress,
                lines=self._lines,
                door=door,
                with_dropped=self._is_dropping,
                is_unfinished=self.is_unfinished,
            )
            await delivery.run(self._agreed_step, inform, warn)
            self._has_lacked_index |= delivery.lacks_index

    def _all(self) -> list[Slot]:
        return [slot for slots in self._slots.values() for slot in slots]

    def _allocated_bytes(self) -> int:
        return sum(it.allocated_bytes for it in self._all())

    def _copy_bytes(self) -> int:
        return 0 if self._moving is None else self._moving.copy_bytes

    def _watch_start(self) -> None:
        """Measure what the start of a round leaves for slots. Each rank may load the whole model first."""
        if (free := memory.free_bytes()) is not None:
            self._room = min(self._room, free + self._allocated_bytes() + self._copy_bytes())
            self._watch = asyncio.get_running_loop().call_later(START_POLL_S, self._watch_start)
