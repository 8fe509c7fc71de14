"""Jobs in a real etcd: each write is applied once, and only if its writer leads, whatever happens to etcd."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
from pathlib import Path

import pytest
from immutables import Map
from msgspec.structs import replace

from rendezvousd.backends.etcd import EtcdBackend
from rendezvousd.backends.etcd_client import Access
from rendezvousd.backends.etcd_errors import EtcdError, EtcdTrouble
from rendezvousd.common import aio
from rendezvousd.common.model import WorkerGroupPhase
from rendezvousd.core.errors import NotLeader
from rendezvousd.core.events import NodeReported
from rendezvousd.core.job import Job
from rendezvousd.core.machine import step
from rendezvousd.core.membership.node import Failure, WorkerGroupStatus
from rendezvousd.core.persistence import record_reader, record_writer
from rendezvousd.etcd_pb import etcd_pb2 as pb
from tests.support import needs
from tests.support.etcd import EtcdCluster, binaries, compact, connected, etcd, until
from tests.support.proxy import Proxy
from tests.support.wire.etcd_records import gone, job, keys, lead, leading, node_report, put_of, stored

PROGRAMS = pytest.mark.parametrize("program", needs.each_etcd())
# ------------------------------------------------------------------------------------------------------ one leader


@PROGRAMS
def test_jobs_are_written_found_again_and_removed(tmp_path: Path, program: Path | None) -> None:
    async def story(cluster: EtcdCluster) -> None:
        names = ["a", "a/1", "a%2F1", "", "jobs/a/head", "ü\n"]  # unrelated jobs
        async with leading(cluster.access()) as (client, backend):
            revisions = {name: await backend.write(job(name, nodes=2), expected=0) for name in names}
            found = {it.job.run_id: it for it in await EtcdBackend(client, await lead(client)).load(7.0)}
            assert {name: it.revision for name, it in found.items()} == revisions
            for name, it in found.items():
                assert it.job.uid == f"uid of {name}"
                assert it.job.running is not None
                assert it.job.running.sealed_at == 7.0
        async with leading(cluster.access()) as (client, backend):
            for name in names:
                await backend.delete(name, expected=revisions[name])
                names_left = set(await stored(client))
                assert names_left == set(names[names.index(name) + 1 :])
                backend = EtcdBackend(client, await lead(client))
                await backend.load(0.0)
            assert await keys(client) == []

    with etcd(tmp_path, program=program) as cluster:
        aio.run(story(cluster))


def test_each_write_builds_on_the_last_and_leaves_no_old_parts(tmp_path: Path) -> None:
    async def story(cluster: EtcdCluster) -> None:
        async with leading(cluster.access()) as (client, backend):
            now, revision = job(nodes=3), 0
            for restarts in range(5):
                now = replace(now, watermark=replace(now.watermark, restarts_used=restarts))
                revision = await backend.write(now, expected=revision)
            broken = step(now, NodeReported(node_report(1, now.spec, failed(now))), 1.0)
            revision = await backend.write(broken, expected=revision)
            parts = record_writer.dump(broken).parts
            assert len(await keys(client)) == 1 + len(parts)
            with pytest.raises(NotLeader, match=f"is at revision {revision}, not 3"):
                await backend.write(now, expected=3)
            assert (await stored(client))["run"].round == again(broken).round

    with etcd(tmp_path) as cluster:
        aio.run(story(cluster))


def failed(of: Job) -> WorkerGroupStatus:
    assert of.round is not None
    return WorkerGroupStatus(
        round_uid=of.round.uid,
        round=1,
        phase=WorkerGroupPhase.FAILED,
        alive=0,
        failures=(Failure(rank=1, text="boom"),),
    )


def again(it: Job) -> Job:
    record = record_writer.dump(it)
    return record_reader.load(record.head, record.parts, seed="s", now=0.0)


def test_fields_that_are_not_stored_cause_no_write(tmp_path: Path) -> None:
    async def story(cluster: EtcdCluster) -> None:
        async with leading(cluster.access()) as (client, backend):
            before = job(nodes=2)
            revision = await backend.write(before, expected=0)
            assert before.round is not None
            worker_group = WorkerGroupStatus(
                round_uid=before.round.uid, round=1, phase=WorkerGroupPhase.RUNNING, alive=1
            )
            after = step(before, NodeReported(node_report(0, before.spec, worker_group)), 1.0)
            assert after != before
            assert await backend.write(after, expected=revision) == revision
            assert (await client.range(b"x")).header.revision == revision

    with etcd(tmp_path) as cluster:
        aio.run(story(cluster))


@PROGRAMS
def test_ten_thousand_nodes_fit(tmp_path: Path, program: Path | None) -> None:
    async def story(cluster: EtcdCluster) -> None:
        async with leading(cluster.access()) as (client, backend):
            crowd = job(nodes=10_000)
            revision = await backend.write(crowd, expected=0)
            parts = record_writer.dump(crowd).parts
            assert sum(map(len, parts.values())) > 2_000_000  # more than one request may hold
            assert len(parts) > 128  # and more operations than a transaction
            revision = await backend.write(
                step(crowd, NodeReported(node_report(77, crowd.spec, failed(crowd))), 1.0), expected=revision
            )
            found = (await stored(client))["run"]
            assert found.round is not None
            assert crowd.round is not None
            assert found.round.seats == crowd.round.seats
            assert len(found.nodes) == 10_000
            assert found.round.cause is not None
            await EtcdBackend(client, await lead(client)).load(0.0)
            assert len(await keys(client)) == 1 + len(record_writer.dump(found).parts)

    with etcd(tmp_path, program=program) as cluster:
        aio.run(story(cluster))


def test_an_interrupted_large_write_leaves_the_record_unchanged(tmp_path: Path) -> None:
    async def story(cluster: EtcdCluster) -> None:
        async with (
            Proxy(cluster.members[0].client_port) as cable,
            connected(cluster.access()) as witness,
            leading(Access(endpoints=(cable.endpoint,))) as (_, backend),
        ):
            crowd = job(nodes=5000)
            revision = await backend.write(crowd, expected=0)
            before = set(await keys(witness))
            nodes = Map((uid, replace(node, unreachables=1)) for uid, node in crowd.nodes.items())

            def mute_after_a_success(answer: bytes) -> bool:
                cable.mute = b"\x10\x01\x1a" in answer  # TxnResponse.succeeded is true, and responses follow
                return cable.mute

            cable.loses = mute_after_a_success
            writing = asyncio.create_task(backend.write(replace(crowd, nodes=nodes), expected=revision))
            await until(lambda: cable.mute)
            writing.cancel()
            with pytest.raises(asyncio.CancelledError):
                await writing
            assert set(await keys(witness)) > before, "no request was under way"
            found = (await stored(witness))["run"]
            assert not any(node.unreachables for node in found.nodes.values())
            assert set(await keys(witness)) == before

    with etcd(tmp_path) as cluster:
        aio.run(story(cluster))


# ------------------------------------------------------------------------------------------- another daemon leads now


@PROGRAMS
def test_late_writes_of_a_deposed_leader_are_refused(tmp_path: Path, program: Path | None) -> None:
    async def story(cluster: EtcdCluster) -> None:
        async with leading(cluster.access()) as (client, backend):
            small, large = job("small"), job("large", nodes=10_000)
            revision = await backend.write(small, expected=0)
            await lead(client)
            for attempt in (
                backend.write(replace(small, arrivals=9), expected=revision),
                backend.write(job("new"), expected=0),
                backend.write(large, expected=0),
                backend.delete("small", expected=revision),
            ):
                with pytest.raises(NotLeader, match="no longer leads"):
                    await attempt
            left = await keys(client)
            assert len(left) == 1 + len(record_writer.dump(small).parts)
            assert all(key.startswith(b"/rendezvousd/jobs/small/") for key in left)

    with etcd(tmp_path, program=program) as cluster:
        aio.run(story(cluster))


def test_a_record_that_another_writer_changed_is_not_overwritten(tmp_path: Path) -> None:
    async def story(cluster: EtcdCluster) -> None:
        async with connected(cluster.access()) as client:
            leader_key = await lead(client)
            one, other = EtcdBackend(client, leader_key), EtcdBackend(client, leader_key)
            revision = await one.write(job(), expected=0)
            with pytest.raises(NotLeader, match=f"is at revision {revision}, not 0"):
                await other.write(job(arrivals=5), expected=0)
            await other.load(0.0)
            await other.write(job(arrivals=6), expected=revision)
            with pytest.raises(NotLeader, match=f"not {revision}"):
                await one.write(job(arrivals=7), expected=revision)
            with pytest.raises(NotLeader, match=f"not {revision}"):
                await one.delete("run", expected=revision)
            assert (await stored(client))["run"].arrivals == 6

    with etcd(tmp_path) as cluster:
        aio.run(story(cluster))


def test_unfinished_writes_of_a_dead_leader_are_removed(tmp_path: Path) -> None:
    async def story(cluster: EtcdCluster) -> None:
        async with leading(cluster.access()) as (client, backend):
            await backend.write(job(), expected=0)
            whole = await keys(client)
            for key in (b"/rendezvousd/jobs/run/parts/nodes/7@2", b"/rendezvousd/jobs/unborn/parts/nodes/0@1"):
                await client.txn(pb.TxnRequest(success=[pb.RequestOp(put=pb.PutRequest(key=key, value=b"[]"))]))
            assert list(await stored(client)) == ["run"]
            assert await keys(client) == whole

    with etcd(tmp_path) as cluster:
        aio.run(story(cluster))


def test_an_unreadable_record_is_named_and_kept_and_the_other_jobs_are_found(tmp_path: Path) -> None:
    good = b'{"format":[1,0],"writer":"w","generation":1,"parts":%s}\n%s'
    values = {
        b"": "damaged",
        b'{"format":[2,0]}\n': r"its format is 2\.0, and this daemon reads 1\.x",
        b'{"format":7}\n': r"its format is 7, expected major and minor, as \[1, 0\]",
        good % (b'{"nodes/0":1}', b"{}"): "damaged",
        good % (b"{}", b'{"version":[2,7]}'): r"its version is 2\.7, and this daemon reads 1\.x",
        good % (b"{}", record_writer.dump(job("another")).head): "it is damaged",
        good % (b"{}", record_writer.dump(replace(job("another"), round=None)).head): "it belongs to job 'another'",
    }

    async def story(cluster: EtcdCluster) -> None:
        async with leading(cluster.access()) as (client, backend):
            await backend.write(job("good"), expected=0)
            key = b"/rendezvousd/jobs/a%2Fb/head"
            for value, why in values.items():
                await client.txn(pb.TxnRequest(success=[pb.RequestOp(put=pb.PutRequest(key=key, value=value))]))
                backend = EtcdBackend(client, await lead(client))
                assert [found.job.run_id for found in await backend.load(0.0)] == ["good"]
                assert re.search(
                    f"job 'a/b' at /rendezvousd/jobs/a%2Fb/head cannot be read: .*{why}", run_blocking(backend)
                )
                assert (await client.range(key)).kvs[0].value == value

    def run_blocking(backend: EtcdBackend) -> str:
        assert set(backend.unreadable) == {"a/b"}
        return backend.unreadable["a/b"]

    with etcd(tmp_path) as cluster:
        aio.run(story(cluster))


def test_fields_of_a_newer_daemon_are_kept_when_an_older_one_writes(tmp_path: Path) -> None:
    async def story(cluster: EtcdCluster) -> None:
        async with leading(cluster.access()) as (client, backend):
            await backend.write(job("run"), expected=0)
            key = b"/rendezvousd/jobs/run/head"
            value = (await client.range(key)).kvs[0].value
            line, _, head = value.partition(b"\n")
            newer = {**json.loads(line), "format": [1, 4], "cells": 3}
            newer["parts"] = {**newer["parts"], "history/0": 1}
            raw = {**json.loads(head), "version": [1, 99], "colour": "red"}
            puts = {key: b"%s\n%s" % (json.dumps(newer).encode(), json.dumps(raw).encode())}
            puts[b"/rendezvousd/jobs/run/parts/history/0@1"] = b"?"
            request = [pb.RequestOp(put=pb.PutRequest(key=key, value=data)) for key, data in puts.items()]
            await client.txn(pb.TxnRequest(success=request))
            for restarts in range(1, 4):  # also by the daemon after this one
                backend = EtcdBackend(client, await lead(client))
                (found,) = await backend.load(0.0)
                now = replace(found.job, watermark=replace(found.job.watermark, restarts_used=restarts))
                at = await backend.write(now, expected=found.revision)
                now = replace(now, watermark=replace(now.watermark, charged_round=restarts))
                await backend.write(now, expected=at)
            line, _, head = (await client.range(key)).kvs[0].value.partition(b"\n")
            assert json.loads(line)["format"] == [1, 4]
            assert json.loads(line)["cells"] == 3
            assert json.loads(head)["version"] == [1, 99]
            assert json.loads(head)["colour"] == "red"
            assert json.loads(head)["watermark"]["restarts_used"] == 3
            assert (await client.range(b"/rendezvousd/jobs/run/parts/history/0@1")).kvs[0].value == b"?"

    with etcd(tmp_path) as cluster:
        aio.run(story(cluster))


# --------------------------------------------------------------------------------------------------- etcd in trouble


@PROGRAMS
def test_a_write_that_timed_out_and_was_applied_later_counts_once(tmp_path: Path, program: Path | None) -> None:
    async def story(cluster: EtcdCluster) -> None:
        (member,) = cluster.members
        async with leading(cluster.access()) as (client, backend):
            first = await backend.write(job(), expected=0)
            member.freeze()
            writing = asyncio.create_task(backend.write(job(arrivals=5), expected=first))
            await until(lambda: client.health.trouble is not None)
            member.thaw()
            second = await writing
            await backend.write(job(arrivals=6), expected=second)
            (head,) = (await client.range(b"/rendezvousd/jobs/run/head")).kvs
            assert head.version == 3
            assert (await stored(client))["run"].arrivals == 6

    with etcd(tmp_path, program=program) as cluster:
        aio.run(story(cluster))


def test_a_write_whose_reply_was_lost_is_recognised(tmp_path: Path) -> None:
    async def story(cluster: EtcdCluster) -> None:
        async with (
            Proxy(cluster.members[0].client_port) as cable,
            connected(cluster.access()) as witness,
            leading(Access(endpoints=(cable.endpoint,))) as (_, backend),
        ):
            cable.mute = True
            writing = asyncio.create_task(backend.write(job(), expected=0))
            head = await put_of(witness, b"/rendezvousd/jobs/run/head")
            cable.mute = False
            cable.cut()
            revision = await writing
            assert (revision, head.version) == (head.mod_revision, 1)
            cable.mute = True
            removing = asyncio.create_task(backend.delete("run", expected=revision))
            await gone(witness, head)
            cable.mute = False
            cable.cut()
            await removing

    with etcd(tmp_path) as cluster:
        aio.run(story(cluster))


def test_a_slow_writer_never_overwrites_a_later_write(tmp_path: Path) -> None:
    """A transaction that is stuck in a stopped member, and whose writer has died, is refused when the member
    continues."""

    async def story(cluster: EtcdCluster) -> None:
        stuck = next(member for member in cluster.members if member is not cluster.leader())
        others = Access(endpoints=tuple(m.endpoint for m in cluster.members if m is not stuck))
        async with leading(Access(endpoints=(stuck.endpoint,))) as (_, old):
            revision = await old.write(job(), expected=0)
            stuck.freeze()
            late = asyncio.create_task(old.write(job(arrivals=666), expected=revision))
            # On a busy machine the stopped member may have become the leader meanwhile.
            await until(lambda: any(member.leads() for member in cluster.members if member is not stuck))
            async with leading(others) as (client, new):
                after = await new.write(job(arrivals=7), expected=revision)
                stuck.thaw()
                with pytest.raises(NotLeader):
                    await late
                assert (await client.range(b"/rendezvousd/jobs/run/head")).kvs[0].mod_revision == after
                assert (await stored(client))["run"].arrivals == 7

    with etcd(tmp_path, members=3) as cluster:
        aio.run(story(cluster))


def test_writes_wait_for_a_quorum_a_restart_and_a_new_leader_of_etcd_and_none_is_lost(tmp_path: Path) -> None:
    async def story(cluster: EtcdCluster) -> None:
        async with leading(cluster.access()) as (client, backend):
            revision, arrivals = 0, 0

            async def write(count: int) -> None:
                nonlocal revision, arrivals
                for _ in range(count):
                    arrivals += 1
                    revision = await backend.write(job(arrivals=arrivals), expected=revision)

            await write(5)
            leader = cluster.leader()
            leader.kill()
            await write(5)
            leader.start()
            await until(leader.answers)
            other, another = (member for member in cluster.members if member is not leader)
            other.freeze()
            another.freeze()
            writing = asyncio.create_task(write(5))
            await until(lambda: client.health.trouble is EtcdTrouble.NO_QUORUM)
            other.thaw()
            another.thaw()
            await writing
            for member in cluster.members:
                member.kill()
            writing = asyncio.create_task(write(5))
            await until(lambda: client.health.trouble is EtcdTrouble.UNREACHABLE)
            for member in cluster.members:
                member.start()
            await writing
            (head,) = (await client.range(b"/rendezvousd/jobs/run/head")).kvs
            assert (head.version, head.mod_revision) == (20, revision)
            assert (await stored(client))["run"].arrivals == 20

    # etcd 3.5.0 to 3.5.2 can lose data when all members restart
    with etcd(tmp_path, members=3, program=binaries()[0]) as cluster:
        aio.run(story(cluster))


def test_a_write_waits_until_there_is_space(tmp_path: Path) -> None:
    async def story(cluster: EtcdCluster) -> None:
        (member,) = cluster.members
        async with leading(cluster.access()) as (client, backend):
            revision = await backend.write(job(), expected=0)
            with contextlib.suppress(EtcdError):
                while True:
                    big = pb.PutRequest(key=b"big", value=bytes(1 << 20))
                    await client.txn(pb.TxnRequest(success=[pb.RequestOp(put=big)]))
            writing = asyncio.create_task(backend.write(job(arrivals=5), expected=revision))
            await until(lambda: client.health.trouble is EtcdTrouble.OUT_OF_SPACE)
            await compact(client, (await client.range(b"big")).header.revision)
            member.ask("maintenance/defragment")
            for alarm in member.ask("maintenance/alarm", action="GET")["alarms"]:
                member.ask("maintenance/alarm", action="DEACTIVATE", memberID=alarm["memberID"], alarm=alarm["alarm"])
            await writing
            assert (await stored(client))["run"].arrivals == 5

    with etcd(tmp_path, "--quota-backend-bytes=8388608") as cluster:
        aio.run(story(cluster))


# -------------------------------------------------------------------------------------------------------- neighbours


def test_an_operator_reads_our_keys_with_another_client_and_a_manually_removed_record_is_noticed(
    tmp_path: Path,
) -> None:
    import etcd3

    with etcd(tmp_path) as cluster, etcd3.client(host="127.0.0.1", port=cluster.members[0].client_port) as theirs:

        async def story() -> None:
            async with leading(cluster.access()) as (client, backend):
                revision = await backend.write(job("my/run"), expected=0)
                value, about = theirs.get("/rendezvousd/jobs/my%2Frun/head")
                line, head = value.decode().split("\n")
                assert json.loads(line)["format"] == [1, 0]
                assert json.loads(head)["run_id"] == "my/run"
                assert about.mod_revision == revision
                theirs.delete_prefix("/rendezvousd/jobs/")
                with pytest.raises(NotLeader, match=f"is at revision 0, not {revision}"):
                    await backend.write(job("my/run", arrivals=5), expected=revision)
                assert await keys(client) == []

        aio.run(story())
