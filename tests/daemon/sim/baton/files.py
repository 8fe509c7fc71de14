"""A file server as its clients see it. It keeps only one promise: a rename is atomic, and fails if its source is gone.

Calls are delayed before and after their effect, which also stands for pauses of the client. Replies get lost, listings
are stale, and the disk fills up.
"""

from __future__ import annotations

import asyncio
import errno
from collections import defaultdict

from rendezvousd.common.folder_tree import FIRST_BATON
from rendezvousd.common.hints import Hint


class FileServer:
    """One tree. `trouble` is the probability of each kind of fault in a call."""

    def __init__(self, chance, trouble=0.0, pause_s=8.0):
        self.chance, self.trouble, self.pause_s = chance, trouble, pause_s
        self.batons = [FIRST_BATON]  # all names so far
        self.moved_at = 0.0
        self.data = {}
        self.hint = Hint()
        self.calls = 0
        self.calls_of_nodes = []
        self.sync_s = 0.0  # of each fsync
        self.on_move = lambda: None

    def now(self):
        return asyncio.get_running_loop().time()

    def happens(self):
        return self.chance.random() < self.trouble

    def delay_s(self):
        return self.chance.uniform(0, self.pause_s) if self.happens() else self.chance.uniform(0.001, 0.01)


class SimFiles:
    """See Files. A call that has begun takes effect even if its caller is cancelled."""

    tree = "/simulated/job"

    def __init__(self, server):
        self._server = server
        self._lanes = defaultdict(asyncio.Lock)
        self._running = set()
        self._listed = 0  # the newest baton that a listing has shown
        self.is_dead = False

    async def _call(self, lane, effect):
        async def run():
            try:
                await asyncio.sleep(self._server.delay_s())
                if self.is_dead:
                    return None, OSError(errno.EIO, "the host is dead")
                self._server.calls += 1
                try:
                    return effect(), None
                except OSError as error:
                    return None, error
                finally:
                    await asyncio.sleep(self._server.delay_s())
            finally:
                self._lanes[lane].release()

        await self._lanes[lane].acquire()
        running = asyncio.ensure_future(run())
        self._running.add(running)
        running.add_done_callback(self._running.discard)
        result, error = await asyncio.shield(running)
        if error is not None:
            raise error
        return result

    def close(self):
        pass

    async def batons(self):
        def listing():
            server = self._server
            if server.happens() and server.happens():
                return []
            if not (server.trouble and server.chance.random() < 0.2):
                self._listed = len(server.batons) - 1
            return [server.batons[self._listed]]

        return await self._call("moves", listing)

    async def move(self, old, new):
        def move():
            server = self._server
            if server.happens():
                raise OSError(errno.EIO, "the request was lost")
            if server.batons[-1] == old:
                server.batons.append(new)
                server.moved_at = server.now()
                server.on_move()
                if not server.happens():  # otherwise the reply is lost, and the request is sent again
                    return
            raise FileNotFoundError(errno.ENOENT, "No such file or directory")

        await self._call("moves", move)

    async def sync_moves(self):
        await self._call("states", lambda: None)
        await asyncio.sleep(self._server.sync_s)

    async def refresh(self):
        """Do nothing, because simulated files have no times."""

    async def states(self):
        return await self._call("removals", lambda: list(self._server.data))

    async def take_calls(self):
        def take():
            found, self._server.calls_of_nodes = self._server.calls_of_nodes, []
            return found

        return await self._call("hints", take)

    async def moved_at(self):
        return await self._call("moves", lambda: self._server.moved_at)

    async def write(self, name, data):
        def write():
            if self._server.happens():
                raise OSError(errno.ENOSPC, "No space left on device")
            assert name not in self._server.data
            self._server.data[name] = data

        await self._call("states", write)
        await asyncio.sleep(2 * self._server.sync_s)  # the file, and its directory

    async def read(self, name):
        def read():
            if name not in self._server.data or self._server.happens():  # a stale cache may hide it
                raise FileNotFoundError(errno.ENOENT, "No such file or directory")
            return self._server.data[name]

        return await self._call("states", read)

    async def remove(self, is_unused):
        def remove():
            for name in list(filter(is_unused, self._server.data)):
                del self._server.data[name]

        await self._call("removals", remove)

    async def beside(self, call):
        pass

    async def hint(self):
        return await self._call("hints", lambda: self._server.hint)

    async def publish(self, hint):
        def publish():
            if hint.beat >= self._server.hint.beat:
                self._server.hint = hint

        await self._call("hints", publish)
