"""What operators find in the log of a real daemon."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import daemon
from tests.support.wire.node import WireNode, arrive, cast
from tests.support.wire.operator_calls import Operator

Story = Callable[[Callable[..., WireNode], Operator], Any]


def play(tmp_path: Path, story: Story, *options: str) -> list[str]:
    """Return the log of the daemon without times and ports."""

    async def scene(endpoint: str) -> None:
        async with cast(endpoint) as make, grpc.aio.insecure_channel(endpoint) as channel:
            await story(make, Operator(channel))

    with daemon(tmp_path, *options) as served:
        asyncio.run(scene(served.endpoint))
    lines = served.text().splitlines()
    return [re.sub(r"(ipv4:127\.0\.0\.1):\d+", r"\1:PORT", line.partition("Z ")[2]) for line in lines]


def test_arriving_and_leaving_nodes_are_named_even_if_their_names_differ_in_one_digit(tmp_path: Path) -> None:
    async def story(make: Callable[..., WireNode], _: Operator) -> None:
        one, two, other = make("job", "gpu-1", "3"), make("job", "gpu-2", "3"), make("job", "gpu-3", "4")
        await arrive(one)
        await one.until(lambda desired_state: desired_state.explain.startswith("1 of 3"))
        await arrive(two)
        for node in (one, two):
            await node.until(lambda desired_state: desired_state.explain.startswith("2 of 3"))
        await other.open()
        await other.until(lambda desired_state: desired_state.HasField("removed"))
        await two.close()
        await one.until(lambda desired_state: desired_state.explain.startswith("1 of 3"))
        one.state.leaving.reason = "got SIGTERM"
        await one.report()
        await one.until(lambda desired_state: desired_state.HasField("removed"))

    lines = play(tmp_path, story)
    wanted = [
        "info job_log: node gpu-1 joins from 127.0.0.1 run_id=job",
        "info job_log: node gpu-2 joins from 127.0.0.1 run_id=job",
        "info job_log: node gpu-3 is refused: --nnodes is 3 in this job, 4 on this node; "
        "give all nodes of the job the same options run_id=job",
        "info job_log: node gpu-2 is lost: its connection broke run_id=job",
        "info job_log: node gpu-1 has left: got SIGTERM run_id=job",
    ]
    assert [line for line in lines if ": node " in line] == wanted
    counts = [line.partition(" joined")[0] for line in lines if " nodes joined" in line]
    assert counts[:3] == [f"info job_log: {count} of 3 nodes" for count in (1, 2, 1)], "a countdown is no change"


def test_the_log_has_the_caller_of_each_operator_request(tmp_path: Path) -> None:
    async def story(make: Callable[..., WireNode], ask: Operator) -> None:
        a, b = make("job", "a", "1:2"), make("job", "b", "1:2")
        await arrive(a, b)
        await asyncio.gather(a.assigned(), b.assigned())
        await ask.call("Restart", pb.RestartRequest(run_id="job", reason="new data"), pb.RestartReply)
        await ask.call(
            "RemoveNode", pb.RemoveNodeRequest(run_id="job", node_name="b", reason="hot"), pb.RemoveNodeReply
        )
        await ask.call("Close", pb.CloseRequest(run_id="job"), pb.CloseReply)

    lines = play(tmp_path, story)
    assert [line for line in lines if " calls " in line] == [
        "info rpc.operator: ipv4:127.0.0.1:PORT calls Restart: new data run_id=job",
        "info rpc.operator: ipv4:127.0.0.1:PORT calls RemoveNode for node b: hot run_id=job",
        "info rpc.operator: ipv4:127.0.0.1:PORT calls Close run_id=job",
    ]


def test_a_job_beyond_the_limit_is_logged_once_however_often_it_tries(tmp_path: Path) -> None:
    async def story(make: Callable[..., WireNode], _: Operator) -> None:
        await arrive(first := make("first", "a", "2"))
        await first.until(lambda desired_state: bool(desired_state.explain))
        for run_id in ("second", "third", "second", "second"):
            late = make(run_id, "b", "2")
            await late.open()  # another message could meet the end of the stream, which hides the reason
            assert "--max-jobs" in str((await late.ended()).details())

    lines = play(tmp_path, story, "--max-jobs=1")
    text = "warning job_limit: the job is refused for now: this daemon serves 1, its limit (--max-jobs)"
    assert [line for line in lines if "job_limit" in line] == [f"{text} run_id=second", f"{text} run_id=third"]


def test_at_level_debug_the_log_has_the_reports_of_nodes(tmp_path: Path) -> None:
    async def story(make: Callable[..., WireNode], _: Operator) -> None:
        await arrive(a := make("job", "a", "1"))
        await a.assigned()
        await a.hold(pb.FAILED, 0, pb.Failure(exit_code=3))
        await a.until(lambda desired_state: desired_state.HasField("ended"))

    lines = play(tmp_path, story, "--log-level=debug")
    reports = [line.partition("node a reports: ")[2] for line in lines if " reports: " in line]
    assert reports[0] == "no workers, no store run_id=job"
    assert "store at 10.9.8.7 port 4321 after no round run_id=job" in reports
    assert any(report.startswith("round 1 failed, 0 alive, 1 failed") for report in reports)
