"""What the releases stored opens whole."""

from __future__ import annotations

import itertools
import json

import msgspec
import pytest
from google.protobuf.json_format import ParseDict

from rendezvousd.backends import etcd as backends
from rendezvousd.backends.etcd import EtcdBackend, to_delete, to_put
from rendezvousd.common import aio
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.state import MembershipEnd
from rendezvousd.etcd_pb import etcd_pb2
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1 import store_pb2
from tests.releases import HERE, RELEASES, etcd_keys, restore_folder
from tests.support.daemon import daemon
from tests.support.e2e.harness import until
from tests.support.etcd import connected, etcd
from tests.support.wire.calls import call, status
from tests.support.wire.ctl import Rdzvctl
from tests.support.wire.etcd_records import lead, stored


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with etcd(tmp_path_factory.mktemp("etcd")) as running:
        yield running


async def restore(cluster, keys):
    async with connected(cluster.access()) as client:
        await client.txn(etcd_pb2.TxnRequest(success=[to_delete(b"/", b"0")]))
        await client.txn(etcd_pb2.TxnRequest(success=itertools.starmap(to_put, keys.items())))


async def content(cluster):
    async with connected(cluster.access()) as client:
        return {kv.key: kv.value for kv in (await client.range(b"/", b"0")).kvs}


def serving(cluster, directory, *options):
    return daemon(directory, "--backend=etcd", f"--etcd-endpoints={cluster.endpoints[0]}", *options)


def lasting(view):
    """Return the facts of a job that a new leader must know."""
    nodes = sorted((node.node_uid, node.node_name, node.group_rank, node.slots) for node in view.nodes)
    cause = None if view.run_id == "running" else view.break_cause  # 0.1 showed none while a round ran
    options = (view.min_nodes, view.max_nodes, view.max_restarts)
    return view.job_uid, view.phase, view.watermark, view.world_size, cause, view.ended, options, nodes


def lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


@pytest.mark.parametrize("version", RELEASES)
def test_a_daemon_serves_what_a_release_stored(cluster, tmp_path, version):
    aio.run(restore(cluster, etcd_keys(version)))
    before = json.loads((HERE / version / "jobs.json").read_text())
    with serving(cluster, tmp_path, f"--event-log={tmp_path / 'events'}") as served:
        until(lambda: "serves on" in served.text(), "it leads")
        for view in (ParseDict(job, pb.JobView()) for job in before["jobs"]):
            assert lasting(call(served.endpoint, "Operator/GetJob", run_id=view.run_id)) == lasting(view)

        def store(method, **fields):
            return call(
                served.endpoint, f"Store/{method}", scope=ParseDict(before["scope"], store_pb2.Scope()), **fields
            )

        assert store("Add", key="epoch", amount=7, op_id="add").sum == 7, "a retry has no second effect"
        store("Append", key="log", value=b"one", op_id="append")
        assert store("MultiGet", keys=["best/ü", "empty", "log"]).values == [bytes(range(256)), b"", b"one"]
        assert [store("QueuePop", key="work", op_id=op).value for op in ("pop", "2", "3")] == [
            b"first",
            b"second",
            b"third",
        ]
        if version != "0.1":
            assert call(served.endpoint, "Operator/Cordon").hosts["gpu-7"].startswith("Xid 79")
            logged = [event for event in lines(HERE / version / "events.jsonl") if event["job"] == "running"]
            shown = Rdzvctl(served.endpoint).run("events", "running", "-o", "json").out.splitlines()
            assert [json.loads(line)["text"] for line in shown[: len(logged)]] == [event["text"] for event in logged]
        call(served.endpoint, "Operator/Close", run_id="running")
        assert call(served.endpoint, "Operator/GetJob", run_id="running").ended.outcome == pb.OUTCOME_CLOSED
    assert "ERROR" not in served.text()
    assert b'"format":[1,0]' in aio.run(content(cluster))[b"/rendezvousd/jobs/running/head"]
    written = lines(tmp_path / "events")[0]
    assert written["version"] == 1
    if version != "0.1":
        assert {key: type(written[key]) for key in logged[0]} == {key: type(it) for key, it in logged[0].items()}


