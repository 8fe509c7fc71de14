"""The launcher's side of recovery inside the process, with sockets in place of workers."""

from __future__ import annotations

import asyncio
import os
import socket
from typing import Any

from rdzv.bare.wire import Channel
from rdzv.node.agent.facts import LinkClosed, LoopChanged, TimePassed
from rdzv.node.agent.model import RESTART_REQUESTED, Cause, LoopPhase
from rdzv.node.agent.orders import Dismiss, Exit, GiveUp, LeaveRound, PeerFinished, Spawn, Stop
from rdzv.node.agent.step import wakes_at
from rdzv.node.launcher.survivors import Survivors
from rendezvousd.common import aio
from tests.node.unit.agent.agent_node import GATHERING, AgentSim, only

PAUSE_S, LIMIT_S = 0.01, 60.0


class FakeWorker:
    """The other end of a worker's socket."""

    def __init__(self, survivors: Survivors, local_rank: int, **env: str) -> None:
        (fd,) = survivors.connect("r1", local_rank, env)
        self._channel = Channel(socket.socket(fileno=os.dup(fd)))
        survivors.connected()

    def reports(self, word: str) -> None:
        self._channel.post({"is": word, "round": ""})

    async def receives(self) -> dict[str, Any]:
        async with aio.timeout(LIMIT_S):
            while True:
                if frames := self._channel.receive():
                    return frames[0][0]
                await asyncio.sleep(PAUSE_S)

    def dies(self) -> None:
        self._channel.close()


def test_messages_become_facts_and_orders_become_messages():
    async def story():
        found = asyncio.Queue()
        survivors = Survivors(found.put_nowait)
        worker = FakeWorker(survivors, 0, RANK="0", OLD="x", SAME="s")
        worker.reports("out")
        assert await found.get() == LoopChanged(round_uid="r1", local_rank=0, phase=LoopPhase.OUT)
        survivors.begin_round("r2", {0: {"RANK": "1", "SAME": "s"}})
        assert await worker.receives() == {"do": "form", "round": "r2", "set": {"RANK": "1"}, "unset": ["OLD"]}
        assert await found.get() == LoopChanged(round_uid="r2", local_rank=0, phase=LoopPhase.IN)
        survivors.ended("r1", 0)  # that was another worker
        for order, message in (
            (LeaveRound(frozenset({0, 1})), {"do": "break", "round": "r2"}),
            (PeerFinished(frozenset({0})), {"do": "finished", "round": "r2"}),
            (Dismiss(), {"do": "end", "text": ""}),
        ):
            survivors.execute(order)
            assert await worker.receives() == message
        worker.dies()
        assert await found.get() == LinkClosed(local_rank=0)

    asyncio.run(story())


def moves(sim, rank, word, text=""):
    return sim.receive(LoopChanged(round_uid="r1", local_rank=rank, phase=LoopPhase(word), text=text))


def node(*words, **config):
    sim = AgentSim(len(words), in_process=True, **config).running()
    for rank, word in enumerate(words):
        moves(sim, rank, word)
    return sim


def test_workers_that_leave_the_round_go_on_also_one_that_has_just_reached_its_loop():
    sim = node("in", "starts", "starts")
    assert only(sim.desired_state(GATHERING, watermark=1), LeaveRound).local_ranks == {0}
    assert moves(sim, 1, "in") == [LeaveRound(frozenset({1}))]
    assert moves(sim, 0, "out") == []
    sim.now += 4
    stop = only(moves(sim, 1, "out"), Stop)
    assert (stop.survivors, stop.grace_s) == ({0, 1}, 26)
    moves(sim, 2, "out")  # too late
    sim.gone()
    sim.opened()
    assert only(sim.seat(2), Spawn).survivors == {0, 1}


def test_only_workers_that_take_part_are_waited_for_and_then_killed():
    sim = node("starts", "in", "done", "in")
    sim.desired_state(GATHERING, watermark=1)
    assert sim.receive(LinkClosed(local_rank=3)) == []
    sim.now = wakes_at(sim.agent)
    line, stop = sim.receive(TimePassed())
    assert line.text == "local rank 1 is replaced: still in the round after 10 s (--inprocess-timeout)"
    assert (stop.given_up, stop.survivors, stop.grace_s) == ({1}, set(), 20)


def test_workers_are_dismissed_if_an_operator_wants_new_ones():
    orders = node("in", "out").desired_state(GATHERING, watermark=1, cause=Cause(kind=RESTART_REQUESTED))
    assert Dismiss() in orders
    assert not only(orders, Stop).survivors


def test_a_worker_learns_that_another_one_of_its_round_has_finished():
    assert only(node("in", "done").ended(1), PeerFinished).local_ranks == {0}


def test_a_node_leaves_with_a_process_that_is_never_replaced_and_does_not_kill_it():
    sim = node("in", never_replaced=True)
    sim.desired_state(GATHERING, watermark=1)
    sim.now = wakes_at(sim.agent)
    orders = sim.receive(TimePassed())
    assert (only(orders, GiveUp).local_ranks, only(orders, Stop).given_up) == ({0}, set())
    assert only(sim.gone(), Exit).text == "left the job: its process has not left the round within 10 s"
