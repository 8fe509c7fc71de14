"""Leadership in a folder: one empty file, which its holder renames (Baton).

A rename fails if its source is gone, and the file server decides this. No name is used twice. So a rename is a
compare-and-set, and a stale cache can only make it fail. The name points to the current state file, so writes are
fenced without a clock. Answers without a write need clocks of equal rate.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
from collections.abc import Callable
from dataclasses import dataclass

from rendezvousd.backends.folder_files import Files
from rendezvousd.common import aio
from rendezvousd.common.folder_tree import NO_STATE, FolderError, hangs
from rendezvousd.core.errors import NotLeader
from rendezvousd.core.membership.lease_math import CLOCK_RATE

# Marks of a baton that no daemon holds. After ENDED, the tree may be removed. REMOVED: it is being removed.
FREE, ENDED, REMOVED = "free", "ended", "removed"
SLOW = "; if it is always this slow, raise leader_ttl in --rdzv-conf, or the daemon's --folder-ttl"
SYNC_TTLS = 4  # a holder whose sync takes longer gives way, because another host may be better off
MARGIN = 1 + 3 * CLOCK_RATE  # the holder's clock may be slow, and the successor's fast


@dataclass(frozen=True, slots=True)
class Name:
    """The name of the baton."""

    count: int
    random: str
    state: str  # name of a state file
    mark: str  # `held` and the holder's time to live in milliseconds, or a mark from above

    def __str__(self) -> str:
        return f"{self.count}.{self.random}.{self.state}.{self.mark}"

    def next(self, state: str, mark: str) -> Name:
        return Name(self.count + 1, secrets.token_hex(8), state, mark)

    @property
    def ttl_s(self) -> float:
        """How long its holder may answer nodes. It is in the name, because daemons may have different options."""
        return int(self.mark[4:]) / 1000 if self.mark.startswith("held") else 0.0


def newest(names: list[str]) -> Name | None:
    """Return the baton in a listing. During a rename, a listing may have both names or none."""
    found = (re.fullmatch(r"([0-9]+)\.(\w+)\.([\w-]+)\.(held[0-9]+|[a-z]+)", name) for name in names)
    return max((Name(int(it[1]), it[2], it[3], it[4]) for it in found if it), key=lambda it: it.count, default=None)


class Baton:
    """One candidate for the baton of a tree."""

    def __init__(self, files: Files, ttl_s: float, clock: Callable[[], float]) -> None:
        """`clock` must count the time in which the machine is suspended."""
        self._files, self._clock = files, clock
        self._ttl_s = ttl_s
        self._held = f"held{int(ttl_s * 1000) + 1}"
        self._moving = asyncio.Lock()
        self._seen: tuple[Name, float] | None = None  # and when the first listing with it returned
        self._own: list[Name] = []  # the names that this candidate may have given it last
        self.name = Name(0, "", NO_STATE, FREE)  # after the last successful move
        self.valid_until = 0.0
        self.vacant_s = 0.0  # how long an ended tree was not used before this term, by the file server's clock

    async def take(self) -> bool:
        """Look at the baton, and take it if its holder can no longer answer. Raises OSError.

        Rule "Baton": In a folder, the daemon leads that last renamed one file. The name points to the current state.
        Another daemon renames it only after it has stayed the same for the leader's time to live.
        Why: A rename fails if its source is gone, so a former leader cannot write, whatever its cache shows.
        Checked in tests/daemon/sim/test_baton.py.

        Numbered files would not do: a paused leader can create a removed number again, and NFS caches "no such file"
        for half a minute.

        The leader renames the file each second, and its address every five seconds. Each change of the job takes three
        fsync calls, and the term does not depend on their speed.

        BeeGFS renames a file under a lock on the metadata server of its directory. WEKA documents the semantics of a
        local POSIX file system. Its clients may cache names, which can delay a takeover, but a stale name only makes a
        rename fail. For PanFS no such statement was found.
        """
        name = newest(await self._files.batons())
        if name is None:
            raise FolderError(f"{self._files.tree} has no baton; the next launcher or daemon that starts adds one")
        if name.mark == REMOVED:
            raise FolderError(f"{self._files.tree} has no baton; if no job uses it, remove it and start again")
        if self._seen is None or self._seen[0] != name:
            self._seen = name, self._clock()
        if name not in self._own and self._clock() < self._seen[1] + MARGIN * name.ttl_s:
            return False
        ended_at = await self._files.moved_at() if name.mark == ENDED else None
        try:
            await self._move(name, name.state, self._held)
        except FileNotFoundError:
            return False
        self.vacant_s = 0.0 if ended_at is None else await self._files.moved_at() - ended_at
        return True

    def check(self) -> None:
        """Return if no other daemon can have taken the baton. Raises NotLeader."""
        if self._clock() >= self.valid_until:
            raise NotLeader(f"the folder {self._files.tree} has not confirmed this daemon's leadership in time" + SLOW)

    async def renew(self, state: str = "") -> None:
        """Extend the term, and make a state file the current one if one is given. Raises OSError: the term is over."""
        async with self._moving:
            await self._move(self.name, state or self.name.state, self._held)

    async def sync(self) -> None:
        """Return when the state that the baton points to stays so after a crash. Raises OSError: the term is over."""
        try:
            await aio.wait_for(self._files.sync_moves(), SYNC_TTLS * self._ttl_s)
        except TimeoutError:
            raise FolderError(hangs(self._files.tree)) from None

    async def resign(self, mark: str) -> None:
        """Let another daemon take the baton without a wait. Raises OSError."""
        self.valid_until = 0.0
        async with self._moving:
            for name in reversed(self._own):  # a move may have been cancelled after it began
                with contextlib.suppress(FileNotFoundError):
                    return await self._move(name, name.state, mark)

    async def _move(self, old: Name, state: str, mark: str) -> None:
        new, began_at = old.next(state, mark), self._clock()
        self._own = [*self._own[-2:], new]
        try:
            await self._files.move(str(old), str(new))
        except OSError as error:
            # The rename has happened if only its reply was lost. The listing refreshes the cache, and a move from the
            # new name shows the truth.
            await self._files.batons()
            old, new = new, new.next(state, mark)
            self._own.append(new)
            try:
                await self._files.move(str(old), str(new))
            except FileNotFoundError:
                raise error from None
        self.name, self._own = new, [new]
        self.valid_until = began_at + self._ttl_s if mark == self._held else 0.0
