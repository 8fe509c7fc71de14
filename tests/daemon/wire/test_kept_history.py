"""The history of a job in a real etcd survives the daemon."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from rendezvousd.backends.etcd_client import EtcdClient
from rendezvousd.backends.etcd_store import EtcdStores
from rendezvousd.core.job import Job
from rendezvousd.core.status.history import JobEvent, JobEventKind
from rendezvousd.engine.history import History
from rendezvousd.leader import kept_history
from rendezvousd.leader.kept_history import KeptHistories
from tests.support.etcd import connected, etcd
from tests.support.wire.etcd_records import gone, job, keys, lead

PREFIX = b"/rendezvousd/history/"


class Clocks:
    """The clocks of a host."""

    def __init__(self, uptime_s: float) -> None:
        self.uptime_s, self.unix_s = uptime_s, 1e9

    def sleep(self, seconds: float) -> None:
        self.uptime_s += seconds
        self.unix_s += seconds

    def history(self) -> History:
        return History(now=lambda: self.uptime_s, unix=lambda: self.unix_s)


async def next_leader(client: EtcdClient, clocks: Clocks, *jobs: Job) -> tuple[History, KeptHistories]:
    history = clocks.history()
    key = await lead(client)
    kept = KeptHistories(history, EtcdStores(client, key, name="history"), EtcdStores(client, key, name="timelines"))
    await kept.load(jobs)
    return history, kept


async def uids(client: EtcdClient) -> set[str]:
    """Return the jobs whose histories are in etcd."""
    return {key.removeprefix(PREFIX).partition(b"/")[0].decode() for key in await keys(client, PREFIX)}


def test_the_next_leader_continues_the_history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kept_history, "INTERVAL_S", 0.01)

    async def story() -> None:
        with etcd(tmp_path) as cluster:
            async with connected(cluster.access()) as client:
                one, other = job("one", nodes=3), job("other")
                clocks = Clocks(uptime_s=5000)
                history, kept = await next_leader(client, clocks)
                history.record(None, one, [])
                history.record(None, other, [])
                for number in range(100):
                    history.takes_over(one, f"event {number}")
                clocks.sleep(60)
                async with kept.kept([]):
                    pass
                assert await uids(client) == {one.uid, other.uid}
                async with kept.kept(None):
                    history.forget(other)
                assert await uids(client) == {one.uid}
                texts = [it.event.text for it in history.of(one)]
                assert len(texts) == 101

                second = Clocks(uptime_s=7)  # it runs on another host
                second.unix_s = clocks.unix_s + 5
                history, kept = await next_leader(client, second, one)
                assert [it.event.text for it in history.of(one)] == texts
                assert sum(history.time_spent(one).values()) == pytest.approx(65)
                assert sum(history.all_spent().values()) == 0  # of this term
                history.takes_over(one, "another daemon leads")
                assert history.of(one)[-1].seq > history.of(one)[-2].seq + 1
                async with kept.kept([one.uid]):
                    pass
                history, _ = await next_leader(client, second, one)
                assert [it.event.text for it in history.of(one)] == [*texts, "another daemon leads"]

                _, kept = await next_leader(client, second)
                state = (await client.range(PREFIX + one.uid.encode() + b"/state")).kvs[0]
                async with kept.kept([]):  # the job is gone
                    await gone(client, state)

    asyncio.run(story())


def test_a_break_by_chaos_that_0_12_has_stored_names_it(tmp_path: Path) -> None:
    async def story() -> None:
        with etcd(tmp_path) as cluster:
            async with connected(cluster.access()) as client:
                one, clocks = job("one"), Clocks(uptime_s=5000)
                history, kept = await next_leader(client, clocks)
                history.record(None, one, [])
                for text in ("round 1 broke: rank 1 died (after a fault of --chaos)", "round 2 broke: rank 1 died"):
                    history.add(one, JobEvent(kind=JobEventKind.ROUND_BROKE, text=text))
                async with kept.kept([]):
                    pass
                history, _ = await next_leader(client, clocks, one)
                assert [it.event.by for it in history.of(one)[-2:]] == ["--chaos", ""]

    asyncio.run(story())
