"""The client's session with a real gRPC server that sends the replies of the test."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import socket
import time
from typing import Any

import grpc
import pytest

from rdzv.node.agent.model import Assignment, Failure, NodeReport, Offer, Waiting, WorkerGroup
from rdzv.node.connection import session
from rendezvousd.common.model import JobWatermark, WorkerGroupPhase
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.in_thread import in_thread
from tests.support.ports import free_port
from tests.support.wire.scripted_daemon import (
    HEARTBEAT_MS,
    PATIENCE_S,
    ScriptedDaemon,
    attending,
    run,
    until,
    waiting,
)


@pytest.fixture
def patient_session(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the session keep its stream if a reply is late."""
    monkeypatch.setattr(session, "SILENT_SLACK_S", PATIENCE_S)


@pytest.mark.usefixtures("patient_session")
def test_the_first_message_has_everything_and_heartbeats_differ_only_in_their_last_8_bytes() -> None:
    async def story() -> None:
        async with ScriptedDaemon().serving() as daemon, attending(daemon.port) as (_, received):
            await until(lambda: len(daemon.messages) >= 5)
            first, second = daemon.messages[:2]
            assert (first.run_id, first.node_uid, first.node_name, first.submission) == ("job", "u1", "n1", "s")
            assert first.spec.slots == 2
            assert (first.stream_no, first.seq, second.seq) == (1, 1, 2)
            assert not second.HasField("spec")
            assert len({raw[:-8] for raw in daemon.streams[0][1:]}) == 1
            assert received.places[0].explain == "1 of 2 nodes"
            assert isinstance(received.places[0].status, Waiting)

    run(story)


def test_a_change_is_sent_before_the_next_heartbeat_and_flush_waits_for_the_reply() -> None:
    async def story() -> None:
        daemon = ScriptedDaemon()

        def rarely(state: pb.NodeReport) -> pb.DesiredState:
            desired_state = waiting(state)
            desired_state.heartbeat_ms = 3_600_000
            return desired_state

        daemon.answer = rarely
        async with daemon.serving(), attending(daemon.port) as (ours, received):
            await until(lambda: received.places)
            ours.send(NodeReport(leaving="SIGTERM"))
            assert await ours.flush(PATIENCE_S)
            assert daemon.messages[-1].leaving.reason == "SIGTERM"

    run(story)


def test_the_offer_has_the_address_that_faces_the_daemon() -> None:
    async def story() -> None:
        report = NodeReport(offer=Offer(offer_id="o", after="r1", port=4000))
        async with ScriptedDaemon().serving() as daemon, attending(daemon.port, report=report):
            await until(lambda: daemon.messages)
            offer = daemon.messages[0].offer
            assert (offer.offer_id, offer.after_round_uid, offer.address, offer.port) == ("o", "r1", "127.0.0.1", 4000)

    run(story)


@pytest.mark.usefixtures("patient_session")
def test_the_assignment_is_echoed_and_a_failure_keeps_the_age_of_its_first_report() -> None:
    async def story() -> None:
        seat = pb.Assigned(
            round=3, round_uid="r3", group_rank=1, group_size=2, first_rank=2, slots=2, world_size=4, role_first_rank=2,
            role_world_size=4, restart_count=1, max_restarts=3, master_addr="h", master_port=1, master_offer_id="o",
            store_generation="g",
        )  # fmt: skip

        def assigned(state: pb.NodeReport) -> pb.DesiredState:
            desired_state = waiting(state)
            desired_state.assigned.CopyFrom(seat)
            return desired_state

        daemon = ScriptedDaemon()
        daemon.answer = assigned
        async with daemon.serving(), attending(daemon.port) as (ours, received):
            await until(lambda: received.places)
            status = received.places[0].status
            assert isinstance(status, Assignment)
            failure = Failure(
                rank=2, local_rank=0, exit_code=3, signal=0, text="Traceback", ended_at=time.monotonic() - 7
            )
            ours.send(
                NodeReport(
                    worker_group=WorkerGroup(
                        assignment=status, phase=WorkerGroupPhase.FAILED, spawned=True, failures=(failure,)
                    )
                )
            )
            assert await ours.flush(PATIENCE_S)
            ours.send(NodeReport(watermark=JobWatermark(round=3), worker_group=ours._report.worker_group))
            assert await ours.flush(PATIENCE_S)
            reports = [state.worker_group for state in daemon.messages if state.HasField("worker_group")]
            assert reports[0].assignment == seat
            assert (reports[0].phase, reports[0].alive, reports[0].failures[0].exit_code) == (pb.FAILED, 2, 3)
            assert reports[0].failures[0].age_ms >= 7000
            assert reports[-1].failures[0].age_ms == reports[0].failures[0].age_ms

    run(story)


