"""Jobs with services: their plans, and whether each round has its services beside the nodes that train."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from tests.sim.world.plan import Fault, Plan
from tests.sim.world.round_record import ObservedRound
from tests.sim.world.training import Worker

if TYPE_CHECKING:
    from tests.sim.world.checker import HistoryChecker

SERVICE = "generator"
PREFIX = "ns"  # of the names of its nodes
START_TIMEOUT_S = 25


def served(plan: Plan, chance: random.Random) -> Plan:
    """The job needs a service, which may have a spare. The service gets some of the faults of nodes."""
    count = chance.choice((1, 1, 2))
    arrivals_s = tuple(chance.choice((0.0, 1.0, 8.0)) * chance.random() for _ in range(count + chance.randrange(2)))

    def moved(name: str) -> str:
        is_planned = name in {f"n{i}" for i in range(plan.wide.hosted, plan.nodes)}
        return f"{PREFIX}{chance.randrange(len(arrivals_s))}" if is_planned and chance.random() < 0.5 else name

    faults = [replace(fault, who=moved(fault.who), other=moved(fault.other)) for fault in plan.faults]
    what = chance.choice(("fail", "kill", "power", "leave", "early"))
    faults.append(Fault(chance.uniform(3.0, 20.0), what, f"{PREFIX}0", "", chance.choice((0.2, 8.0)), 1))
    wide = replace(plan.wide, services=count, service_arrivals_s=arrivals_s, stop=False)
    checks = random.Random(f"checks {plan.seed}")
    if checks.random() < 0.6:
        wide = replace(wide, load_s=checks.choice((0.0, 3.0, 12.0)), is_stuck_at_first=checks.random() < 0.3)
    return replace(plan, wide=wide, faults=tuple(sorted(faults, key=lambda fault: fault.at)))


def options_of(name: str, plan: Plan) -> tuple[str, ...]:
    """Return the options of this node for a job with services."""
    if is_service(name):
        return f"--service={SERVICE}", *["--ready-command=check"] * (plan.wide.load_s is not None)
    limit = [f"--start-timeout={START_TIMEOUT_S}"] * plan.wide.is_stuck_at_first
    return (f"--needs={SERVICE}:{plan.wide.services}", *limit) if plan.wide.services else ()


def is_service(name: str) -> bool:
    return name.startswith(PREFIX)


class Services:
    def __init__(self, checker: HistoryChecker) -> None:
        self._checker, self._world = checker, checker.world
        self._hosts: dict[str, list[str]] = {}  # by round
        self._started_at: dict[Worker, float] = {}  # of services
        self._ready: dict[str, set[Worker]] = {}  # by round
        self._seated: set[tuple[str, str]] = set()  # rounds and nodes

    def assigned(self, record: ObservedRound, node: Any, seat: Any) -> None:
        """Check that the round has the needed services, and that only these nodes have their seats."""
        hosts = [host for each in seat.services for host in each.hosts]
        if not any(hosts) and (record.uid, node.uid) in self._seated:
            return  # a daemon that has learned the round from its members does not know the hosts
        self._seated.add((record.uid, node.uid))
        needed = self._checker.job.plan.wide.services
        if len(set(filter(is_service, hosts))) != needed or self._hosts.setdefault(record.uid, hosts) != hosts:
            self._world.fail("Services", f"{node.uid} receives {hosts} for {record.uid[:6]}, which needs {needed}")
        elif is_service(node.name) != bool(seat.service):
            self._world.fail("Services", f"{node.uid} has a seat of another kind in {record.uid[:6]}")
        elif seat.service:
            index = seat.role_first_rank
            if hosts[index] != node.name or record.services.setdefault(index, node.uid) != node.uid:
                self._world.fail("Services", f"{node.uid} has index {index} of {hosts}")
            self._checker.seats.seated(record, node.uid)

    def started(self, worker: Worker) -> None:
        """Check the variables of a process."""
        hosts = ",".join(self._hosts.get(worker.round_uid, ()))
        if worker.env.get(f"RENDEZVOUSD_HOSTS_{SERVICE.upper()}", "") != hosts:
            self._world.fail("Services", f"{worker} does not get the hosts {hosts}")
        if worker.is_service and not worker.env.keys().isdisjoint({"RANK", "WORLD_SIZE", "MASTER_ADDR"}):
            self._world.fail("Services", f"{worker} gets the variables of a rank")
        wide = self._checker.job.plan.wide
        if worker.is_service:
            self._started_at[worker] = self._world.now
        elif wide.load_s is not None and len(self._ready.get(worker.round_uid, ())) < wide.services:
            self._world.fail("Ready", f"{worker} starts before all services of its round have passed their check")

    def passes_check(self, worker: Worker) -> bool:
        wide = self._checker.job.plan.wide
        is_stuck = wide.is_stuck_at_first and worker.env["RENDEZVOUSD_ROUND"] == "1"
        if is_stuck and not worker.own_fault:
            worker.own_fault = True
            self._checker.worker_hangs(worker)
        if is_stuck or self._world.now < self._started_at[worker] + (wide.load_s or 0.0):
            return False
        self._ready.setdefault(worker.round_uid, set()).add(worker)
        return True
