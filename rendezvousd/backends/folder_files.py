"""The system calls in a tree (folder_tree.py), without blocking the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import os
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any, TypeVar

from rendezvousd.common import folder_repair, folder_tree
from rendezvousd.common.hints import Hint
from rendezvousd.common.threads import settle

T = TypeVar("T")


class Lane:
    """Runs calls one after the other in one thread, which does not keep the process alive. A file system that hangs
    blocks this thread, and no other one is started. A call that is cancelled before its start does not run."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = queue.SimpleQueue()
        threading.Thread(target=self._work, name="folder", daemon=True).start()

    async def run(self, call: Callable[[], T]) -> T:
        """Return the result of `call`, or raise its exception."""
        result: Future[T] = Future()
        self._calls.put((call, result))
        return await asyncio.wrap_future(result)

    def close(self) -> None:
        self._calls.put(None)

    def _work(self) -> None:
        for call, result in iter(self._calls.get, None):
            if result.set_running_or_notify_cancel():
                settle(result, call)


class Files:
    """One tree. All calls raise OSError.

    Each kind of call has its own lane. A large write must not delay a renewal. Nor must a removal or a touch: on
    NFS 4, they wait for over a minute if a dead host has read the file.
    """

    def __init__(self, tree: str) -> None:
        self.tree = tree
        self._head, self._data = Path(tree, "head"), Path(tree, "data")
        self._lanes = [Lane() for _ in range(5)]
        self._moves, self._states, self._hints, self._removals, self._touches = self._lanes

    def close(self) -> None:
        for lane in self._lanes:
            lane.close()

    async def batons(self) -> list[str]:
        """Return the names in `head`. They may be stale."""
        return await self._moves.run(lambda: os.listdir(self._head))

    async def move(self, old: str, new: str) -> None:
        """Rename the baton. It may have happened even if this fails."""
        await self._moves.run(lambda: os.rename(self._head / old, self._head / new))

    async def sync_moves(self) -> None:
        """Return when all moves are durable. Renewals do not wait for this, so a slow disk does not end the term."""
        await self._states.run(lambda: folder_tree.sync_directory(str(self._head)))

    async def moved_at(self) -> float:
        """Return the time of the last move, by the file server's clock."""
        return await self._moves.run(lambda: self._head.stat().st_mtime)

    async def write(self, name: str, data: bytes) -> None:
        """Write a state file, and return when it is durable."""

        def write() -> None:
            try:
                folder_tree.write_file(str(self._data / name), data)
                folder_tree.sync_directory(str(self._data))
            except OSError:
                with contextlib.suppress(OSError):
                    os.unlink(self._data / name)  # it would take the space that the next attempt needs
                raise

        await self._states.run(write)

    async def read(self, name: str) -> bytes:
        """Return the content of a state file."""
        return await self._states.run((self._data / name).read_bytes)

    async def states(self) -> list[str]:
        """Return the names of the state files. They may be stale."""
        return await self._removals.run(lambda: os.listdir(self._data))

    async def remove(self, is_unused: Callable[[str], bool]) -> None:
        """Remove the state files with such a name."""

        def remove() -> None:
            for name in filter(is_unused, os.listdir(self._data)):
                (self._data / name).unlink(missing_ok=True)

        await self._removals.run(remove)

    async def refresh(self) -> None:
        """Give the tree's files the present time."""
        await self._touches.run(lambda: folder_repair.refresh(self.tree))

    async def beside(self, call: Callable[[str], None]) -> None:
        """Call a function that removes other trees, with the path of the folder."""
        await self._removals.run(lambda: call(os.path.dirname(self.tree)))

    async def hint(self) -> Hint:
        """Return the newest hint."""
        return await self._hints.run(lambda: folder_tree.read_hint(self.tree))

    async def take_calls(self) -> list[str]:
        """Remove the calls of nodes, and return them."""
        return await self._hints.run(lambda: folder_tree.take_calls(self.tree))

    async def publish(self, hint: Hint) -> None:
        """Replace the hint."""
        await self._hints.run(lambda: folder_tree.write_hint(self.tree, hint))
