"""The methods for operators and tools, on a real daemon."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import grpc
import pytest
from immutables import Map
from msgspec.structs import replace

from rendezvousd.common import aio
from rendezvousd.common.model import JobUid
from rendezvousd.core.errors import NoSuchNode
from rendezvousd.core.job import Job
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import Node, NodeSpec, NodeUid
from rendezvousd.rpc.operator import _chosen
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import daemon
from tests.support.wire.node import WireNode, arrive, cast
from tests.support.wire.operator_calls import Operator


def play(tmp_path: Any, story: Callable[[Operator, WireNode, WireNode], Any]) -> None:
    async def scene(endpoint: str) -> None:
        async with cast(endpoint) as make, grpc.aio.insecure_channel(endpoint) as channel:
            a, b = make("job", "a", "1:2", slots=2), make("job", "b", "1:2")
            await arrive(a, b)
            await asyncio.gather(a.assigned(), b.assigned())
            await story(Operator(channel, endpoint), a, b)

    with daemon(tmp_path) as served:
        asyncio.run(scene(served.endpoint))


def test_a_job_can_be_viewed(tmp_path: Any) -> None:
    async def story(ask: Operator, a: WireNode, b: WireNode) -> None:
        view = await ask.call("GetJob", pb.GetJobRequest(run_id="job"), pb.JobView)
        while any(node.state != "running" for node in view.nodes):  # the report of b may still be under way
            await b.report()
            view = await ask.call("GetJob", pb.GetJobRequest(run_id="job"), pb.JobView)
        assert (view.phase, view.world_size, view.watermark.round) == (pb.JOB_RUNNING, 3, 1)
        assert [(n.node_name, n.group_rank, n.slots, n.state) for n in view.nodes] == [
            ("a", 0, 2, "running"),
            ("b", 1, 1, "running"),
        ]
        jobs = await ask.call("ListJobs", pb.ListJobsRequest(), pb.ListJobsReply)
        assert [job.run_id for job in jobs.jobs] == ["job"]
        with pytest.raises(grpc.aio.AioRpcError, match="no job 'other'"):
            await ask.call("GetJob", pb.GetJobRequest(run_id="other"), pb.JobView)

    play(tmp_path, story)


def test_a_restart_request_uses_no_restart(tmp_path: Any) -> None:
    async def story(ask: Operator, a: WireNode, b: WireNode) -> None:
        await ask.call("Restart", pb.RestartRequest(run_id="job", reason="new data"), pb.RestartReply)
        await asyncio.gather(a.stopped(), b.stopped())
        assert a.desired_state.break_cause.kind == pb.RESTART_REQUESTED
        assert "new data" in a.desired_state.break_cause.text
        again = await a.assigned(2)
        assert again.restart_count == 0

    play(tmp_path, story)


def test_a_job_shows_why_its_last_round_broke_while_the_next_one_runs(tmp_path: Any) -> None:
    async def scene(endpoint: str) -> None:
        async with cast(endpoint) as make, grpc.aio.insecure_channel(endpoint) as channel:
            node, ask = make("job", "a", "1", max_restarts=3), Operator(channel)
            await node.open()
            await node.offer(after="")
            for number in (1, 2):
                await node.assigned(number)
                await node.hold(pb.FAILED, 0, pb.Failure(exit_code=3, text=f"Traceback {number}"))
                await node.offer()
                await node.assigned(number + 1)
                view = await ask.call("GetJob", pb.GetJobRequest(run_id="job"), pb.JobView)
                assert (view.phase, view.watermark.round) == (pb.JOB_RUNNING, number + 1)
                assert view.break_cause.final
                assert view.break_cause.text == "rank 0 on a exited with code 3"
                assert view.break_cause.failure.text == f"Traceback {number}"

    with daemon(tmp_path) as served:
        asyncio.run(scene(served.endpoint))


def test_a_removed_node_stays_out(tmp_path: Any) -> None:
    async def story(ask: Operator, a: WireNode, b: WireNode) -> None:
        with pytest.raises(grpc.aio.AioRpcError, match="its nodes: a, b"):
            await ask.call("RemoveNode", pb.RemoveNodeRequest(run_id="job", node_name="c"), pb.RemoveNodeReply)
        reply = await ask.call(
            "RemoveNode", pb.RemoveNodeRequest(run_id="job", node_name="b", reason="broken fan"), pb.RemoveNodeReply
        )
        assert reply.removed == 1
        desired_state = await b.until(lambda p: p.HasField("removed"))
        assert "broken fan" in desired_state.removed.reason
        assert not desired_state.active_round_uid
        await b.hold(pb.STOPPED, 0)
        await a.stopped()
        assert (await a.assigned(2)).world_size == 2
        await b.offer()
        assert (await b.until(lambda p: p.HasField("removed"))).removed.reason == "broken fan"

    play(tmp_path, story)


def test_a_node_leaves_without_its_stream(tmp_path: Any) -> None:
    async def story(ask: Operator, a: WireNode, b: WireNode) -> None:
        leave = ask.channel.unary_unary(
            "/rendezvousd.v1.Rendezvous/Leave",
            request_serializer=pb.LeaveRequest.SerializeToString,
            response_deserializer=pb.LeaveReply.FromString,
        )
        with pytest.raises(grpc.aio.AioRpcError, match="node_uid is empty"):
            await leave(pb.LeaveRequest(run_id="job"))
        with pytest.raises(grpc.aio.AioRpcError, match="has no node 'b'"):
            await leave(pb.LeaveRequest(run_id="job", node_uid="b"))
        await leave(pb.LeaveRequest(run_id="job", node_uid=b.state.node_uid, reason="got SIGTERM"))
        assert (await b.until(lambda p: p.HasField("removed"))).removed.reason == "got SIGTERM"
        await a.stopped()

    play(tmp_path, story)


def test_a_long_reason_is_cut_and_marked(tmp_path: Any) -> None:
    async def story(ask: Operator, a: WireNode, b: WireNode) -> None:
        reason = f"begin {'x' * 900_000}\nend"
        await ask.call("Restart", pb.RestartRequest(run_id="job", reason=reason), pb.RestartReply)
        await asyncio.gather(a.stopped(), b.stopped())
        await ask.call(
            "RemoveNode", pb.RemoveNodeRequest(run_id="job", node_name="b", reason=reason), pb.RemoveNodeReply
        )
        removed = (await b.until(lambda p: p.HasField("removed"))).removed
        await ask.call("Close", pb.CloseRequest(run_id="job", reason=reason), pb.CloseReply)
        ended = (await a.until(lambda p: p.HasField("ended"))).ended
        for text in (a.desired_state.break_cause.text, removed.reason, ended.root_cause.text):
            assert len(text) < 400
            assert "begin x" in text
            assert text.endswith("x end")
            assert "bytes cut" in text

    play(tmp_path, story)


def test_a_missing_job_is_not_found_even_if_the_request_is_long(tmp_path: Any) -> None:
    async def story(ask: Operator, a: WireNode, b: WireNode) -> None:
        for name in ("no-node", "x" * 900_000, "ü" * 200_000):
            for method, request, reply in (
                ("RemoveNode", pb.RemoveNodeRequest(run_id="job", node_name=name), pb.RemoveNodeReply),
                ("GetJob", pb.GetJobRequest(run_id=name), pb.JobView),
                ("Close", pb.CloseRequest(run_id=name), pb.CloseReply),
            ):
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await ask.call(method, request, reply)
                assert caught.value.code() is grpc.StatusCode.NOT_FOUND
                assert name[:10] in (caught.value.details() or "")

    play(tmp_path, story)


def test_a_refusal_to_remove_a_node_names_only_a_few_of_very_many() -> None:
    spec = JobSpec(min_nodes=1, max_nodes=500)
    job = Job(run_id="job", uid=JobUid("uid"), seed="", spec=spec, began_at=0.0)
    names = [f"node-{number:04}-{'n' * 200}" for number in range(500)]
    nodes = {NodeUid(name): Node(uid=NodeUid(name), name=name, arrival=0, spec=NodeSpec()) for name in names}
    with pytest.raises(NoSuchNode) as caught:
        _chosen(replace(job, nodes=Map(nodes)), "", "other")
    text = str(caught.value)
    assert "node-0000" in text
    assert "node-0004" in text
    assert "and 495 more" in text
    assert len(text) < 700


def test_a_closed_job_ends_on_all_nodes(tmp_path: Any) -> None:
    async def story(ask: Operator, a: WireNode, b: WireNode) -> None:
        await ask.call("Close", pb.CloseRequest(run_id="job", reason="enough"), pb.CloseReply)
        for node in (a, b):
            desired_state = await node.until(lambda p: p.HasField("ended"))
            assert desired_state.ended.outcome == pb.OUTCOME_CLOSED
            assert "enough" in desired_state.ended.root_cause.text
            assert not desired_state.ended.may_exit
            await node.hold(pb.STOPPED, 0)
            node.state.outcome_seen = desired_state.job_uid
            await node.report()
        for node in (a, b):
            await node.until(lambda p: p.ended.may_exit)

    play(tmp_path, story)


def test_a_watcher_sees_the_job_change(tmp_path: Any) -> None:
    async def story(ask: Operator, a: WireNode, b: WireNode) -> None:
        watch = ask.channel.unary_stream(
            "/rendezvousd.v1.Operator/WatchJob",
            request_serializer=pb.GetJobRequest.SerializeToString,
            response_deserializer=pb.JobView.FromString,
        )(pb.GetJobRequest(run_id="job"))
        assert (await watch.read()).phase == pb.JOB_RUNNING
        await b.hold(pb.FAILED, 0, pb.Failure(rank=2, exit_code=3))
        view = await watch.read()
        while view.phase != pb.JOB_ENDED:
            await asyncio.gather(a.report(), b.report())
            if not a.desired_state.active_round_uid and a.state.worker_group.phase != pb.STOPPED:
                await a.hold(pb.STOPPED, 0)
            view = await aio.wait_for(watch.read(), 60)
        assert view.ended.exit_code == 3
        assert "rank 2" in view.ended.root_cause.text

    play(tmp_path, story)


def test_events_are_sent_as_they_happen(tmp_path: Any) -> None:
    async def story(ask: Operator, a: WireNode, b: WireNode) -> None:
        stream = ask.channel.unary_stream(
            "/rendezvousd.v1.Operator/WatchEvents",
            request_serializer=pb.WatchEventsRequest.SerializeToString,
            response_deserializer=pb.JobEvent.FromString,
        )(pb.WatchEventsRequest(run_id="job", follow=True), timeout=60)
        seen = [await stream.read() for _ in range(3)]
        assert [event.kind for event in seen] == [
            pb.JOB_EVENT_NODE_JOINED,
            pb.JOB_EVENT_NODE_JOINED,
            pb.JOB_EVENT_ROUND_FORMED,
        ]
        await ask.call("Restart", pb.RestartRequest(run_id="job", reason="new data"), pb.RestartReply)
        event = await stream.read()
        assert (event.kind, event.seq, event.round) == (pb.JOB_EVENT_OPERATOR, 4, 1)
        assert event.text.endswith("asked for a restart: new data")
        stream.cancel()

    play(tmp_path, story)


def test_options_of_a_live_job_can_be_changed(tmp_path: Any) -> None:
    async def story(ask: Operator, a: WireNode, b: WireNode) -> None:
        change = pb.SetOptionsRequest(run_id="job", max_nodes=1, max_restarts=7, reason="new budget")
        await ask.call("SetOptions", change, pb.SetOptionsReply)
        view = await ask.call("GetJob", pb.GetJobRequest(run_id="job"), pb.JobView)
        assert (view.min_nodes, view.max_nodes, view.max_restarts) == (1, 1, 7)
        assert "set --nnodes=1 and --max-restarts=7: new budget" in view.break_cause.text
        with pytest.raises(grpc.aio.AioRpcError, match="min_nodes=5, max_nodes=1: expected 1 <= min <= max"):
            await ask.call("SetOptions", pb.SetOptionsRequest(run_id="job", min_nodes=5), pb.SetOptionsReply)

    play(tmp_path, story)


def test_a_job_grows_beyond_the_size_that_its_nodes_were_started_with(tmp_path: Any) -> None:
    async def story(ask: Operator, a: WireNode, b: WireNode) -> None:
        change = pb.SetOptionsRequest(run_id="job", max_nodes=8, target_nodes=4)
        await ask.call("SetOptions", change, pb.SetOptionsReply)
        async with cast(ask.endpoint) as make:
            late = [make("job", name, "1:2") for name in "cd"]
            for node in late:
                await node.open()
                await node.until(lambda it: it.HasField("waiting"))
                await node.offer()
            await asyncio.gather(a.stopped(), b.stopped())
            nodes = (a, b, *late)
            assert [it.group_size for it in await asyncio.gather(*(node.assigned(2) for node in nodes))] == [4] * 4
            view = await ask.call("GetJob", pb.GetJobRequest(run_id="job"), pb.JobView)
            assert (view.target_nodes, view.watermark.round, view.watermark.restarts_used) == (4, 2, 0)
            await asyncio.gather(*(node.report() for node in nodes))  # with a round of 4 nodes in their watermark
        with pytest.raises(grpc.aio.AioRpcError, match="target_nodes=9: expected 1 to 8, as in --nnodes"):
            await ask.call("SetOptions", pb.SetOptionsRequest(run_id="job", target_nodes=9), pb.SetOptionsReply)

    play(tmp_path, story)


def test_a_cordoned_host_is_kept_out_but_its_nodes_stay(tmp_path: Any) -> None:
    async def story(ask: Operator, a: WireNode, b: WireNode) -> None:
        reply = await ask.call("Cordon", pb.CordonRequest(host="gpu-1", reason="new disk"), pb.CordonReply)
        assert (list(reply.hosts), reply.durable) == (["gpu-1"], True)
        async with cast(ask.endpoint) as make:
            late, other = make("job", "late", "1:2", host="gpu-1"), make("job", "other", "1:2", host="gpu-2")
            await late.open()
            refused = await late.until(lambda it: it.HasField("removed"))
            assert refused.removed.exit_code == 91
            assert refused.removed.reason.startswith("host gpu-1 is cordoned: new disk, by an operator at ")
            await other.open()
            await other.until(lambda it: it.HasField("waiting"))
            reply = await ask.call("Cordon", pb.CordonRequest(host="gpu-1", lift=True), pb.CordonReply)
            assert list(reply.lifted_ms) == ["gpu-1"]
            again = make("job", "late", "1:2", host="gpu-1")
            await again.open()
            await again.until(lambda it: it.HasField("waiting"))

    play(tmp_path, story)
