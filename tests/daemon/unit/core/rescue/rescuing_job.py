"""Brings a simulated job into each phase of a rescue."""

from __future__ import annotations

from rendezvousd.common.model import Rescue, RescueState
from rendezvousd.core.rescue import rescue
from tests.support.job_sim import JobSim
from tests.support.work import work_with

NONE, ARMED, HOLDS, WRITES, SAVED, FAILED = RescueState


def reports(sim, node, state, step=0, text="", busy="", **more):
    node.work = work_with(rescue=Rescue(state=state, step=step, text=text, **more), busy=busy)
    sim.report(node)


def armed(names="abc"):
    sim = JobSim(f"1:{len(names)}", max_restarts=3)
    nodes = sim.run(*names)
    for node in nodes:
        reports(sim, node, ARMED)
    return sim, *nodes


def writer(sim):
    plan = rescue.plan_of(sim.job)
    return plan.writer if plan is not None else ""
