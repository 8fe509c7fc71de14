"""Brings an agent into each phase of a rescue."""

from __future__ import annotations

from rdzv.node.agent.facts import RescueNews, RescueWord, TimePassed
from rdzv.node.agent.model import Cause, JobWork
from rdzv.node.agent.step import wakes_at
from rendezvousd.common.model import RescuePlan
from tests.node.unit.agent.agent_node import GATHERING, AgentSim

TRAINING = "out/.rescue/training"
LOST = "NODE_LOST"


def says(sim, rank, word, number=0, text=""):
    uid = sim.worker_group.round_uid
    return sim.receive(RescueNews(round_uid=uid, local_rank=rank, word=RescueWord(word), number=number, text=text))


def breaks(sim, kind=LOST, *, can_rescue=True, sent_at=None, **plan):
    """Send the desired state of a broken round. Keywords are those of its plan."""
    group = sim.worker_group
    work = JobWork(can_rescue=can_rescue, rescue=RescuePlan(round_uid=group.round_uid, **plan) if plan else None)
    number = group.assignment.round
    return sim.desired_state(GATHERING, watermark=number, cause=Cause(kind=kind), work=work, sent_at=sent_at)


def arm(sim):
    for rank in range(sim.slots):
        says(sim, rank, "armed", text=TRAINING)
    return sim


def armed(**config):
    return arm(AgentSim(watches_work=True, **config).running())


def holding(**config):
    sim = armed(**config)
    breaks(sim)
    says(sim, 0, "holds", 7)
    says(sim, 1, "holds", 8)
    return sim


def writing():
    sim = holding()
    breaks(sim, writer="n")
    return sim


def wakes(sim):
    """Let time pass until the agent's next limit. It must not ask for the same instant again."""
    sim.now = wakes_at(sim.agent)
    orders = sim.receive(TimePassed())
    assert wakes_at(sim.agent) is None or wakes_at(sim.agent) > sim.now
    return orders
