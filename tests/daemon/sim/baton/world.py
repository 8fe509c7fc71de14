"""Candidates with the real arbiter count upwards in one simulated folder, while they pause, resign and die."""

from __future__ import annotations

import asyncio
import contextlib
import random
from types import SimpleNamespace
from unittest import mock

import msgspec

from rendezvousd.backends import baton, folder_state
from rendezvousd.core.errors import NotLeader
from rendezvousd.core.membership.lease_math import CLOCK_RATE
from rendezvousd.leader.folder_arbiter import FolderArbiter
from tests.daemon.sim.baton.files import FileServer, SimFiles
from tests.support.simloop import simulate

CANDIDATES = 4
FAULTS_S, CALM_S = 90.0, 45.0
KEYS = 12


class Counting:
    """One history. `complaints` has the rules that it has broken."""

    def __init__(self, seed):
        self.chance = random.Random(seed)
        self.server = FileServer(self.chance, trouble=self.chance.choice((0.01, 0.03, 0.08)))
        self.server.on_move = self._check_state
        self.complaints = []
        self.terms = []  # the storage of each term
        self.acknowledged = 0

    def complain(self, text):
        self.complaints.append(f"{asyncio.get_running_loop().time():.3f}: {text}")

    async def run(self):
        tasks = [asyncio.ensure_future(self._host()) for _ in range(CANDIDATES)]
        await asyncio.sleep(FAULTS_S)
        self.server.trouble, before = 0.0, self.acknowledged
        await asyncio.sleep(CALM_S)
        if self.acknowledged == before:
            self.complain("Liveness: no write after the faults have ended")
        if len(self.server.data) > 2 * folder_state.CHAIN_MAX:
            self.complain(f"Clean up: {len(self.server.data)} files are left")
        self._check_state()
        for task in tasks:
            if task.done():
                task.result()
            task.cancel()
        await asyncio.wait(tasks)

    async def _host(self):
        """Run one daemon after the other. Each has its own clock and options."""
        loop = asyncio.get_running_loop()
        while True:
            files = SimFiles(self.server)
            rate, offset = 1 + self.chance.choice((-CLOCK_RATE, CLOCK_RATE)), self.chance.uniform(1, 1e6)
            clock = lambda rate=rate, offset=offset: offset + rate * loop.time()  # noqa: E731
            daemon = asyncio.ensure_future(self._daemon(FolderArbiter(files, "id", self.chance.choice((2, 5)), clock)))
            try:
                await asyncio.wait([daemon], timeout=self.chance.uniform(5, 60))
                files.is_dead = self.chance.random() < 0.5
            finally:
                daemon.cancel()
                await asyncio.wait([daemon])
            if not daemon.cancelled():
                daemon.result()

    async def _daemon(self, arbiter):
        while True:
            term = asyncio.ensure_future(self._lead(arbiter))
            try:
                with contextlib.suppress(NotLeader):
                    await asyncio.shield(term)
            finally:
                term.cancel()
                await asyncio.gather(term, return_exceptions=True)
            await asyncio.sleep(self.chance.uniform(0, 1))

    async def _lead(self, arbiter):
        async with arbiter.term() as storage:
            self.terms.append(storage)
            stores = storage.stores("stores")
            records = await stores.load("job")
            count = int(records.get("count", b"0"))
            if any(records.get(f"key {n % KEYS}") != _value(n) for n in range(max(1, count - KEYS + 1), count + 1)):
                self.complain(f"Write: the state of count {count} is torn")
            for _ in range(self.chance.randrange(1, 60)):
                storage.check()
                if count < self.acknowledged:
                    self.complain(f"Take over: a leader answers with {count}, after {self.acknowledged}")
                count += 1
                await stores.write("job", {"count": b"%d" % count, f"key {count % KEYS}": _value(count)})
                if count <= self.acknowledged:
                    self.complain(f"Write: {count} was acknowledged twice")
                self.acknowledged = max(self.acknowledged, count)
                await asyncio.sleep(self.chance.choice((0, 0, 0.1, 1.5)))

    def _check_state(self):
        """After each move: only the last term may answer, and only if it holds the baton. The state is whole."""
        name = baton.newest(self.server.batons[-1:])
        for storage in self.terms[-CANDIDATES:]:
            with contextlib.suppress(NotLeader):
                storage.check()
                if name not in storage._baton._own or not name.ttl_s:
                    self.complain(f"One leader: a daemon answers although the baton is {name}")
        if name.state != baton.NO_STATE:
            data = self.server.data
            if name.state not in data or not set(
                msgspec.json.decode(data[name.state].partition(b"\n")[0])["chain"]
            ) <= set(data):
                self.complain(f"Clean up: a file of state {name.state} is missing")


def _value(count):
    return b"%d" % count * 200


def play(seed):
    """Return the history of this seed."""
    counting = Counting(seed)
    tokens = SimpleNamespace(token_hex=lambda size: f"{counting.chance.getrandbits(8 * size):0{2 * size}x}")
    with (
        mock.patch.object(baton, "secrets", tokens),
        mock.patch.multiple(folder_state, secrets=tokens, SMALL_BYTES=100, CHAIN_MAX=4),
    ):
        simulate(counting.run())
    return counting
