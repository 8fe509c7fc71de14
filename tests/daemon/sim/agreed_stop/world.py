"""One agreed stop, in any order of single memory accesses and messages, with daemons, nodes and workers that die.

The code that decides is real: `rdzv.should_stop()`, the launcher's handling of the pages, its agent, the daemon's core,
and the messages. Each process is a greenlet, so this code runs unchanged, and gives way before each access to shared
memory. The simulation models the rest: memory whose contents arrive late, event loops, and connections.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import lru_cache

from greenlet import getcurrent

from rdzv.node.agent.facts import DrainRequested, TimePassed
from rdzv.node.agent.membership.drains import GATE_S
from rdzv.node.agent.state import Agent
from rdzv.node.agent.step import Config, begin
from rendezvousd.common.model import WorkerGroupPhase
from rendezvousd.core import events
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import NodeUid
from tests.daemon.sim.agreed_stop.daemon import Daemon, Link, spec
from tests.daemon.sim.agreed_stop.node import CRASHED, Launcher, Worker

BEGAN_AT = 1000.0
TURN_S = 1e-6
TURNS_MAX = 60_000
SILENT_TURNS = 3000  # until the daemon notices that a node is gone
GRACE_S = 3600.0
SPEEDS = (1, 1, 2, 6)  # of workers
SPEED = 4  # of launchers and messages
ENDLESS = 10**9  # steps


class StopWorld:
    """The processes of one job, which take turns."""

    def __init__(self, chance: random.Random, agents: Sequence[Agent], job: Job | None, slots: int) -> None:
        self.chance, self.now = chance, BEGAN_AT
        self.give_way = getcurrent().switch
        self.workers: list[Worker] = []
        self.over = False  # the daemon knows that the first round is over
        self.collectives = False  # no worker finishes a step before all have begun it
        self.nodes = [Launcher(self, agent) for agent in agents]
        self.daemon: Daemon | None = Daemon(self, job, "first")
        self.links = [Link(self, node, spec(len(agents), slots)) for node in self.nodes]
        self.turns: list[Callable[[], None]] = SPEED * [
            *(node.turn for node in self.nodes),
            *(link.turn for link in self.links),
        ]

    def run(self, turns: int = TURNS_MAX) -> None:
        """Let random processes take turns until the first round is over, at most so often."""
        take, size, rand = self.turns, len(self.turns), self.chance.random
        for _ in range(turns):
            if self.over:
                break
            take[int(rand() * size)]()
            self.now += TURN_S

    def run_until(self, condition: Callable[[], bool]) -> None:
        while not (self.over or condition()):
            self.run(10)

    def end(self) -> None:
        for node in self.nodes:
            node.end()
        for worker in self.workers:
            worker.end()


@lru_cache(maxsize=16)
def running(nodes: int, slots: int) -> tuple[tuple[Agent, ...], Job]:
    """Return the agents and the job when the first round runs. All schedules begin there."""
    configs = [Config(node_uid=it, node_name=it, endpoints="head:29400", stop_grace_s=30.0) for it in "abc"[:nodes]]
    begun = [begin(config, BEGAN_AT) for config in configs]
    world = StopWorld(random.Random(0), [agent for agent, _ in begun], None, slots)
    for node, (_, ordered) in zip(world.nodes, begun, strict=True):
        node.execute(ordered)

    def all_run() -> bool:
        groups = [node.agent.worker_group for node in world.nodes]
        busy = any(node.has_news or node.inbox for node in world.nodes) or any(link.is_busy for link in world.links)
        return not busy and all(it is not None and it.phase is WorkerGroupPhase.RUNNING for it in groups)

    world.run_until(all_run)
    world.end()
    assert world.daemon is not None
    return tuple(node.agent for node in world.nodes), world.daemon.job


class Schedule:
    """A schedule of random faults around one agreed stop."""

    def __init__(self, chance: random.Random) -> None:
        self._chance = chance
        nodes, slots = chance.choice((1, 2, 2, 3)), chance.choice((1, 1, 2, 3))
        world = self.world = StopWorld(chance, *running(nodes, slots), slots)
        world.collectives = chance.random() < 0.5
        length = chance.randrange(1, 60) if chance.random() < 0.2 else ENDLESS
        for node in world.nodes:
            own = [length if world.collectives or chance.random() < 0.5 else ENDLESS for _ in range(slots)]
            node.spawn(own)
            world.workers += node.workers
        for worker in world.workers:
            world.turns += [worker.turn] * chance.choice(SPEEDS)
            world.turns += [worker.view.arrive, worker.launchers_view.arrive]
        self.died = False  # a worker or a node; or a node whose workers have finished did not wait for a daemon
        self.forgotten = False  # a daemon without memory may not know of the stop

    def play(self) -> str:
        """Return what went wrong, or an empty text."""
        world, chance = self.world, self._chance
        try:
            plan = [self._stop] * chance.choice((1, 1, 2)) + [self._kill_daemon] * chance.choice((0, 0, 1, 2))
            chance.shuffle(plan)
            if chance.random() < 0.1:
                plan.append(chance.choice((self._kill_node, self._kill_worker)))
            world.run_until(lambda: all(worker.steps or worker.exit_code is not None for worker in world.workers))
            for worker in world.workers:
                worker.view.arrive_until(worker.view.written)
            world.run(chance.randrange(300))
            for event in plan:
                if not world.over:
                    event()
                    world.run(chance.randrange(chance.choice((10, 100, 500))))
            if self.forgotten and not world.over:
                self._stop()
            self._finish()
            return self._wrong()
        finally:
            world.end()

    def _finish(self) -> None:
        """Let the round end, also if nodes are gone."""
        world = self.world
        gone = any(node.dead for node in world.nodes)
        self.died = self.died or gone
        world.run(SILENT_TURNS if gone else TURNS_MAX)
        assert world.daemon is not None
        for node in world.nodes:
            if node.dead and node.name in world.daemon.nodes and not world.over:
                world.daemon.apply(events.NodeLost(uid=NodeUid(node.name), silent_s=1.0, why="its connection broke"))
        world.run(SILENT_TURNS if self.died else TURNS_MAX)
        if self.died and not world.over and world.daemon.nodes:  # a daemon without memory waits for the dead node
            world.now += GRACE_S
            world.daemon.apply(events.TimePassed())
            world.run()

    def _wrong(self) -> str:
        workers = self.world.workers
        for node in self.world.nodes:
            group = node.agent.worker_group
            if group is None or any(worker.stopped_at not in (0, group.stop_call) for worker in node.workers):
                return f"{node.name} has workers that do not stop at call {group and group.stop_call}"
        if any(node.went_on for node in self.world.nodes):
            return ""  # the daemon was away for too long
        calls = {worker.stopped_at for worker in workers if worker.stopped_at}
        late = [it for it in workers if it.steps >= min(calls, default=ENDLESS) and it.steps < it.length]
        if len(calls) > 1 or late:
            return f"workers stop at {sorted(calls)}, and have done {[worker.steps for worker in workers]} steps"
        if not self.world.over and not all(node.dead for node in self.world.nodes):
            return f"they do not stop: {[worker.steps for worker in workers]}"
        if not self.died and any(not worker.stopped_at and worker.steps < worker.length for worker in workers):
            return f"some were stopped without an agreement: {[worker.steps for worker in workers]}"
        return ""

    # ------------------------------------------------------------------------------------------------- events

    def _stop(self) -> None:
        """Let an operator or a node ask for a stop."""
        world, chance = self.world, self._chance
        node = chance.choice(world.nodes)
        known = world.daemon is not None and node.name in world.daemon.nodes
        if world.daemon is None or not known or chance.random() < 0.3:
            node.inbox.append(DrainRequested(reason="got SIGTERM", grace_s=GRACE_S))
        elif world.daemon.job.running is not None and chance.random() < 0.5:  # otherwise it is refused
            world.daemon.apply(events.RestartRequested(by="op", reason="", grace_s=GRACE_S))
        else:
            uid = NodeUid(node.name)
            world.daemon.apply(events.NodeRemoved(uid=uid, by="op", reason="", drained=True, grace_s=GRACE_S))

    def _kill_daemon(self) -> None:
        """Kill the daemon. The next one has its memory or none, and comes soon or late."""
        world, chance = self.world, self._chance
        last, world.daemon = world.daemon, None
        assert last is not None
        for link in world.links:
            link.break_()
        world.run(chance.randrange(300))
        if chance.random() < 0.2:
            world.run_until(lambda: not any(node.is_busy for node in world.nodes))
            world.now += GATE_S
            for node in world.nodes:
                node.inbox.append(TimePassed())
            world.run(chance.randrange(300))
        remembers = chance.random() < 0.5
        self.forgotten = self.forgotten or not remembers
        world.daemon = last.successor(f"after {last.term}", remembers=remembers)

    def _kill_node(self) -> None:
        self.died = True
        node = self._chance.choice(self.world.nodes)
        node.end()
        for worker in node.workers:
            worker.end()

    def _kill_worker(self) -> None:
        self.died = True
        self._chance.choice(self.world.workers).exit(CRASHED)
