"""Late commits, a job that writes without a pause, a full etcd, a restore, and a lost quorum with passwords."""

from __future__ import annotations

import asyncio
import shutil

import grpc
import pytest

from rdzv.net.endpoints import parse_endpoints
from rdzv.net.store_calls import Caller, Declined, NoAnswer
from rendezvousd.backends.etcd_endpoint import Access, Endpoint, Secrets
from rendezvousd.backends.etcd_errors import EtcdTrouble, EtcdUnknown
from rendezvousd.backends.etcd_health import diagnose
from rendezvousd.backends.etcd_store import EtcdStores
from rendezvousd.common import aio
from rendezvousd.v1 import rendezvous_pb2, store_pb2
from tests.support.daemon import daemon
from tests.support.etcd import connected, etcd, until
from tests.support.in_thread import in_thread
from tests.support.wire.calls import call, status
from tests.support.wire.ctl import play, started
from tests.support.wire.etcd_records import lead


def test_write_order_an_attempt_that_commits_late_changes_nothing(tmp_path):
    async def story(cluster):
        async with connected(cluster.access()) as client:
            stores, txn, late = EtcdStores(client, await lead(client)), client.txn, []

            def hold_next(error):
                async def held(request):
                    client.txn = txn
                    late.append(request)
                    raise error

                client.txn = held

            for value in (b"1", b"2", None, b"3"):
                hold_next(EtcdUnknown(EtcdTrouble.SLOW, "timed out"))
                await (stores.drop("job") if value is None else stores.write("job", {"key": value}))
                for request in late:
                    await txn(request)
                    assert (await stores.load("job")).get("key") == value
            hold_next(asyncio.CancelledError())
            with pytest.raises(asyncio.CancelledError):
                await stores.write("job", {"key": b"given up"})
            await txn(late[-1])
            await stores.write("job", {"key": b"4"})
            assert await stores.load("job") == {"key": b"4"}

    with etcd(tmp_path) as cluster:
        aio.run(story(cluster))


def serving(cluster, directory, *options):
    return daemon(directory, "--backend=etcd", f"--etcd-endpoints={cluster.endpoints[0]}", *options)


def setter(endpoint, node):
    """Return a function that sets a key as a worker of this node does."""
    caller = Caller(parse_endpoints(endpoint))
    scope = store_pb2.Scope(run_id=node.state.run_id, job_uid=node.desired_state.job_uid)
    return lambda value, timeout_s=60: in_thread(
        caller.call, "Set", store_pb2.SetRequest(scope=scope, key="key", value=value), store_pb2.SetReply, timeout_s
    )


def test_a_fast_writer_waits_and_a_full_etcd_is_named(tmp_path):
    async def story(rdzvctl, make):
        await until(lambda: "serves on" in served.text())
        await started(*(nodes := [make(name, "a", "1") for name in ("fast", "other")]))
        fast, other = (setter(served.endpoint, node) for node in nodes)
        await fast(bytes(500_000))
        with pytest.raises(NoAnswer, match="--max-store-write-rate"):
            await fast(b"", 0.1)
        await other(b"1")
        member = cluster.members[0]
        alarm = {"alarm": "NOSPACE", "memberID": member.ask("maintenance/status")["header"]["member_id"]}
        member.ask("maintenance/alarm", action="ACTIVATE", **alarm)
        with pytest.raises(NoAnswer, match="NOSPACE"):
            await other(b"2", 2)
        assert "NOSPACE" in served.text()
        member.ask("maintenance/alarm", action="DEACTIVATE", **alarm)
        await other(b"3")

    with etcd(tmp_path) as cluster, serving(cluster, tmp_path, "--max-store-write-rate=1000") as served:
        play(served, story)


@pytest.mark.xdist_group("waiting")
def test_restore_a_live_job_replaces_its_dead_predecessor_and_a_lost_write_is_an_error(tmp_path):
    async def story(rdzvctl, make):
        member, endpoint = cluster.members[0], served.endpoint
        await until(lambda: "serves on" in served.text())
        await started(dead := make("job", "a", "1"), writer := make("writer", "a", "1"))
        write = setter(endpoint, writer)
        await write(b"1")
        member.freeze()
        shutil.copytree(tmp_path / member.name, tmp_path / "snapshot", ignore=shutil.ignore_patterns("*.tmp"))
        member.thaw()
        await write(b"2")
        await dead.hold(rendezvous_pb2.SUCCEEDED, 0)
        await dead.until(lambda state: state.HasField("ended"))
        await dead.close()
        await until(lambda: status(endpoint, "Operator/GetJob", run_id="job") == "NOT_FOUND")
        await started(*(live := [make("job", name, "2") for name in "ab"]))
        round_uid, terms = live[0].desired_state.active_round_uid, served.text().count("serves on")

        member.kill()
        await live[0].ended()
        shutil.rmtree(tmp_path / member.name)
        (tmp_path / "snapshot").rename(tmp_path / member.name)
        member.start()
        await until(lambda: served.text().count("serves on") > terms)
        assert call(endpoint, "Operator/GetJob", run_id="job").job_uid == dead.desired_state.job_uid
        for node in live:
            await node.close()
            node.places.clear()
            await node.open()
        for node in live:
            await node.until(lambda state: state.HasField("assigned") or state.HasField("removed"))
            assert {state.active_round_uid for state in node.places} == {round_uid}, node.desired_state
        newcomer = setter(endpoint, writer)
        for value in (b"3", b"4"):
            await newcomer(value)
        with pytest.raises(Declined, match="restored from a snapshot") as lost:
            await write(b"5")
        assert lost.value.refusal == "StoreLost"
        assert "etcd went back from revision" in served.text()

    # The daemon must keep the lead while etcd is frozen for the copy.
    with etcd(tmp_path) as cluster, serving(cluster, tmp_path, "--ended-job-ttl=0", "--leader-ttl=8") as served:
        play(served, story)


@pytest.mark.parametrize("has_leader", [False, True])
def test_a_lost_quorum_is_named_if_the_status_needs_a_token(has_leader):
    async def refuse(request, context):
        """As etcd 3.5.30 with passwords: an interceptor checks for a leader, and then the method checks the token."""
        if "hasleader" in dict(context.invocation_metadata()) and not has_leader:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: user name is empty")

    async def story():
        methods = {"Status": grpc.unary_unary_rpc_method_handler(refuse)}
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("etcdserverpb.Maintenance", methods)])
        target = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        endpoint = Endpoint(Access(endpoints=(target,), user="daemon"), target, Secrets())
        try:
            return diagnose({target: await endpoint.status()}, 10.0)
        finally:
            await endpoint.close()
            await server.stop(None)

    found = aio.run(story())
    assert (found and found[0]) is (None if has_leader else EtcdTrouble.NO_QUORUM)
