"""The root cause of a round whose victims do not report at once, with real sessions and agents."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from rdzv.node.agent import facts
from rdzv.node.agent.urgency import SMALL_ROUND_MAX
from rendezvousd.common.model import WorkerGroupPhase
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.bench.attendee import Attendee, attending, until
from tests.support.daemon import daemon
from tests.support.e2e.harness import ask
from tests.support.in_thread import in_thread

NODES = SMALL_ROUND_MAX + 1
VICTIM = "Traceback (most recent call last):\nRuntimeError: Connection closed by peer"


def fail(node: Attendee, *, ago_s: float, signal: int = 0, text: str = "") -> None:
    ended = {"exit_code": int(not signal), "signal": signal, "text": text, "victim": bool(text)}
    node._send(facts.WorkerEnded(round_uid=node.started[-1], local_rank=0, at=time.monotonic() - ago_s, **ended))


async def until_started(nodes: list[Attendee], number: int) -> None:
    def has_started(node: Attendee) -> bool:
        return len(node.started) == number and node._agent.worker_group.phase is WorkerGroupPhase.RUNNING

    await until(lambda: all(map(has_started, nodes)), f"round {number} runs")


def test_the_root_cause_is_the_killed_worker_or_else_the_first_victim_with_its_traceback(tmp_path: Path) -> None:
    async def story(endpoint: str) -> None:
        async with attending([endpoint], NODES) as nodes:
            await until_started(nodes, 1)
            for number, is_killed in ((2, True), (3, False)):
                *victims, first = nodes
                for node in victims:
                    fail(node, ago_s=0.0, text=VICTIM)
                if is_killed:
                    fail(first, ago_s=0.0, signal=9)
                else:
                    fail(first, ago_s=60.0, text=VICTIM)
                await until_started(nodes, number)
                view = await in_thread(ask, endpoint, "GetJob", pb.GetJobRequest(run_id="bench"), pb.JobView)
                cause = view.break_cause
                assert (cause.node_name, cause.failure.text) == (f"n{NODES - 1}", "" if is_killed else VICTIM)

    with daemon(tmp_path, "--heartbeat=60") as served:
        asyncio.run(story(served.endpoint))
