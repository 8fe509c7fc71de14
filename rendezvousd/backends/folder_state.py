"""Tables of records in a folder, written by the holder of the baton.

A state file is written once, and becomes the current one when the baton points to it. It has a line of JSON with its
version, its checksum and the files that it builds on, and then its changes in MessagePack. The first file of such a
chain has all records. Changes that arrive during a write go into the next file.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import zlib
from collections.abc import Mapping

import msgspec

from rendezvousd.backends.baton import Baton
from rendezvousd.backends.folder_files import Files
from rendezvousd.backends.tables import Changes, TableSet, merge
from rendezvousd.common.folder_tree import MAJOR, MINOR, NO_STATE, FolderError, describe

log = logging.getLogger(__name__)

CHAIN_MAX = 16  # files that a new leader reads
SMALL_BYTES = 64 << 10  # a state of this size is written whole, because the time goes into the syncs
RETRY_S = 0.5


class _Line(msgspec.Struct):
    version: tuple[int, int]
    crc: int = 0
    chain: list[str] = []


class Tables(TableSet):
    """The state of one term. Call `load` first. Changes become durable while `write_for_ever` runs."""

    def __init__(self, files: Files, baton: Baton) -> None:
        super().__init__()
        self._files, self._baton = files, baton
        self._chain: list[str] = []
        self._first_bytes = self._later_bytes = 0  # of the first file of the chain, and of the others
        self._since_first: Changes = {}
        self._wants_whole = False
        self._pending: Changes = {}
        self._made = self._written = 0  # numbers of changes
        self._changed, self._moved = asyncio.Event(), asyncio.Event()
        self._durable = asyncio.Condition()

    async def load(self) -> None:
        """Read the state that the baton points to. Raises OSError, also if a file is missing or damaged."""
        if (state := self._baton.name.state) == NO_STATE:
            return
        await self._baton.sync()  # the last leader may have died before it did
        chain, last = await self._read(state)
        for name in chain:
            self._apply((await self._read(name))[1])
        self._apply(last)

    async def _read(self, name: str) -> tuple[list[str], Changes]:
        path = f"{self._files.tree}/data/{name}"
        try:
            text, _, body = (await self._files.read(name)).partition(b"\n")
            line = msgspec.json.decode(text, type=_Line)
            if line.version[0] != MAJOR:
                major, minor = line.version
                raise FolderError(f"{path} has format {major}.{minor}, and this version reads {MAJOR}.x: upgrade it")
            if zlib.crc32(body) == line.crc:
                return line.chain, msgspec.msgpack.decode(body, type=Changes)
            problem = "damaged: its checksum is wrong"
        except FileNotFoundError:
            problem = "missing"
        except ValueError as error:
            problem = f"damaged: {error}"
        raise FolderError(f"{path} is {problem}; restore it, or remove {self._files.tree} to start again")

    async def read(self, table: str) -> dict[str, bytes]:
        """Return the records of a table, once they are durable."""
        found = dict(self._tables.get(table, {}))
        await self._settled()
        return found

    async def write(self, changes: Mapping[str, Mapping[str, bytes | None]]) -> None:
        """Make all changes at once, and return when they are durable. A full folder delays this."""
        if changes:
            self._apply(changes)
            merge(self._pending, changes)
            self._made += 1
            self._changed.set()
        await self._settled()

    async def replace_all(self, changes: Changes) -> None:
        """Keep only these records, and let the next file build on no other."""
        everything = self.removal(*self._tables)
        merge(everything, changes)
        self._wants_whole = True
        await self.write(everything)

    async def _settled(self) -> None:
        wanted = self._made
        async with self._durable:
            await self._durable.wait_for(lambda: self._written >= wanted)

    async def write_for_ever(self) -> None:
        """Write changes until cancelled. Raises OSError if the baton cannot be moved."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            made, changes, self._pending = self._made, self._pending, {}
            merge(self._since_first, changes)
            chain, body = self._next_file(changes)
            name = f"{self._baton.name.count + 1}-{secrets.token_hex(8)}"
            line = msgspec.json.encode(_Line((MAJOR, MINOR), zlib.crc32(body), chain))
            try:
                await self._files.write(name, b"\n".join((line, body)))
            except OSError as error:
                self._failed(error, changes)
                await asyncio.sleep(RETRY_S)
                continue
            await self._baton.renew(name)
            await self._baton.sync()
            if chain:
                self._later_bytes = len(body) + self._later_bytes * (len(chain) > 1)
            else:
                self._first_bytes, self._later_bytes, self._since_first = len(body), 0, {}
            if self.trouble:
                log.warning("the folder %s can be written again", self._files.tree)
            self._chain, self._written, self.trouble = [*chain, name], made, ""
            self._moved.set()
            async with self._durable:
                self._durable.notify_all()

    def _next_file(self, changes: Changes) -> tuple[list[str], bytes]:
        """Return the files that the next one builds on, and its body."""
        if self._wants_whole or self._later_bytes >= self._first_bytes or self._first_bytes <= SMALL_BYTES:
            return [], msgspec.msgpack.encode(self._tables)
        if len(self._chain) >= CHAIN_MAX:
            return self._chain[:1], msgspec.msgpack.encode(self._since_first)
        return self._chain, msgspec.msgpack.encode(changes)

    def _failed(self, error: OSError, changes: Changes) -> None:
        merge(changes, self._pending)
        self._pending = changes
        self._changed.set()
        before, self.trouble = self.trouble, describe(self._files.tree, error)
        if self.trouble != before:
            log.warning("%s. Workers train on, and changes of the job wait", self.trouble)

    async def repair_for_ever(self, interval_s: float) -> None:
        """Write the whole state again if one of its files was removed, as by a purge of old files. Without it no other
        daemon could take over."""
        while True:
            await asyncio.sleep(interval_s)
            chain = self._chain
            with contextlib.suppress(OSError):  # the next write reports it
                missing = set(chain).difference(await self._files.states())
                if missing and chain is self._chain and not self.trouble:
                    log.warning("%s/data/%s is missing, so the state is written again", self._files.tree, min(missing))
                    self._first_bytes = 0  # the next file builds on no other
                    self._changed.set()

    async def clean_for_ever(self) -> None:
        """Remove unused files after each write, until cancelled."""
        while True:
            await self._moved.wait()
            self._moved.clear()
            await self.clean()

    async def clean(self) -> None:
        """Remove the files that are older than the last written one, unless it builds on them. They can never become
        current, so this is safe even after the end of the term."""
        if chain := self._chain:
            last = _count(chain[-1])
            with contextlib.suppress(OSError):  # the next write reports it
                await self._files.remove(lambda name: 0 < _count(name) <= last and name not in chain)


def _count(name: str) -> int:
    count = name.partition("-")[0]
    return int(count) if count.isascii() and count.isdigit() else 0
