"""A node's part in an agreed stop: it asks its workers, tells them when to stop, and leaves if it is drained."""

from __future__ import annotations

import pytest

from rdzv.node.agent.facts import (
    DaemonAway,
    DrainRequested,
    LeaveRequested,
    Signalled,
    StopPromised,
    TimePassed,
    WorkersGone,
)
from rdzv.node.agent.membership.drains import GATE_S, SLACK_S
from rdzv.node.agent.messages import WENT_ON
from rdzv.node.agent.model import AgreedStop, Removed
from rdzv.node.agent.orders import Exit, OpenGate, PrepareStop, Stop, StopAt
from rdzv.node.agent.step import report, wakes_at
from rendezvousd.common.model import StopPromise, WorkerGroupPhase
from tests.node.unit.agent.agent_node import AgentSim, none, only

pytestmark = pytest.mark.smoke

WANTED = AgreedStop(call=0, reason="node b is drained")


def asked() -> AgentSim:
    """Return a node whose workers have promised to stop at call 8."""
    sim = AgentSim().running()
    assert PrepareStop("r1") in sim.seat(1, agreed_stop=WANTED)
    sim.receive(StopPromised(round_uid="r1", call=8))
    return sim


def test_workers_stop_at_the_agreed_call_and_the_node_is_ready_for_the_next_round() -> None:
    sim = asked()
    assert report(sim.agent).worker_group is not None
    assert not any(isinstance(order, StopAt) for order in sim.seat(1, agreed_stop=WANTED)), "others have not promised"
    assert StopAt("r1", 9) in sim.seat(1, agreed_stop=AgreedStop(call=9))
    assert not any(isinstance(order, StopAt) for order in sim.seat(1, agreed_stop=AgreedStop(call=9))), "told once"
    sim.ended(0, stopped=True)
    sim.ended(1, stopped=True)
    group = report(sim.agent).worker_group
    assert group is not None
    assert group.phase is WorkerGroupPhase.DRAINED
    assert any(isinstance(order, Stop) for order in sim.last), "leftovers of the workers"


def test_workers_that_finish_by_themselves_have_succeeded() -> None:
    sim = asked()
    sim.ended(0)
    sim.ended(1)
    group = report(sim.agent).worker_group
    assert group is not None
    assert group.phase is WorkerGroupPhase.SUCCEEDED


def test_workers_that_had_finished_before_do_not_keep_the_others_waiting() -> None:
    sim = AgentSim().running()
    sim.ended(0)
    sim.ended(1)
    assert any(isinstance(order, Stop) for order in sim.last), "leftovers of the workers"
    sim.seat(1, agreed_stop=WANTED)
    group = report(sim.agent).worker_group
    assert group is not None
    assert (group.phase, group.promise) == (WorkerGroupPhase.SUCCEEDED, StopPromise(call=1))


def test_workers_that_are_being_started_have_nothing_to_save() -> None:
    sim = AgentSim()
    sim.opened()
    sim.seat(1, agreed_stop=WANTED)
    group = report(sim.agent).worker_group
    assert group is not None
    assert group.promise == StopPromise(refusal="its workers were still being started")


def test_workers_go_on_if_no_daemon_answers() -> None:
    sim = asked()
    sim.receive(DaemonAway(text="refused"))
    assert wakes_at(sim.agent) == sim.now + GATE_S
    sim.now += GATE_S
    assert OpenGate("r1") in sim.receive(TimePassed())
    assert PrepareStop("r1") in sim.seat(1, agreed_stop=AgreedStop(call=9)), "the next daemon asks again"
    sim.receive(StopPromised(round_uid="r1", call=10))
    group = report(sim.agent).worker_group
    assert group is not None
    assert group.promise == StopPromise(refusal=WENT_ON), "the others have stopped at call 9"


def test_a_drained_node_exits_with_the_code_that_the_daemon_chooses() -> None:
    sim = AgentSim().running()
    sim.receive(DrainRequested(reason="got SIGTERM", grace_s=60.0))
    assert report(sim.agent).drain == ("got SIGTERM", 60.0)
    assert not any(isinstance(order, Stop) for order in sim.last)
    sim.desired_state(Removed(by="n", reason="got SIGTERM", exit_code=93), watermark=1)
    (end,) = [order for order in sim.receive(WorkersGone(round_uid="r1")) if isinstance(order, Exit)]
    assert (end.code, end.text) == (93, "left the job: got SIGTERM")


@pytest.mark.parametrize("impatient", [True, False])
def test_a_node_leaves_without_an_agreement_after_the_grace_or_a_second_signal(impatient: bool) -> None:
    sim = AgentSim().running()
    sim.receive(DrainRequested(reason="got SIGTERM", grace_s=60.0))
    sim.receive(DaemonAway(text="refused"))
    if impatient:
        sim.receive(LeaveRequested(signal=15, reason="got SIGTERM"))
    else:
        sim.now += 60.0 + SLACK_S
        sim.receive(TimePassed())
    assert any(isinstance(order, Stop) for order in sim.last)
    (end,) = [order for order in sim.receive(WorkersGone(round_uid="r1")) if isinstance(order, Exit)]
    assert end.code == (143 if impatient else 93)


def test_a_node_that_no_daemon_has_answered_leaves_at_once() -> None:
    sim = AgentSim()
    orders = sim.receive(DrainRequested(reason="got SIGTERM", grace_s=60.0))
    assert [order.code for order in orders if isinstance(order, Exit)] == [93]


@pytest.mark.parametrize("drains", [{10}, {10, 15}])
@pytest.mark.parametrize("by", [DrainRequested(reason="notice", grace_s=60.0), Signalled(signal=10), None])
def test_only_a_second_sigterm_interrupts_a_save(by, drains):
    sim = AgentSim(drain_signals=frozenset(drains)).running()
    if by is None:
        sim.desired_state(sim.worker_group.assignment, valid="r1", watermark=1, agreed_stop=AgreedStop(call=0))
    else:
        sim.receive(by)
    assert none(sim.receive(Signalled(signal=15)), Stop)
    assert report(sim.agent).drain is not None
    assert only(sim.receive(Signalled(signal=15)), Stop).grace_s == 30
    assert only(sim.gone(), Exit).code == 143