@pytest.mark.parametrize("version", RELEASES[2:])
def test_a_daemon_serves_the_folder_of_a_release(tmp_path, version):
    restore_folder(version, tmp_path / "folder")
    before = json.loads((HERE / version / "folder.json").read_text())
    with daemon(tmp_path, "--backend=folder", f"--folder={tmp_path / 'folder'}") as served:
        until(lambda: status(served.endpoint, "Operator/GetJob", run_id="running") == "OK", "it leads")
        for view in (ParseDict(job, pb.JobView()) for job in before["jobs"]):
            assert lasting(call(served.endpoint, "Operator/GetJob", run_id=view.run_id)) == lasting(view)
        scope = ParseDict(before["scope"], store_pb2.Scope())
        assert call(served.endpoint, "Store/MultiGet", scope=scope, keys=["best/ü"]).values == [bytes(range(256))]
    assert "ERROR" not in served.text()


class Killed(Exception):
    pass


@pytest.mark.parametrize("operations", [2, 100], ids=["in many transactions", "in one"])
def test_a_kill_after_any_transaction_of_the_migration_loses_nothing(cluster, monkeypatch, operations):
    monkeypatch.setattr(backends, "OPERATIONS_MAX", operations)

    async def jobs_after(transactions):
        await restore(cluster, etcd_keys("0.1"))
        async with connected(cluster.access()) as client:
            backend = EtcdBackend(client, await lead(client))
            txn, count = client.txn, itertools.count()

            async def mortal(request):
                if next(count) == transactions:
                    raise Killed
                return await txn(request)

            client.txn, finished = mortal, True
            try:
                for found in await backend.load(0.0):
                    await backend.write(found.job, expected=found.revision)
            except Killed:
                finished = False
            client.txn = txn
            return {
                name: msgspec.structs.replace(job, seed="") for name, job in (await stored(client)).items()
            }, finished

    old, finished = aio.run(jobs_after(0))
    timing, broken = old["running"].spec.timing, old["broken"]
    assert (timing.last_call_s, timing.last_call_max_s, timing.growth_delay_s, timing.growth_delay_max_s) == (
        7,
        8,
        9,
        11,
    )
    assert old["running"].last_cause.failure.text == "ValueError: loss is nan ✗"
    assert [it.reason for it in old["running"].gone.values()] == ["bad disk"]
    assert [it.name for it in broken.unreachable_waits.values()] == ["c"]
    assert set(broken.round.given_up.values()) == {MembershipEnd.LEFT, MembershipEnd.LOST}
    assert {it.kind for it in broken.round.causes} == {
        CauseKind.NODE_LEFT,
        CauseKind.NODE_LOST,
        CauseKind.WORKER_FAILED,
    }
    transactions = 0
    while not finished:
        transactions += 1
        found, finished = aio.run(jobs_after(transactions))
        assert found == old, transactions
    assert not any(b'"format":1' in value or b"evidence" in key for key, value in aio.run(content(cluster)).items())


def test_cordons_and_histories_of_a_newer_version_stay_unchanged(cluster, tmp_path):
    keys = {key: b'{"version":[2,0]}' if key.endswith(b"/state") else it for key, it in etcd_keys("0.2").items()}
    keys[b"/rendezvousd/formats/cordons/version"] = b"2"
    aio.run(restore(cluster, keys))
    with serving(cluster, tmp_path) as served:
        until(lambda: "serves on" in served.text(), "it leads")
        assert "cordons have version 2" in Rdzvctl(served.endpoint).run("uncordon", "gpu-7").error
        call(served.endpoint, "Operator/Close", run_id="running")
    assert "the history cannot be read: its version is 2.0" in served.text()
    after = aio.run(content(cluster))
    assert [key for key, value in keys.items() if b"/jobs/" not in key and after[key] != value] == []
