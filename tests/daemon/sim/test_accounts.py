"""The accounts of ended jobs in virtual time: how long they stay, and their bounds."""

import asyncio
import zlib

import pytest

from rendezvousd.app.ended_jobs import EndedJobs
from rendezvousd.common import accounts
from rendezvousd.common.accounts import Account, Accounts
from rendezvousd.config.load import load
from rendezvousd.core.events import CloseRequested
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.daemon.sim.engine_sim import beating, engine_running, pair
from tests.support.simloop import simulate

DAY_S = 86400


@pytest.mark.parametrize(("options", "counts"), [([], [1, 1, 0]), (["--ended-job-ttl=300"], [0, 0, 0])])
def test_a_dropped_job_is_explained_for_a_week_unless_a_ttl_is_given(options, counts):
    async def story():
        async with engine_running() as (engine, _):
            skipped_s = 0
            loop = asyncio.get_running_loop()
            engine.history.unix = lambda: loop.time() + skipped_s
            gate = LeaderGate(Accounts(load(options, {}).account_s, engine.history.unix))
            EndedJobs(gate)
            gate.open(engine)
            nodes = await pair(engine)
            await engine.apply("job", CloseRequested(by="op", reason="row 17"))
            await beating(nodes, 10)
            await asyncio.sleep(310)
            assert not engine.job_entries
            for days, count in zip((0, 6.9, 7), counts, strict=True):
                skipped_s = days * DAY_S
                kept = [pb.Account.FromString(zlib.decompress(each.message)) for each in gate.accounts.of("job")]
                assert ["row 17" in each.job.explain for each in kept] == [True] * count

    simulate(story())


def account(run_id, number, page=b""):
    return Account(run_id=run_id, job_uid=str(number), ended_unix_s=0, summary=b"", message=b"", page=page, causes=b"")


def test_the_oldest_accounts_make_room():
    kept = Accounts(unix=lambda: 0)
    page = bytes(accounts.BYTES_MAX // 4)
    for number in range(9):
        kept.add(account(f"job-{number}", number, page))
    assert [each.job_uid for each in kept.latest(lambda _: True)] == ["8", "7", "6"]


def test_the_requeues_of_one_job_displace_only_each_other():
    kept = Accounts(unix=lambda: 0)
    kept.add(account("other", 100))
    page = bytes(accounts.BYTES_MAX // 50)
    for number in range(100):
        kept.add(account("requeued", number, page))
    assert [int(each.job_uid) for each in kept.of("requeued")] == list(range(99, 79, -1))
    assert len(kept.of("other")) == 1
