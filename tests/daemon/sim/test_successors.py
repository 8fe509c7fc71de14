"""A thousand nodes lose their daemon. Their watches and their rule to start a daemon are real, and so is the baton."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace

import pytest

from rdzv.net.arbiters import Folder
from rdzv.net.resolver import Resolver
from rdzv.node.connection import leader_watch
from rdzv.node.connection.candidacy import Candidate, Role, role
from rendezvousd.common.hints import HINTS_PER_S, Hint
from rendezvousd.common.model import JobWatermark
from rendezvousd.leader.folder_arbiter import FolderArbiter
from tests.daemon.sim.baton.files import FileServer, SimFiles
from tests.support.simloop import simulate
from tests.support.slow import slow

IMPORT_S = 1.0


class Crowd:
    """Nodes whose session connects to the address that their watch gives them."""

    def __init__(self, size, seed, ttl_s, *, has_leases):
        """`has_leases`: the hint disappears with its leader, as in etcd."""
        self.chance, self.size, self.ttl_s, self.has_leases = random.Random(seed), size, ttl_s, has_leases
        self.server = FileServer(self.chance)
        self.time = asyncio.get_running_loop().time
        self.nodes, self.daemons, self.served = {}, {}, {}
        self.leader, self.ended = "", asyncio.Event()
        self.started = self.looks = 0
        for number in range(size):
            self.nodes[f"n{number}"] = asyncio.ensure_future(self._node(f"n{number}"))

    async def _look(self):
        self.looks += 1
        await asyncio.sleep(0.002)
        if self.has_leases:
            return Hint(self.server.hint.address) if self.time() < self.server.moved_at + self.ttl_s else Hint()
        return self.server.hint

    async def _node(self, name):
        watch = leader_watch.LeaderWatch(Resolver(Folder("/"), "job"), name, self.size, print, self._look)
        candidate = Candidate(name=name, max_nodes=self.size, ttl_s=self.ttl_s, draw=self.chance.random())
        watch.on_sight = lambda: self._host(candidate, watch)
        async with watch.running():
            while True:
                try:
                    await watch.until_moved(self._session(name, watch, (await watch.endpoint()).host))
                except OSError:
                    continue

    async def _session(self, name, watch, host):
        if host == self.leader:
            self.served[name] = None
            successors = tuple(it for it in list(self.served)[:4] if it != host)[:3]
            while len(successors) < 3:  # heartbeats bring the complete list
                await asyncio.sleep(1)
                successors = tuple(it for it in list(self.served)[:4] if it != host)[:3]
            watermark = JobWatermark(group_size=len(self.nodes))
            watch.served(SimpleNamespace(hosted_by=host, successors=successors, watermark=watermark, job_uid="job"))
            await self.ended.wait()
        watch.lost()
        await asyncio.Event().wait()

    def _host(self, candidate, watch):
        name = candidate.name
        runs = role(candidate, watch.sight, Role.RUNNING if name in self.daemons else Role.NONE) is Role.RUNNING
        if runs and name not in self.daemons:
            self.started += 1
            self.daemons[name] = asyncio.ensure_future(self._daemon(name))
        elif not runs and name in self.daemons:
            self.daemons.pop(name).cancel()
        watch.is_candidate = runs

    async def _daemon(self, name):
        await asyncio.sleep(IMPORT_S)
        files = SimFiles(self.server)
        async with FolderArbiter(files, "id", self.ttl_s, self.time).term() as storage:
            self.leader, self._files = name, files
            await storage.publish(Hint(f"{name}:1"))
            await asyncio.Event().wait()

    def kill(self, successors):
        """Kill the hosting node, and this many of its successors."""
        self._files.is_dead = True
        for name in [self.leader, *[it for it in self.served if it != self.leader][:successors]]:
            self.nodes.pop(name).cancel()
            if name in self.daemons:
                self.daemons.pop(name).cancel()
        ended, self.ended, self.leader, self.served = self.ended, asyncio.Event(), "", {}
        ended.set()

    async def cost(self, wait):
        """Return the seconds, the daemons started, the looks and the calls of daemons during a wait."""
        before = (self.time(), self.started, self.looks, self.server.calls)
        await wait
        return [
            now - then
            for now, then in zip((self.time(), self.started, self.looks, self.server.calls), before, strict=True)
        ]

    async def all_served(self):
        while len(self.served) < len(self.nodes):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


@pytest.mark.parametrize("seed", [*map(slow, range(5))])
@pytest.mark.parametrize(("ttl_s", "has_leases"), [(5.0, False), (2.0, True)], ids=["folder", "etcd"])
def test_few_of_a_thousand_nodes_start_a_daemon_and_none_looks_while_all_is_well(seed, ttl_s, has_leases, monkeypatch):
    monkeypatch.setattr(leader_watch, "random", random.Random(seed))

    async def story(size):
        crowd = Crowd(size, seed, ttl_s, has_leases=has_leases)
        await crowd.all_served()
        assert crowd.started <= 15
        await asyncio.sleep(10)
        _, started, looks, calls = await crowd.cost(asyncio.sleep(60))
        assert (started, looks, len(crowd.daemons)) == (0, 0, 1)
        crowd.kill(successors=0)
        took_s, started, looks, _ = await crowd.cost(crowd.all_served())
        assert started <= 5
        assert took_s < ttl_s + IMPORT_S + size / HINTS_PER_S + 1.5
        assert looks / took_s < 1.25 * HINTS_PER_S
        await asyncio.sleep(10)
        crowd.kill(successors=3)
        took_s, started, _, _ = await crowd.cost(crowd.all_served())
        assert started <= 15
        assert took_s < 50
        return calls

    assert simulate(story(1000)) == pytest.approx(simulate(story(10)), abs=3)


def test_a_damaged_address_is_reported_after_a_wait():
    async def story():
        async def look():
            return Hint("no address!")

        watch = leader_watch.LeaderWatch(Resolver(Folder("/"), "job"), "a", 2, print, look)
        async with watch.running():
            for _ in range(3):
                with pytest.raises(OSError, match="no daemon leads job 'job'"):
                    await watch.endpoint()
        return asyncio.get_running_loop().time()

    assert simulate(story()) >= 2 * leader_watch.WAIT_S
