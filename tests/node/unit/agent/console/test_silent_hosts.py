"""The events about a lasting silence name each host once, so that a command can order a spare."""

import pytest
from msgspec.structs import replace

from rdzv.node.agent.console import events
from rdzv.node.agent.model import JobWork
from rendezvousd.common.alert_kinds import SILENCE
from rendezvousd.common.hosts import Hosts
from rendezvousd.common.vitals import Alert
from tests.node.unit.agent.agent_node import AgentSim

pytestmark = pytest.mark.smoke


def test_each_silent_host_is_named_once():
    agent = AgentSim().running().agent.with_diagnosis(alerts_printed=(Alert(SILENCE, "node b is silent", 1),))
    seen = events.NodeEventsSeen()
    named = []
    for silent in (("b",), ("b",), ("b", "c"), ("c",)):
        desired = replace(agent.desired_state, work=JobWork(hosts=Hosts(silent=silent)))
        seen, found = events.find(seen, replace(agent, desired_state=desired), 0.0)
        named += [(event.text, event.hosts) for event in found]
    assert named == [("node b is silent", ("b",)), ("host c is silent", ("c",))]
