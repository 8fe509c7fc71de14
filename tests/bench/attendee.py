"""A node without processes: the real session and the real agent, with workers that start and stop at once."""

from __future__ import annotations

import asyncio
import contextlib
import time
import uuid
from collections.abc import AsyncIterator, Callable, Sequence

from rdzv.net.endpoints import parse_endpoint
from rdzv.node.agent import facts, model, orders
from rdzv.node.agent import step as agents
from rdzv.node.connection.convert import LauncherIdentity
from rdzv.node.connection.session import Session
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.bench.harness import BenchFailed

BOUND_S = 60.0


class Attendee:
    """One node of a job of `nodes`. Instants are `time.time()`."""

    def __init__(self, endpoints: Sequence[str], index: int, nodes: int) -> None:
        loop = asyncio.get_running_loop()
        uid = uuid.uuid4().hex
        config = agents.Config(node_uid=uid, endpoints=",".join(endpoints), stop_grace_s=1.0, join_timeout_s=600.0)
        self._agent, todo = agents.begin(config, loop.time())
        spec = pb.Spec(min_nodes=nodes, max_nodes=nodes, max_restarts=9, slots=1, stop_grace_ms=1000)
        self._session = Session(
            [parse_endpoint(each) for each in endpoints],
            LauncherIdentity(run_id="bench", node_uid=uid, node_name=f"n{index}", spec=spec),
            agents.report(self._agent),
            began_at=time.monotonic(),
            on_desired_state=self._on_desired_state,
            on_away=lambda text: self._send(facts.DaemonAway(text=text)),
            on_refused=lambda text: self._send(facts.DaemonRefused(text=text)),
        )
        self.started: list[str] = []  # round uids
        self.desired_state: model.DesiredState | None = None
        self.places: list[tuple[float, model.DesiredState]] = []  # by term, the first one
        self._execute(todo)

    async def run(self) -> None:
        await self._session.run()

    def runs(self) -> bool:
        """Return whether its workers run, as sent by the daemon."""
        worker_group, desired_state = self._agent.worker_group, self.desired_state
        return (
            worker_group is not None
            and desired_state is not None
            and desired_state.active_round_uid == worker_group.round_uid
        )

    def attended_since(self, instant: float) -> float | None:
        """Return when a daemon of another term, after that instant, first sent that its workers may run."""
        return next((at for at, desired_state in self.places if at > instant and desired_state.active_round_uid), None)

    def _on_desired_state(self, desired_state: model.DesiredState) -> None:
        watermark = self.places[-1][1] if self.places else None
        if watermark is None or (watermark.term, watermark.active_round_uid) != (
            desired_state.term,
            desired_state.active_round_uid,
        ):
            self.places.append((time.time(), desired_state))
        self.desired_state = desired_state
        self._send(facts.DesiredStateReceived(desired_state=desired_state))

    def _send(self, fact: facts.Fact) -> None:
        self._agent, todo = agents.step(self._agent, fact, asyncio.get_running_loop().time())
        self._execute(todo)

    def _execute(self, todo: Sequence[orders.Order]) -> None:
        soon = asyncio.get_running_loop().call_soon
        for order in todo:
            match order:
                case orders.SendReport():
                    self._session.send(order.report, at_once=order.at_once)
                case orders.OpenStore():
                    soon(self._send, facts.StoreOpened(offer_id=order.offer_id, port=1))
                case orders.ReachMaster():
                    soon(self._send, facts.MasterReached(round_uid=order.round_uid))
                case orders.Spawn():
                    self.started.append(order.assignment.round_uid)
                    soon(self._send, facts.WorkersStarted(round_uid=order.assignment.round_uid))
                case orders.Stop():
                    soon(self._send, facts.WorkersGone(round_uid=order.round_uid))
                case orders.Exit():
                    raise BenchFailed(f"a node ended: {order.text}")
                case _:
                    pass


@contextlib.asynccontextmanager
async def attending(endpoints: Sequence[str], nodes: int) -> AsyncIterator[list[Attendee]]:
    """Yield a job whose first round runs."""
    attendees = [Attendee(endpoints, index, nodes) for index in range(nodes)]
    tasks = [asyncio.create_task(attendee.run()) for attendee in attendees]
    try:
        await until(lambda: all(attendee.runs() for attendee in attendees), "the round runs")
        yield attendees
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def until(condition: Callable[[], object], what: str) -> None:
    """Return when the condition holds. Raises BenchFailed after BOUND_S."""
    give_up_at = time.monotonic() + BOUND_S
    while not condition():
        if time.monotonic() > give_up_at:
            raise BenchFailed(f"not within {BOUND_S:.0f} s: {what}")
        await asyncio.sleep(0.002)
