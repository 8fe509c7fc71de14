"""Let the nodes of a JobSim report vitals, as their launchers would."""

from __future__ import annotations

from itertools import count

from msgspec.structs import replace

from rendezvousd.common.model import NOT_FINITE, Rescue, RescueState
from rendezvousd.common.vitals import RankSpeed, RefusedUpdate, ReplicaSum, Vitals
from rendezvousd.core.work import Work
from tests.support.job_sim import failure
from tests.support.work import work_with

_windows = count(1)


def members(sim):
    return [sim.node(seat.uid) for seat in sim.round.seats]


def measures(sim, node, **vitals):
    node.work = work_with(node.work, vitals=Vitals(**vitals))
    sim.report(node)


def refuse(sim, step, origins=()):
    """All workers refuse an update, and the job does what follows."""
    nodes = members(sim)
    for rank, node in enumerate(nodes):
        node.fail(sim.now, failure(rank, 94, kind=NOT_FINITE, likely_secondary=rank not in origins), alive=1)
        it = RefusedUpdate(rank=rank, step=step, is_origin=rank in origins, batch=f"the samples {rank}")
        measures(sim, node, refused=(it,))
    sim.exchange()
    for node in nodes:
        node.work = Work()


def sums(sim, step, *values, heals=True, groups=None):
    for rank, (node, value) in enumerate(zip(members(sim), values, strict=True)):
        it = ReplicaSum(rank=rank, step=step, value=value, heals=heals, group=groups[rank] if groups else 0)
        measures(sim, node, sums=(it,))


def window(sim, *, armed=True, on_gpu=False, **of_rank_1):
    """All workers report a window of their steps."""
    sim.wait(15)
    for rank, node in enumerate(members(sim)):
        usual = RankSpeed(rank=rank, window=next(_windows), own=0.2, data=0.05, probe_ns=100, on_gpu=on_gpu)
        node.work = work_with(rescue=Rescue(state=RescueState.ARMED if armed else RescueState.NONE))
        measures(sim, node, speeds=(replace(usual, **of_rank_1) if rank == 1 else usual,))


def let_go(sim):
    """No worker is busy, so a swap can happen."""
    for node in members(sim):
        node.work = work_with(node.work, answers=True, rescue=Rescue())
    sim.exchange()
