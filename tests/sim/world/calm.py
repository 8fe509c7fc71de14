"""Plans with only such events as stock torchrun sits out, and the invariant "Silence" for them.

The workers have their own link, so only a freeze stalls the training.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING

from tests.sim.world.plan import Fault, Plan, Wide

if TYPE_CHECKING:
    from tests.sim.world.jobs import JobRun
    from tests.sim.world.training import Worker

FIRST_AT_S = 20.0  # the first round trains by then
CHEAP_BREAK_S = 3.0  # a job that loses little in a break may end a stall of a lease, less two heartbeats


def calm(plan: Plan, chance: random.Random) -> Plan:
    """Return a plan with cuts and freezes of 2 to 40 s: of one node, of half of them, of all, or of the head host."""
    names = [f"{plan.names}{number}" for number in range(plan.nodes)]
    faults = []
    at = FIRST_AT_S
    for _ in range(chance.randint(1, 3)):
        what = chance.choice(("link", "link", "deaf", "freeze", "freeze", "suspend", "starve"))
        half = chance.sample(names, max(1, plan.nodes // 2))
        machines = names if what == "suspend" else chance.choice((half[:1], half, ["d0"]))
        for_s = chance.uniform(2.0, chance.choice((8.0, 40.0)))
        faults.append(Fault(at, what, ",".join(machines), for_s=for_s))
        at += for_s + chance.uniform(12.0, 20.0)
    recovery = chance.choice(("none", "none", "rescue", "in process"))
    wide = Wide(
        is_calm=True,
        join_s=600.0,
        quiet_at_s=at,
        hosted=not plan.members and plan.nodes > 1 and chance.random() < 0.5,
        rescue=float(recovery == "rescue"),
        survive=float(recovery == "in process"),
        reports_steps=recovery != "none" or chance.random() < 0.5,
    )
    return replace(
        plan,
        mode="liveness",
        size=f"{chance.randint(1, plan.nodes)}:{plan.nodes}",
        work_s=chance.uniform(faults[-1].at, at),  # it may end during the last event
        loss=0.0,
        arrivals_s=(0.0,) * plan.nodes,
        faults=tuple(faults),
        wide=wide,
    )


def check_restart(job: JobRun, worker: Worker) -> None:
    """Check that a worker of a calm plan starts or is stopped only if a break was cheap, and the steps had stalled."""
    wide = job.plan.wide
    if not wide.is_calm or job.world.now < FIRST_AT_S:
        return
    is_cheap = wide.rescue or wide.survive
    if not is_cheap or job.training.longest_stall_s < CHEAP_BREAK_S:
        job.world.fail("Silence", f"{worker} starts or is stopped, although its job was only silent")
