"""A node with the real agent, the real code that asks its workers, and workers that run the real `should_stop()`."""

from __future__ import annotations

import types
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterable, Sequence
from types import FunctionType, SimpleNamespace
from typing import TYPE_CHECKING, Any

from greenlet import greenlet

from rdzv.api import stopping
from rdzv.node.agent import orders
from rdzv.node.agent.facts import Fact, MasterReached, StoreOpened, WorkerEnded, WorkersGone, WorkersStarted
from rdzv.node.agent.state import Agent
from rdzv.node.agent.step import step
from rdzv.node.launcher import draining
from rdzv.node.launcher.watch import pages
from tests.daemon.sim.agreed_stop.memory import WORDS, View

if TYPE_CHECKING:
    from tests.daemon.sim.agreed_stop.world import StopWorld

CRASHED = 1  # exit code


def with_globals(function: Any, space: dict[str, Any]) -> Any:
    """Return this function with the globals of another process."""
    return FunctionType(function.__code__, space, function.__name__, function.__defaults__, function.__closure__)


@types.coroutine
def _others_run() -> Generator[None, None, None]:
    yield


class Worker:
    """A training loop that asks before each step whether to stop. `steps` of `length` are done."""

    def __init__(self, world: StopWorld, node: Launcher, local_rank: int, length: int) -> None:
        self.local_rank, self.length = local_rank, length
        self.steps = self.stopped_at = 0
        self.exit_code: int | None = None
        page = [0] * WORDS
        self.view, self.launchers_view = View(page, world.give_way), View(page, world.give_way)
        self._world, self._node = world, node
        space = {**vars(stopping), "time": SimpleNamespace(sleep=self._nap)}
        space["_state"] = stopping._State()
        space["_state"].words = self.view
        space["_stop"] = with_globals(stopping._stop, space)
        space["_answer"] = with_globals(stopping._answer, space)
        self._should_stop: Callable[[], bool] = with_globals(stopping.should_stop, space)
        self._process = greenlet(self._train)

    def _train(self) -> None:
        while self.steps < self.length:
            call = self.steps + 1
            if self._should_stop():
                self.stopped_at = call
                break
            self.steps = call
            while self._world.collectives and any(worker.steps < call for worker in self._world.workers):
                self._world.give_way()
        self.exit(0)

    def _nap(self, _: float) -> None:
        """Sleep for far longer than a word needs to reach the page."""
        self.view.arrive_until(self.view.written)
        self._world.give_way()

    def turn(self) -> None:
        if self.exit_code is None:
            self._process.switch()

    def exit(self, code: int) -> None:
        """End this worker, if it lives. Its launcher notices it."""
        if self.exit_code is None:
            self.exit_code = code
            self.view.arrive_until(self.view.written)
            self._node.inbox.append(self)

    def end(self) -> None:
        self._process.throw()


class Pages(pages.Pages):
    """The real pages, in simulated memory."""

    def __init__(self, views: Iterable[View], sleep: Callable[[float], Coroutine[Any, Any, None]]) -> None:
        super().__init__()
        self._pages = [SimpleNamespace(words=view) for view in views]  # type: ignore[misc]
        space = {**vars(pages), "asyncio": SimpleNamespace(sleep=sleep)}
        self.close_gate = types.MethodType(with_globals(pages.Pages.close_gate, space), self)

    async def wants_sigterm(self) -> bool:
        """These scripts have no handler of their own."""
        return False


class Launcher:
    """The launcher's event loop. Workers run between any two accesses to their memory."""

    def __init__(self, world: StopWorld, agent: Agent) -> None:
        self.agent, self.name = agent, agent.config.node_name
        self.workers: list[Worker] = []
        self.inbox: deque[Fact | Worker] = deque()  # what happened: facts, and workers that have ended
        self.has_news = False  # for the daemon
        self.went_on = False  # its workers did, without the daemon's answer
        self._world = world
        self._tasks: deque[Coroutine[Any, Any, None]] = deque()
        self._acts = False  # it has given way in the middle of something
        self._process = greenlet(self._run)
        self._pages = Pages([], self._settle)

    def spawn(self, lengths: Sequence[int]) -> None:
        """Start workers that will do so many steps."""
        self.workers = [Worker(self._world, self, rank, length) for rank, length in enumerate(lengths)]
        self._pages = Pages([worker.launchers_view for worker in self.workers], self._settle)

    @property
    def dead(self) -> bool:
        return self.agent.exited or self._process.dead

    @property
    def is_busy(self) -> bool:
        return not self.dead and bool(self._acts or self.inbox or self._tasks)

    def turn(self) -> None:
        if self.is_busy:
            self._process.switch()

    def end(self) -> None:
        for task in self._tasks:
            task.close()
        self._process.throw()

    def _run(self) -> None:
        while True:
            self._acts = True
            if self.inbox and (not self._tasks or self._world.chance.random() < 0.5):
                fact = self.inbox.popleft()
                self.apply(self._ended(fact) if isinstance(fact, Worker) else fact)
            elif self._tasks:
                self._go_on(self._tasks.popleft())
            self._acts = False
            self._world.give_way()

    def _go_on(self, task: Coroutine[Any, Any, None]) -> None:
        """Run a task until it waits."""
        try:
            task.send(None)
        except StopIteration:
            return
        self._tasks.append(task)

    async def _settle(self, _: float) -> None:
        """Sleep until the workers have read what this process wrote before, and the other way round."""
        await _others_run()
        for worker in self.workers:
            worker.launchers_view.arrive_until(worker.launchers_view.written)
        written = [worker.view.written for worker in self.workers]
        await _others_run()
        for worker, until in zip(self.workers, written, strict=True):
            worker.view.arrive_until(until)

    def apply(self, fact: Fact) -> None:
        self.agent, ordered = step(self.agent, fact, self._world.now)
        self.execute(ordered)

    def execute(self, ordered: Iterable[orders.Order]) -> None:
        for order in ordered:
            match order:
                case orders.SendReport():
                    self.has_news = True
                case orders.PrepareStop() | orders.StopAt() | orders.OpenGate():
                    self.went_on = self.went_on or isinstance(order, orders.OpenGate)
                    self._tasks.append(self._agree_on_stop(order))
                case orders.OpenStore():
                    self.inbox.append(StoreOpened(offer_id=order.offer_id, port=4000))
                case orders.ReachMaster():
                    self.inbox.append(MasterReached(round_uid=order.round_uid))
                case orders.Spawn():
                    self.inbox.append(WorkersStarted(round_uid=order.assignment.round_uid))
                case orders.Stop():
                    for worker in self.workers:
                        worker.exit_code = CRASHED if worker.exit_code is None else worker.exit_code
                    self.inbox.append(WorkersGone(round_uid=order.round_uid))
                case _:
                    pass

    async def _agree_on_stop(self, order: draining.StopOrder) -> None:
        group = self.agent.worker_group
        assert group is not None
        if (reply := await draining.execute(order, self._pages, group.assignment)) is not None:
            self.apply(reply)

    def _ended(self, worker: Worker) -> WorkerEnded:
        assert self.agent.worker_group is not None
        assert worker.exit_code is not None
        self._pages.ended(worker.local_rank)
        return WorkerEnded(
            round_uid=self.agent.worker_group.round_uid,
            local_rank=worker.local_rank,
            exit_code=worker.exit_code,
            signal=0,
            at=self._world.now,
            stopped=self._pages.stopped(worker.local_rank),
        )
