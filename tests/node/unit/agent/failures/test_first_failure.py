"""A stop waits briefly if only victims have failed, because the worker that failed first may still be exiting."""

from __future__ import annotations

import pytest

from rdzv.node.agent.facts import Signalled, TimePassed, WorkerEnded
from rdzv.node.agent.model import Cause
from rdzv.node.agent.orders import Stop
from rdzv.node.agent.step import wakes_at
from tests.node.unit.agent.agent_node import GATHERING, AgentSim, none, only

pytestmark = pytest.mark.smoke


@pytest.fixture
def sim():
    sim = AgentSim(3, waits_for_first_failure=True).running()
    assert none(
        sim.receive(WorkerEnded(round_uid="r1", local_rank=0, exit_code=1, signal=0, at=sim.now, victim=True)), Stop
    )
    sim.now += 1
    return sim


def test_the_failure_that_ends_later_is_reported_on_this_node_and_on_another(sim):
    other = AgentSim(waits_for_first_failure=True).running()
    cause = Cause(kind="WORKER_FAILED", failure=sim.worker_group.failures[0])
    for node in (sim, other):
        assert none(node.desired_state(GATHERING, watermark=1, cause=cause), Stop)
        only(node.ended(1, 1), Stop)
        assert [it.local_rank for it in node.worker_group.failures if not it.victim] == [1]


@pytest.mark.parametrize(("is_stopped", "kind"), [(False, "alone"), (True, "")])
def test_a_victim_was_alone_if_a_peer_then_finishes_by_itself(sim, is_stopped, kind):
    if is_stopped:
        sim.now = wakes_at(sim.agent)
        only(sim.receive(TimePassed()), Stop)
    sim.ended(1)
    assert [it.kind for it in sim.worker_group.failures] == [kind]


def test_the_wait_is_short_and_a_part_of_the_grace(sim):
    sim.now = wakes_at(sim.agent)
    assert only(sim.receive(TimePassed()), Stop).grace_s == 28
    assert wakes_at(sim.agent) is None


def test_a_better_cause_ends_the_wait(sim):
    assert only(sim.desired_state(GATHERING, watermark=1, cause=Cause(kind="NODE_LOST")), Stop).grace_s == 29


def test_a_signal_ends_the_wait(sim):
    assert only(sim.receive(Signalled(signal=2)), Stop).signal == 2