def test_answered_heartbeats_a_silent_daemon_is_left_for_the_next_endpoint_and_streams_are_numbered() -> None:
    async def story() -> None:
        mute, good = ScriptedDaemon(), ScriptedDaemon()
        mute.answer = lambda state: waiting(state) if state.seq == 1 else None
        async with mute.serving(), good.serving(), attending(mute.port, good.port) as (_, received):
            await until(lambda: good.messages)
            assert "silent" in received.away[0]
            assert good.messages[0].stream_no == 2
            assert good.messages[0].spec.slots == 2

    run(story)


def test_a_launcher_that_was_stopped_for_a_while_keeps_its_stream() -> None:
    async def story() -> None:
        async with ScriptedDaemon().serving() as daemon, attending(daemon.port) as (_, received):
            await until(lambda: len(daemon.messages) >= 2)
            time.sleep(20 * HEARTBEAT_MS / 1000)  # noqa: ASYNC251  # stops the session, and the daemon too
            read = len(daemon.messages)
            await until(lambda: len(daemon.messages) >= read + 10)
            assert received.away == []
            assert len(daemon.streams) == 1

    run(story)


def test_before_its_first_reply_a_daemon_receives_changes_and_no_heartbeats() -> None:
    async def story() -> None:
        busy, good = ScriptedDaemon(), ScriptedDaemon()
        busy.answer = lambda state: None
        async with busy.serving(), good.serving(), attending(busy.port, good.port) as (ours, received):
            await until(lambda: busy.messages)
            ours.send(NodeReport(outcome_seen="j"))
            await until(lambda: good.messages)  # several heartbeats later
            assert [state.outcome_seen for state in busy.messages] == ["", "j"]
            assert "silent" in received.away[0]
            await until(lambda: len(good.messages) >= 3)

    run(story)


@pytest.mark.usefixtures("patient_session")
def test_a_broken_stream_is_opened_again() -> None:
    async def story() -> None:
        daemon = ScriptedDaemon()
        daemon.hang_up_after = 2
        async with daemon.serving(), attending(daemon.port) as (_, received):
            await until(lambda: sum(message.seq == 1 for message in daemon.messages) >= 3)
            assert "ended the stream" in received.away[0]
            assert [s.stream_no for s in daemon.messages if s.seq == 1][:3] == [1, 2, 3]

    run(story)


def test_a_daemon_that_starts_later_is_joined() -> None:
    async def story() -> None:
        daemon, port = ScriptedDaemon(), free_port()
        async with attending(port) as (_, received):
            await until(lambda: received.away)
            assert "refused" in received.away[0]
            async with daemon.serving(port):
                await until(lambda: received.places)

    run(story)


@pytest.mark.usefixtures("patient_session")
def test_final_status_codes_are_not_retried_and_others_are() -> None:
    async def story() -> None:
        daemon = ScriptedDaemon()
        daemon.refuse = (grpc.StatusCode.INTERNAL, "too many streams")
        async with daemon.serving(), attending(daemon.port) as (ours, received):
            await until(lambda: len(daemon.streams) >= 2)
            assert "too many streams" in received.away[0]
            daemon.refuse = (grpc.StatusCode.FAILED_PRECONDITION, "nnodes differ")
            await until(lambda: received.refused)
            assert received.refused == ["the daemon refused this node: nnodes differ"]
            assert not await ours.flush(PATIENCE_S), "there is no daemon to receive it"

    run(story)


