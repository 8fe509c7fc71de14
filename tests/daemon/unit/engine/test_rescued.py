"""People learn what was rescued of each round, and the true reason why a round goes back (Going back, History)."""

from __future__ import annotations

import pytest

from rdzv.node.agent import model
from rdzv.node.agent.facts import WorkersGone
from rdzv.node.agent.step import report
from rdzv.node.connection import convert as of_node
from rendezvousd.common.model import Rescued
from rendezvousd.core.status.history import JobEventKind, what_happened
from rendezvousd.core.work import Reached
from rendezvousd.engine.timeline import Timeline
from rendezvousd.rpc import convert_work, replies
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.node.unit.agent.agent_node import GATHERING, AgentSim
from tests.node.unit.agent.rescuing_node import armed, breaks, says, writing
from tests.support.job_sim import JobSim
from tests.support.work import work_with

pytestmark = pytest.mark.smoke

SAVED = Rescued(saved=True, step=8, was_tried=True)
FULL = Rescued(why_not="the disk is full", was_tried=True)
TORN = Rescued(why_not="the step was not finished")


def after_round(*rescued, **more):
    """Return a job in round 2, and its state and nodes in round 1. These have reported this of their rescue."""
    sim = JobSim("2", max_restarts=3)
    nodes = sim.run("a", "b")
    first = sim.job
    for node, it in zip(nodes, rescued, strict=True):
        node.rescue_wire, node.work = 2, work_with(rescued=it, reached=Reached(1, True, 8), **more)
        sim.report(node)
    sim.restart()
    sim.exchange()
    assert sim.round.number == 2
    return sim, first, *nodes


@pytest.mark.parametrize(
    ("rescued", "text"),
    [
        ((SAVED, FULL), "step 8 was rescued"),
        ((TORN, Rescued(saved=True, was_tried=True)), "step 8 was rescued"),
        ((TORN, FULL), "nothing was rescued: the disk is full"),
        ((TORN, Rescued()), "nothing was rescued: the step was not finished"),
        ((Rescued(), Rescued()), "nothing was rescued: no surviving worker was in a training that can be rescued"),
    ],
)
def test_history_the_events_the_page_and_a_round_that_goes_back_have_the_rescue(rescued, text):
    sim, first, a, _ = after_round(*rescued)
    [broke] = [it for it in what_happened(first, sim.job, ()) if it.kind is JobEventKind.ROUND_BROKE]
    assert broke.text.endswith(f"; {text}")
    timeline = Timeline()
    for job in (first, sim.job):
        timeline.follow(job, 0.0)
    assert [it.rescue for it in timeline.rounds.values()] == [text, ""]
    a.work = work_with(went_back=(8, 0))
    sim.report(a)
    assert sim.job.status.went_back.startswith(f"round 2 went back from step 8 to step 0; {text}")


@pytest.mark.parametrize("order", [1, -1])
def test_going_back_has_the_reason_of_a_worker_on_any_node(order):
    sim, _, a, b = after_round(SAVED, Rescued())
    a.work, b.work = work_with(went_back=(8, 0)), work_with(not_resumed="the rescue is damaged")
    for node in (a, b)[::order]:
        sim.report(node)
    assert sim.job.status.went_back == "round 2 went back from step 8 to step 0; the rescue is damaged"


def test_what_a_node_knows_of_its_rescue_reaches_the_daemon():
    sim = writing()
    says(sim, 0, "not resumed", text="it is another training")
    says(sim, 1, "saved", text="rank 1 has rescued step 8")
    work = convert_work.read_work(of_node._work_pb(report(sim.agent).work))
    assert (work.for_rescue.rescued, work.for_status.not_resumed) == (SAVED, "it is another training")


def test_a_node_reports_why_it_has_no_rescue_and_not_the_rescue_of_an_earlier_training():
    sim = armed()
    says(sim, 0, "saved")
    breaks(sim)
    for rank in (0, 1):
        says(sim, rank, "holds nothing", text=TORN.why_not)
    assert report(sim.agent).work.rescuing.rescued == TORN


@pytest.mark.parametrize(
    ("words", "is_done", "after_step"),
    [
        (["advanced"], False, 8),
        (["advanced"], True, None),
        (["advanced", "armed"], False, None),
        (["advanced", "armed", "advanced"], False, 8),
        ([], True, 8),  # it has no rescue, so it is repeated
    ],
)
def test_going_back_compares_no_steps_after_the_end_of_a_training(words, is_done, after_step):
    sim = armed()
    for word in words:
        says(sim, 0, word, text="the next training")
    for rank in (0, 1):
        says(sim, rank, "disarmed")
    breaks(sim)
    sim.receive(WorkersGone(round_uid="r1", reached=8, is_done=is_done))
    assert report(sim.agent).work.rescuing.ended_round == (after_step is None)
    assert sim.running(2).worker_group.after_step == after_step


def test_going_back_a_new_node_learns_of_the_end_of_a_training():
    job = after_round(Rescued(), Rescued(), ended_round=1)[0].job
    replies.add_work(message := pb.DesiredState(), job)
    work = of_node._job_work(message.work)
    assert work == model.JobWork(reached=(1, 8), ended_round=1)
    sim = AgentSim()
    sim.desired_state(GATHERING, watermark=1)
    sim.opened()
    sim.seat(2, work=work)
    assert sim.worker_group.after_step is None
