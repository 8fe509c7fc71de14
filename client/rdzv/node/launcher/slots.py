"""The slots of this node's workers under `--rescue`. They stay empty unless a model is sharded.

After each round the launcher promises its shards in the shared folder. If its workers are in the next round, they
bring the shards along. Otherwise the launcher writes them, and the next round waits for that. See rdzv.rescue.shards.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from rdzv.bare.wire import RESCUE_SLOTS
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import messages
from rdzv.node.launcher.worker_links import PLACE
from rdzv.rescue.folder import Folder
from rdzv.rescue.shards import choice, generations, pace
from rdzv.rescue.shards.files import Files
from rdzv.rescue.shards.label import Label
from rdzv.rescue.shards.slots import Slot
from rdzv.state.errors import Refused, reason

FILES_S = 5.0  # the file system may hang
STALL_S = 60.0  # without progress of a write
POLL_S = 0.05


class Slots:
    """All calls belong to the event loop of the launcher."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn, self._name = warn, secrets.token_hex(8)
        self._slots: dict[int, list[Slot]] = {}  # by local rank
        self._is_promised = self._is_hurried = False
        self._writing: asyncio.Future[None] | None = None
        self._progressed_at = 0.0

    def connect(self, local_rank: int, env: dict[str, str], *, after: int) -> tuple[int, ...]:
        """Add the variable to a new worker's `env`, and return the descriptors to pass. `after`: how many come first.
        Without slots, the worker names that as its obstacle."""
        self._is_promised = False
        with suppress(OSError, AttributeError):  # a Python that was built for an old C library has no memfd_create
            if local_rank not in self._slots:
                self._slots[local_rank] = [Slot(os.memfd_create("rdzv-slot")) for _ in range(pace.SLOTS)]
        fds = tuple(it.fd for it in self._slots.get(local_rank, ()))
        env[RESCUE_SLOTS] = ",".join(f"{at}:{os.fstat(fd).st_ino}" for at, fd in enumerate(fds, PLACE + after))
        return fds

    async def promise(self) -> None:
        """Call this when the workers have ended, and before the daemon learns of that."""
        for training, held in self._held().items():
            self._is_promised = True
            with suppress(OSError, TimeoutError):  # the next round then does not wait for this node
                shards = [it for _, it in held]
                await run_blocking(lambda: Files(training).promise(self._name, shards), within_s=FILES_S)  # noqa: B023

    def deliver(self) -> None:
        """Begin to write the promised shards, because the job goes on without this node."""
        if self._is_promised and (self._writing is None or self._writing.done()):
            self._is_promised, self._progressed_at = False, time.monotonic()
            self._writing = asyncio.ensure_future(self._write_all(self._held()))

    async def leave(self) -> None:
        """Write the promised shards before the launcher exits."""
        await self._wait()
        self.deliver()
        await self._wait()

    def hurry(self) -> None:
        self._is_hurried = True

    async def drop(self, training: str) -> bool:
        """Remove the snapshots of a training. Return whether this node had one."""
        every = (slot for slots in self._slots.values() for slot in slots)
        held = {slot: it for slot in every if (it := slot.label()) is not None and it.training == training}
        for slot in held:
            slot.erase()
        try:
            await run_blocking(lambda: Files(training).drop(choice.last_generation(held.values())), within_s=FILES_S)
        except (OSError, TimeoutError) as error:
            if held:
                self._warn(messages.drop_not_recorded(messages.problem(error) or "the file system does not respond"))
        return bool(held)

    def close(self) -> None:
        if self._writing is not None and not self._writing.done():
            self._writing.cancel()  # its thread still reads the descriptors
            return
        for slots in self._slots.values():
            for it in slots:
                os.close(it.fd)
        self._slots.clear()

    def _held(self) -> dict[str, list[tuple[Slot, Label]]]:
        """Return the shards by training, the older ones first. Of a rank's two newest, one is complete on all ranks."""
        found = defaultdict(list)
        for slots in self._slots.values():
            held = [(slot, it) for slot in slots if (it := slot.label()) is not None]
            for slot, it in sorted(held, key=lambda pair: pair[1].name)[-2:]:
                found[it.training].append((slot, it))
        return {training: sorted(held, key=lambda pair: pair[1].name) for training, held in found.items()}

    async def _wait(self) -> None:
        while self._writing is not None and not self._writing.done() and not self._is_hurried:
            if time.monotonic() > self._progressed_at + STALL_S:
                self._warn(messages.shards_not_written(messages.STALLED))
                self.hurry()
            await asyncio.wait([self._writing], timeout=POLL_S)

    async def _write_all(self, held: dict[str, list[tuple[Slot, Label]]]) -> None:
        for training, shards in held.items():
            try:
                await run_blocking(lambda: self._write(Files(training), shards), within_s=None)  # noqa: B023
            except (OSError, Refused) as error:
                self._warn(messages.shards_not_written(reason(error)))

    def _write(self, files: Files, shards: list[tuple[Slot, Label]]) -> None:
        def note_progress() -> None:
            self._progressed_at = time.monotonic()

        try:
            for slot, it in shards if Folder(Path(files.training)).read() else ():  # otherwise the job has succeeded
                if generations.read(files.training).kept([it]):
                    files.write(slot, it, note_progress)
        finally:
            files.withdraw(self._name)