def named(state: pb.NodeReport) -> pb.DesiredState:
    desired_state = waiting(state)
    desired_state.daemon_id = "d"
    return desired_state


@pytest.mark.usefixtures("patient_session")
def test_a_node_that_was_served_retries_when_a_restarted_daemon_refuses_it() -> None:
    async def story() -> None:
        daemon = ScriptedDaemon()
        daemon.answer = named
        async with daemon.serving(), attending(daemon.port) as (_, received):
            await until(lambda: received.places)
            daemon.refuse = (grpc.StatusCode.INVALID_ARGUMENT, "more nodes than --max-nodes-per-job=1")
            daemon.hang_up_after = len(daemon.streams[0]) + 2
            await until(lambda: received.away and "--max-nodes-per-job" in received.away[-1])
            daemon.refuse = daemon.hang_up_after = None
            before = len(received.places)
            await until(lambda: len(received.places) > before)
            assert not received.refused

    run(story)


class Unlucky:
    """A call that fails while the session cancels it. This happens to one call in a hundred, because gRPC's connection
    timeout equals that of the session."""

    async def read(self) -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        raise ConnectionError("no connection")


def test_a_call_that_fails_while_it_is_cancelled_logs_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "CONNECT_S", 0.01)
    reports: list[dict[str, Any]] = []

    async def story() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.append(context))
        async with attending(free_port()) as (ours, _), grpc.aio.insecure_channel(f"127.0.0.1:{free_port()}") as away:
            with pytest.raises(session._Left, match="no connection within"):
                await ours._first(Unlucky(), away)
        gc.collect()
        # gRPC has one queue for all loops, so the late end of an earlier test's call fails in a callback of this loop.
        assert [it for it in reports if "PollerCompletionQueue" not in it["message"]] == []

    run(story)


def test_the_end_does_not_wait_for_a_silent_peer() -> None:
    """A listener accepts the connection and sends nothing. Neither opening nor closing may hang."""

    async def story() -> None:
        with socket.socket() as hole:
            hole.bind(("127.0.0.1", 0))
            hole.listen()
            hole.settimeout(60)  # nothing else ends a thread
            async with attending(hole.getsockname()[1]):
                accepted, _ = await in_thread(hole.accept)
        accepted.close()
        await until(lambda: asyncio.all_tasks() == {asyncio.current_task()})

    run(story)


def test_a_victim_in_a_large_round_reports_without_a_heartbeat_if_the_round_does_not_break() -> None:
    async def story() -> None:
        def assigned(state: pb.NodeReport) -> pb.DesiredState:
            desired_state = waiting(state)
            desired_state.heartbeat_ms = 3_600_000
            desired_state.assigned.CopyFrom(pb.Assigned(round=1, round_uid="r1", group_size=100, slots=1))
            return desired_state

        daemon = ScriptedDaemon()
        daemon.answer = assigned
        async with daemon.serving(), attending(daemon.port) as (ours, received):
            await until(lambda: received.places)
            victim = Failure(rank=0, local_rank=0, exit_code=1, signal=0, text="closed", ended_at=0.0, victim=True)
            group = WorkerGroup(assignment=received.places[0].status, phase=WorkerGroupPhase.FAILED, failures=(victim,))
            ours.send(NodeReport(worker_group=group), at_once=False)
            await until(lambda: daemon.messages[-1].worker_group.failures)
            assert [failure.text for failure in daemon.messages[-1].worker_group.failures] == ["closed"]

    run(story)


@pytest.mark.parametrize(
    ("details", "line"),
    [
        ("connection attempt timed out before receiving SETTINGS frame", "does not answer; it is frozen"),
        ("Expected SETTINGS frame as the first frame, got frame type 80", "another server answers"),
    ],
)
def test_a_server_that_is_silent_is_not_said_to_answer(details: str, line: str) -> None:
    nothing = grpc.aio.Metadata()
    error = grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, nothing, nothing, f"last error: UNAVAILABLE: {details}")
    assert line in str(session._end(error, session.Endpoint("head", 29400), served=True))
