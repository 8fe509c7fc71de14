"""Jobs with node multiples, segments and GPUs that break: their plans, their hardware, and their invariants."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from rdzv.node.agent.hardware_readings import GpuReading, HardwareReading
from tests.sim.world.nodes import NodeMachine, current_node
from tests.sim.world.plan import Fault, Plan, Shape
from tests.sim.world.round_record import ObservedRound

if TYPE_CHECKING:
    from tests.sim.world.checker import HistoryChecker

# --nnodes, --node-multiple, --segment-size, and the rack of each planned node.
SHAPES = [
    ("2:4", 1, 0, "ABABA"),
    ("2:4", 2, 0, "AABBA"),
    ("3:6", 3, 0, "AAABBB"),
    ("2:4", 1, 2, "ABABA"),
    ("2:6", 1, 2, "ABAABB"),
    ("4", 4, 2, "ABBAAB"),
]
QUERY_S = (0.001, 0.001, 0.3, 1.9)
OFF_THE_BUS = 79
SIGABRT = 6
# For this long after a GPU is repaired, a daemon may still count its node among those that fail the check.
STALE_S = 60.0


def shaped(plan: Plan, chance: random.Random) -> Plan:
    """Return the plan with more nodes, in racks, whose GPUs break."""
    size, multiple, segment, racks = chance.choice(SHAPES)
    more, split = len(racks) - plan.nodes, plan.nodes
    faults = list(plan.faults)
    for _ in range(chance.choice((1, 2, 4))):
        what, node = chance.choice(("gpu", "gpu", "kill")), f"n{chance.randrange(len(racks))}"
        at = chance.choice((0.0, *(chance.uniform(0.0, 20.0) for _ in range(4))))
        faults.append(Fault(at, what, node, "", chance.choice((3.0, 12.0, 30.0))))
    return replace(
        plan,
        nodes=len(racks),
        size=size,
        arrivals_s=plan.arrivals_s + tuple(chance.choice((1.0, 8.0)) * chance.random() for _ in range(more)),
        clocks=(*plan.clocks[:split], *((chance.uniform(0.0, 1e5), 1.0) for _ in range(more)), *plan.clocks[split:]),
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
        wide=replace(plan.wide, shape=Shape(multiple, segment, racks, has_labels=chance.random() < 0.5)),
    )


class Gpus:
    """Simulates health.gpus.Gpus, with one GPU."""

    driver = ""

    def __init__(self, *_: object) -> None:
        self._node = current_node()
        self._shapes: Shapes = self._node.checker.shapes

    async def listen(self) -> None:
        self._shapes.xids.discard(self._node.name)

    async def release(self) -> None:
        pass

    async def read(self) -> HardwareReading:
        name, shapes = self._node.name, self._shapes
        await asyncio.sleep(self._node.chance.choice(QUERY_S))
        xids = (("GPU 0", OFF_THE_BUS),) if name in shapes.xids else ()
        shapes.xids.discard(name)
        trouble = "is lost" if shapes.is_broken(name) else ""
        return HardwareReading(gpus={0: GpuReading(name="GPU 0", trouble=trouble, domain=shapes.rack(name))}, xids=xids)

    read_afresh = read


def patches(plan: Plan) -> list[tuple[Any, str, Any]]:
    """Return the replacements for functions that use the machine: (where, name, what)."""
    from rdzv.node.launcher.health import checks

    return [(checks, "Gpus", Gpus), (checks, "has_nvidia_driver", lambda _: plan.wide.shape is not None)]


class Shapes:
    """The true state of the GPUs of one job, and the invariants Shape and Health."""

    def __init__(self, checker: HistoryChecker) -> None:
        self._checker, self._world = checker, checker.world
        self._shape = checker.job.plan.wide.shape
        self.xids: set[str] = set()  # hosts with an event that no check has read
        self._broken: dict[str, tuple[float, float]] = {}  # by host: from and until when
        self._idle_at: dict[str, float] = {}  # by host: its launcher began, or its workers last acted
        self._victims: list[Any] = []  # workers that a GPU has ended

    def rack(self, node: str) -> str:
        """Return the rack of a host, or of the uid of its launcher."""
        assert self._shape is not None
        return self._shape.racks[int(node[1:].partition(".")[0]) % len(self._shape.racks)]

    def is_broken(self, host: str) -> bool:
        return self._world.now < self._broken.get(host, (0.0, -1.0))[1] and not self._checker.cluster.peaceful

    def break_gpu(self, node: NodeMachine, for_s: float) -> None:
        if self.is_broken(node.name):
            return
        self._broken[node.name] = self._world.now, self._world.now + for_s
        for worker in [it for it in node.acting() if not it.told_to_stop][:1]:
            self.xids.add(node.name)
            self._victims.append(worker)
            node.training.fail(worker, 0, SIGABRT)

    def went_idle(self, node: NodeMachine) -> None:
        self._idle_at[node.name] = self._world.now

    def may_be_unfit(self, uid: str) -> bool:
        return self._world.now < self._broken.get(uid.partition(".")[0], (0.0, -1e9))[1] + STALE_S

    def may_be_left_over(self, uid: str, newcomers: set[str]) -> bool:
        """Return whether a member may lose its seat to these newcomers, because its segment is not whole."""
        return bool(self._shape and self._shape.segment) and all(self.rack(it) != self.rack(uid) for it in newcomers)

    def assigned(self, record: ObservedRound, node: NodeMachine, seat: Any) -> None:
        """A node has received its seat for the first time."""
        if (shape := self._shape) is None:
            return
        if seat.group_size % shape.multiple or seat.group_size % (shape.segment or 1):
            self._world.fail("Shape", f"{record.uid[:6]} has {seat.group_size} nodes")
        for rank, (uid, _, _) in record.seats.items():
            is_beside = shape.segment and rank // shape.segment == seat.group_rank // shape.segment
            if is_beside and self.rack(uid) != self.rack(node.name):
                self._world.fail("Shape", f"{uid} and {node.uid} share a segment of {record.uid[:6]}")
        assert node.process is not None
        checked_at = min(record.sealed_at, max(node.process.began_at, self._idle_at.get(node.name, 0.0)))
        is_known = self.is_broken(node.name) and self._broken[node.name][0] <= checked_at
        if is_known and sum(map(self.may_be_unfit, self._broken)) < 2:  # otherwise the check may be distrusted
            self._world.fail("Health", f"{node.uid} has a seat in {record.uid[:6]}, and its GPU is lost")

    def charged(self, record: ObservedRound) -> None:
        """Check that a round whose only fault was that of a GPU uses no restart."""
        own = [worker for worker in record.failures if worker.own_fault]
        is_calm = self._checker.cluster.plan.all_gentle and not record.deaths
        if is_calm and len(own) == 1 and own[0] in self._victims:
            host = own[0].node.name
            if not self._checker.in_trouble(host, self._world.now - record.sealed_at):
                self._world.fail("Health", f"{record.uid[:6]} is charged for the GPU of {host}")
