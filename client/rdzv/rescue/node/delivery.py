"""Write a launcher's slots to the shared folder, quickly enough for the notice of a preemption."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from rdzv.compat import debug_log
from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.rescue.storage.core import copying
from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.mover_calls import Door
from rdzv.rescue.storage.places import generations
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.place import status_of
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker.stores.slots import filing
from rdzv.state.errors import Refused, reason

PROMISES_S = 1.0  # for those of other nodes, whose workers end at about the same time
REPLICA_S = 5.0  # without progress of another node that writes the same shard
POLL_S = 0.1


class WrittenLines:
    """The lines about one place. A snapshot that was written early gets a second one only if it has become whole."""

    def __init__(self) -> None:
        self._took_s: dict[Name, float] = {}
        self._whole: set[Name] = set()

    def of(self, name: Name, size: int, took_s: float, place: str, *, is_whole: bool) -> str:
        """Return the line for a write. Empty: it has had one."""
        if name in self._whole or (name in self._took_s and not is_whole):
            return ""
        if is_whole:
            self._whole.add(name)
        return messages.shards_written(name.step, size, self._took_s.setdefault(name, took_s), place, is_whole=is_whole)


class Delivery:
    """The shards of one training. `node` names the launcher's promise."""

    def __init__(
        self,
        node: str,
        files: Files,
        held: Sequence[tuple[Slot, Label]],
        on_progress: Callable[[], None],
        *,
        lines: WrittenLines,
        door: Door | None = None,
        with_dropped: bool = False,
        is_unfinished: bool = False,
    ) -> None:
        """`with_dropped`: they are being set aside, which another node may have recorded already.

        `is_unfinished`: the job has ended without success, so only a clean-up can have removed its index.
        """
        self.lacks_index = False  # so nothing was written
        self._is_unfinished = is_unfinished
        self._with_dropped = with_dropped
        self._door = door
        self._lines = lines
        self._node = node
        self._held = held
        self._on_progress = on_progress
        self._files = files

    async def run(self, agreed_step: int | None, inform: Callable[[str], None], warn: Callable[[str], None]) -> None:
        try:
            for name in await run_blocking(partial(self._choose, agreed_step), within_s=None):
                if line := await self._write_all(name):
                    inform(line)
                inform = debug_log.detail  # only the first snapshot is sure to be whole
        except (OSError, Refused) as error:
            warn(messages.shards_not_written(reason(error)))
        await run_blocking(partial(self._files.withdraw, self._node), within_s=None)

    async def _write_all(self, name: Name) -> str:
        """Write the shards of a snapshot in parallel, and return a line. Raises OSError and Refused."""
        began_at, shards = time.monotonic(), {it.ranks: (slot, it) for slot, it in self._held if it.name == name}
        writes = (run_blocking(partial(self._write, *it), within_s=None) for it in shards.values())
        for error in filter(None, await asyncio.gather(*writes, return_exceptions=True)):
            raise error
        size = sum(it.end for _, it in shards.values())
        took_s = time.monotonic() - began_at
        _, shard = shards[min(shards)]
        is_whole = await run_blocking(partial(self._files.has_whole, shard), within_s=None)
        return self._lines.of(name, size, took_s, str(self._files.path), is_whole=is_whole)

    def _choose(self, agreed_step: int | None) -> list[Name]:
        if not self._is_unfinished and status_of(Path(f"{self._files.training}.json")) is None:  # it has succeeded
            self.lacks_index = True
            return []
        own = [shard for _, shard in self._held]
        if not self._with_dropped:
            own = generations.read(self._files.training).kept(own)
        names, ends_at = copying.to_write(own, agreed_step, ()), time.monotonic() + PROMISES_S
        is_ambiguous = len(names) > 1 and not any(self._files.has(shard) for shard in own if shard.name == names[0])
        if is_ambiguous and self._files.written_bytes(names[0]):  # a warned node may have time for only this one
            return names
        while len(names) > 1 and time.monotonic() < ends_at:
            time.sleep(POLL_S)
            names = copying.to_write(own, agreed_step, self._files.promised())
        return names

    def _write(self, slot: Slot, shard: Label) -> None:
        """Many nodes may have replicas of a shard, and leave together. One writes, and the others stand by."""
        written, ends_at = -1, 0.0
        while len(shard.ranks) > 1 and not self._files.has(shard) and not self._files.claim(shard):
            if (now := self._files.written_bytes(shard.name)) != written:
                written, ends_at = now, time.monotonic() + REPLICA_S
                self._on_progress()
            elif time.monotonic() > ends_at:
                break
            time.sleep(POLL_S)
        filing.write(self._door, self._files, slot, shard, self._on_progress)
