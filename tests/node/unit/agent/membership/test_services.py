"""What a node does differently if it runs a service."""

from __future__ import annotations

import signal

import pytest
from msgspec.structs import replace

from rdzv.node.agent.facts import DaemonAway, TimePassed, WorkersStarted
from rdzv.node.agent.model import AgreedStop, Ended, JobWork
from rdzv.node.agent.orders import CollectEvidence, Exit, PrepareStop, ReachMaster, Spawn, Stop
from rendezvousd.common.exit_codes import RUN_AGAIN
from rendezvousd.common.model import Outcome
from rendezvousd.common.services import ServiceHosts
from tests.node.unit.agent.agent_node import AgentSim, none, only

pytestmark = pytest.mark.smoke


def serving(host_seat=0, **more):
    node = AgentSim(slots=1, service="gen", has_services=True)
    node.opened()
    seat = node.assignment(2, master=False)
    seat = replace(seat, service="gen", services=(ServiceHosts("gen", ("x",)),), host_seat=host_seat)
    orders = node.desired_state(seat, valid="r2", watermark=2, **more)
    only(orders, Spawn)
    assert none(orders, ReachMaster)
    node.receive(WorkersStarted(round_uid="r2"))
    return node


def test_a_service_shows_its_stack_and_takes_no_part_in_stops_and_steps():
    node = serving(hang_check=1, agreed_stop=AgreedStop(call=0), work=JobWork(reached=(1, 50)))
    assert none(node.orders, PrepareStop)
    assert not none(node.orders, CollectEvidence), "for rdzvctl stacks"
    assert (node.worker_group.promise, node.worker_group.after_step) == (None, None)


def test_a_service_gets_sigterm_at_the_end_and_its_launcher_exits_with_the_code_of_the_job():
    node = serving()
    orders = node.desired_state(Ended(outcome=Outcome.FAILED, exit_code=5, may_exit=True), watermark=2)
    assert only(orders, Stop).signal == signal.SIGTERM
    node.ended(0, signal=signal.SIGTERM)
    assert only(node.gone(), Exit).code == 5


def test_a_service_that_has_exited_with_0_claims_no_success_without_a_daemon():
    node = serving()
    node.ended(0)
    node.gone()
    node.receive(DaemonAway(text="refused"))
    node.now += 600
    assert only(node.receive(TimePassed()), Exit).code == RUN_AGAIN


def test_a_service_outlives_only_a_daemon_that_no_member_has_hosted():
    for host_seat, is_stopped in ((0, False), (1, True)):
        node = serving(host_seat)
        node.receive(DaemonAway(text="refused"))
        node.now += 600
        assert none(node.receive(TimePassed()), Stop) != is_stopped
