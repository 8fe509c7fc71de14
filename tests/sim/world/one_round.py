"""Plans with long cuts, the link between launchers, and the invariants "Pause" and "Known success".

The cut nodes stand still, as in an evaluation, or train on if only the daemon is out of their reach.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from rdzv.net.exchange import STEP_S
from rendezvousd.common.paths import DAEMON, Path
from tests.sim.world.nodes import current_node
from tests.sim.world.plan import Fault, Plan, Wide

if TYPE_CHECKING:
    from tests.sim.world.checker import HistoryChecker
    from tests.sim.world.cluster import Cluster
    from tests.sim.world.training import Worker

FIRST_AT_S = 20.0  # the first round trains by then
IN_TIME_S = 50.0  # after a cut of this length, a launcher is back before the daemon gives it up
SPLIT, ISOLATED, FROM_DAEMON = range(3)  # the cut nodes still reach each other, no machine, or all other nodes


def parted(plan: Plan, chance: random.Random) -> Plan:
    """Return a plan in which any set of nodes is cut off once, for about the pause or far longer."""
    nodes = max(2, plan.nodes)
    seats = chance.choice((nodes, nodes, max(2, nodes - 1)))
    cut = chance.sample([f"{plan.names}{number}" for number in range(nodes)], chance.randint(1, nodes))
    for_s = chance.choice((chance.uniform(44.0, IN_TIME_S), chance.uniform(50.0, 80.0), chance.uniform(80.0, 200.0)))
    at = FIRST_AT_S + chance.uniform(0.0, 5.0)
    stands_still = chance.random() < 0.7
    faults = [Fault(at, "part", ",".join(cut), "still" * stands_still, for_s, chance.randrange(3))]
    wide = Wide(
        is_parted=True,
        join_s=600.0,
        quiet_at_s=at + for_s + 0.1,
        hosted=not plan.members and chance.random() < 0.3,
        reports_steps=chance.random() < 0.5,
    )
    return replace(
        plan,
        mode="liveness",
        nodes=nodes,
        size=f"{chance.randint(1, seats)}:{seats}",
        work_s=chance.uniform(at, at + 1.2 * for_s),  # it may end during the cut
        loss=0.0,
        arrivals_s=(0.0,) * nodes,
        clocks=(plan.clocks[0],) * (nodes - plan.nodes) + plan.clocks,
        faults=tuple(faults),
        wide=wide,
    )


def part(cluster: Cluster, fault: Fault) -> None:
    cut, daemons = fault.who.split(","), {daemon.machine for daemon in cluster.daemons.values()}
    machines = {*cluster.nodes, *daemons}
    others = {SPLIT: machines - {*cut}, ISOLATED: machines, FROM_DAEMON: daemons}[fault.number]
    for one, other in itertools.product(cut, sorted(others)):
        if one != other:
            cluster.net.cut(one, other, fault.for_s)
            cluster.net.cut(other, one, fault.for_s)
    for name in cluster.nodes:
        cluster.checker.trouble(name, fault.for_s + 40.0)
    if fault.other:
        cluster.job.training.stall(fault.for_s)


class OneRound:
    def __init__(self, checker: HistoryChecker) -> None:
        self._checker, self._world, self._job = checker, checker.world, checker.job

    def acts(self, worker: Worker) -> None:
        """Check a worker that starts, or goes on after a pause."""
        if not self._job.plan.wide.is_parted:
            return
        books = self._checker.books
        if self._job.plan.faults and self._job.plan.faults[0].for_s <= IN_TIME_S:
            is_late = books[worker.round_uid].sealed_at > FIRST_AT_S
            if is_late and not self._is_replaced_as_a_whole(worker.round_uid):
                self._world.fail("Pause", f"{worker} starts, although the link has returned in time")
        for other in (other for node in self._job.nodes.values() for other in node.acting()):
            if other.round_uid == worker.round_uid or other.is_paused:
                continue
            older, newer = sorted((other, worker), key=lambda it: books[it.round_uid].sealed_at)
            if len(books[older.round_uid].members) > 1 and not self._is_replaced_as_a_whole(newer.round_uid):
                self._world.fail("Pause", f"{newer} and {older} act at the same time")

    def _is_replaced_as_a_whole(self, round_uid: str) -> bool:
        """Return whether spares have taken over from a round whose members were all silent."""
        books = self._checker.books
        earlier = [record for record in books.values() if record.sealed_at < books[round_uid].sealed_at]
        members = max(earlier, key=lambda record: record.sealed_at).members if earlier else set()
        cluster = self._checker.cluster
        daemon = next(iter(cluster.daemons.values())).machine
        cut = {name for fault in self._job.plan.faults for name in fault.who.split(",")}
        return bool(members) and daemon not in cut and all(uid.partition(".")[0] in cut for uid in members)

    def paused(self, worker: Worker) -> None:
        """Check that no round is paused only because its daemon is away."""
        cluster, record = self._checker.cluster, self._checker.books[worker.round_uid]
        if len(record.members) == 1:
            self._world.fail("Pause", f"{worker} is paused in a round of one node")
        if not self._job.plan.wide.is_parted:
            return
        names = [uid.partition(".")[0] for uid in record.members]
        is_whole = not any(cluster.net.is_cut(one, other) for one, other in itertools.permutations(names, 2))
        daemons = [daemon.machine for daemon in cluster.daemons.values()]
        if is_whole and all(cluster.net.is_cut(name, daemon) for name in names for daemon in daemons):
            self._world.fail("Pause", f"{worker} is paused, although only the daemon is away")

    def exited(self, node: Any, code: int) -> None:
        books = self._checker.books.values()
        if not code and not any(record.sent is not None and record.successes >= record.sent[2] for record in books):
            self._world.fail("Known success", f"{node.uid} exits with 0, and no round has succeeded")


class SimResponder:
    """Simulates exchange.Responder, for questions."""

    def __init__(self, key: str, _on_checked: object, answer: Callable[[Sequence[str]], Sequence[str]]) -> None:
        self.key, self.answer = key, answer
        current_node().responder = self

    def port(self, _address: str) -> int:
        return 1

    async def close(self) -> None:
        self.key = ""


async def _ask(path: Path, key: str, words: Sequence[str]) -> list[str]:
    node = current_node()
    world, net, process = node.world, node.net, node.process
    target = node.checker.cluster.machine(path.address)
    reply = asyncio.get_running_loop().create_future()

    def is_open() -> bool:
        return target.up and not net.is_cut(node.name, target.name) and not net.is_cut(target.name, node.name)

    def arrive() -> None:
        if is_open():
            target.process.post(serve)

    def serve() -> None:
        if target.responder.key == key:
            world.after(
                node.checker.cluster.plan.delay_s, process.post, reply.set_result, target.responder.answer(words)
            )

    world.after(3 * node.checker.cluster.plan.delay_s, arrive)
    await asyncio.wait({reply}, timeout=STEP_S)
    return list(reply.result()) if reply.done() else []


async def _check(*_: object) -> str:
    return ""


def patches() -> list[tuple[Any, str, Any]]:
    """Return the replacements for functions that use the machine: (where, name, what)."""
    from rdzv.node.launcher import link, script_watch, survey

    def find_paths(*_: object, **__: object) -> survey.Found:
        return survey.Found(paths=(Path(library=DAEMON, address=current_node().name),))

    return [
        (survey, "find_paths", find_paths),
        (survey, "Responder", SimResponder),
        (survey, "check", _check),
        (link, "ask", _ask),
        (script_watch, "script_digests", lambda _: ("one", "one")),
        (script_watch, "_settings", lambda *_: ". "),
    ]
