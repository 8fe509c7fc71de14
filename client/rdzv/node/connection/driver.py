"""The part of a node that `rdzvrun` and the torchrun backend share: its agent, its session and its timer.

    session, timer, workers ──facts──→ agent.step ──orders──→ session, bootstrap stores, workers

`node.agent` makes all decisions. A subclass has the workers and the bootstrap stores. This module does not import gRPC,
because the process of torchrun must not have it (see rdzv.torchrun.session_process).
"""

from __future__ import annotations

import asyncio
import logging
import traceback
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol, TypeAlias

from rdzv.compat import debug_log
from rdzv.compat.swallowed import suppress
from rdzv.net.endpoints import Endpoint
from rdzv.net.exchange import exchange
from rdzv.net.probe import reach
from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.node.agent import facts, orders
from rdzv.node.agent import step as agents
from rdzv.node.agent.console import trace
from rdzv.node.agent.model import NodeReport
from rdzv.node.processes.ports import StoreOpenError
from rendezvousd.common import aio
from rendezvousd.common.addresses import is_ours
from rendezvousd.common.clock import boottime

log = debug_log.get_logger("rdzv.node")

WorkerOrder: TypeAlias = (
    orders.Spawn
    | orders.CollectEvidence
    | orders.Stop
    | orders.SignalWorkers
    | orders.SpareWorkers
    | orders.SurvivorOrder
    | orders.RescueOrder
    | orders.HealthOrder
    | orders.SignOrder
    | orders.KillNow
    | orders.PrepareStop
    | orders.StopAt
    | orders.CheckStop
    | orders.OpenGate
)

PEER_S = 1.0  # to repeat a refused connection to a peer
PATH_S = 2.0  # for each step of an exchange with a peer; the daemon waits 5 s for the result
ADDRESS_S = 5.0  # to look up the daemon's name; without an answer, a store listens on all addresses


class DaemonSession(Protocol):
    """An rdzv.node.connection.session.Session, or the proxy of one in another process."""

    def send(self, report: NodeReport, *, at_once: bool = True) -> None: ...
    async def flush(self, within_s: float) -> bool: ...
    async def run(self) -> None: ...


class CallbackFailed(Exception):
    """The node's own code has failed in a callback, so the agent's state may be wrong. The traceback was logged."""


class NodeDriver(ABC):
    """Gives facts to the agent of one node and executes its orders. All calls belong to one event loop.

    A subclass calls `_begin`, then `_start` inside `self._tasks`, and awaits `_ended`.
    """

    _agent: agents.Agent
    _session: DaemonSession

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop.set_exception_handler(self._callback_failed)
        self._tasks = aio.TaskGroup()
        self._exit: asyncio.Future[orders.Exit] = self._loop.create_future()
        self._facts: deque[facts.Fact] = deque()
        self._applying = False
        self._storing = asyncio.Lock()
        self._timer: asyncio.TimerHandle | None = None
        self._library_errors: set[type[BaseException]] = set()  # those that were printed

    def _begin(
        self, config: agents.Config, connect: Callable[..., DaemonSession], store_address: Callable[[], str]
    ) -> None:
        """Create the agent and its session. `connect` makes a session from a report and the callbacks. `store_address`
        returns where bootstrap stores listen, as `rdzv.net.address.store_address` does, and may block."""
        self._look_up_store_address, self._store_address = store_address, ""
        self._agent, self._first_orders = agents.begin(config, self._loop.time())
        self._session = connect(
            report=agents.report(self._agent),
            on_desired_state=lambda desired_state: self._apply(facts.DesiredStateReceived(desired_state=desired_state)),
            on_away=self._daemon_away,
            on_refused=lambda text: self._apply(facts.DaemonRefused(text=text)),
        )

    def _start(self) -> None:
        """Execute the first orders and start the session."""
        for order in self._first_orders:
            self._execute(order)
        self._arm()
        self._running_session = self._tasks.create_task(self._session.run())

    def _daemon_away(self, text: str) -> None:
        if self._store_address and not is_ours(self._store_address):
            gone, self._store_address = self._store_address, ""
            if (offer := self._agent.offer) is not None and offer.address == gone:
                text = f"{gone} is no longer an address of this host"
                self._apply(facts.StoreLost(offer_id=offer.offer_id, text=text))
        self._apply(facts.DaemonAway(text=text))

    def _left_out(self, later_round: int) -> None:
        self._apply(facts.DaemonAway(text="", later_round=later_round))

    async def _ended(self) -> None:
        """Return after the agent has ordered the exit, the last report was sent and the session has ended."""
        end = await self._exit
        await self._session.flush(end.flush_s)
        self._end_session()

    def _end_session(self) -> None:
        self._running_session.cancel()

    @property
    def _end(self) -> orders.Exit | None:
        """The exit that the agent has ordered. None: it has ordered none, or the node has failed."""
        has_result = self._exit.done() and not self._exit.cancelled() and self._exit.exception() is None
        return self._exit.result() if has_result else None

    # -------------------------------------------------------------------------------------------- facts

    def _apply(self, fact: facts.Fact) -> None:
        """Apply a fact and execute its orders. If an order causes another fact at once, that fact is applied after it.

        The end of a lease is applied before everything that was noticed later, also if this process itself was stopped.
        """
        ends_at = agents.lease_ends_at(self._agent)
        if ends_at is not None and (now := boottime()) >= ends_at:
            self._facts.append(agents.lease_ends(self._agent, now))
        self._facts.append(fact)
        if self._applying:
            return
        self._applying = True
        try:
            while self._facts:
                fact = self._facts.popleft()
                self._agent, todo = agents.step(self._agent, fact, self._loop.time())
                if log.isEnabledFor(logging.DEBUG) and (line := trace.describe(fact, todo)):
                    log.debug("rdzv: %s", line)
                for order in todo:
                    self._execute(order)
                self._after_step()
        finally:
            self._applying = False
        self._arm()

    def _after_step(self) -> None:  # noqa: B027  # not every node needs it
        """Called after each step of the agent."""

    def _arm(self) -> None:
        """Set the timer to the next instant at which something is due."""
        if self._timer is not None:
            self._timer.cancel()
        if self._exit.done():
            return  # the agent needs nothing, but a host still waits for other nodes
        instants = [at for at in (agents.wakes_at(self._agent), self._wakes_at()) if at is not None]
        if (ends_at := agents.lease_ends_at(self._agent)) is not None:
            instants.append(self._loop.time() + ends_at - boottime())
        self._timer = self._loop.call_at(min(instants), self._time_passed) if instants else None

    def _wakes_at(self) -> float | None:
        """Return when the subclass needs `_time_passed`, by the loop's clock. None: never."""
        return None

    def _time_passed(self) -> None:
        self._apply(facts.TimePassed())

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _callback_failed(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """End the node if its own code has failed in a callback. Other exceptions in callbacks interrupt nothing of it:
        gRPC raises one for a call of another event loop that is closed."""
        error = context.get("exception")
        if "handle" in context and error is not None and not _is_ours(error):
            if type(error) not in self._library_errors:
                self._library_errors.add(type(error))
                self._log(orders.LogLine(orders.Topic.WARN, messages.ignored(error)))
            return
        loop.default_exception_handler(context)
        if "handle" in context and not self._exit.done():
            self._exit.set_exception(CallbackFailed(messages.bug(error)))

    # -------------------------------------------------------------------------------------------- orders

    def _execute(self, order: orders.Order) -> None:
        """Execute an order at once, or start a task for it."""
        match order:
            case orders.SendReport():
                self._session.send(order.report, at_once=order.at_once)
            case orders.LogLine():
                self._log(order)
            case orders.Exit():
                if not self._exit.done():
                    self._exit.set_result(order)
            case orders.OpenStore():
                self._tasks.create_task(self._open_store(order.offer_id))
            case orders.DropStore():
                self._tasks.create_task(self._drop_store(order.offer_id))
            case orders.ReachPeer():
                self._tasks.create_task(self._reach_peer(order))
            case orders.ReachMaster():
                self._tasks.create_task(self._reach_master(order))
            case _:
                self._execute_on_workers(order)

    @abstractmethod
    def _log(self, line: orders.LogLine) -> None: ...

    @abstractmethod
    def _execute_on_workers(self, order: WorkerOrder) -> None: ...

    @abstractmethod
    async def _serve_store(self, offer_id: str, address: str) -> int:
        """Open a bootstrap store and return its port. `address`: the only one to listen on; empty: all. Raises
        StoreError."""

    @abstractmethod
    async def _close_store(self, offer_id: str) -> None: ...

    def _mover_port(self, address: str) -> int:
        """Return the port at which this node takes the snapshots of another one. 0: it takes none."""
        return 0

    async def _open_store(self, offer_id: str) -> None:
        async with self._storing:
            if not self._store_address:  # it is kept, because a recovery must not wait for a name server
                with suppress(TimeoutError):
                    self._store_address = await run_blocking(self._look_up_store_address, within_s=ADDRESS_S)
            address = self._store_address
            try:
                port = await self._serve_store(offer_id, address)
            except StoreOpenError as error:
                self._apply(facts.StoreFailed(offer_id=offer_id, text=str(error)))
            else:
                mover_port = self._mover_port(address)
                self._apply(facts.StoreOpened(offer_id=offer_id, port=port, address=address, mover_port=mover_port))

    async def _drop_store(self, offer_id: str) -> None:
        async with self._storing:
            await self._close_store(offer_id)

    async def _reach_peer(self, order: orders.ReachPeer) -> None:
        await asyncio.sleep(order.after_s)
        error = await reach(Endpoint(order.offer.address, order.offer.port or 0), 0, PEER_S)
        reached = not error and (order.path is None or (await exchange(order.path, order.key, "-", (), PATH_S)).works)
        self._apply(facts.PeerTried(offer_id=order.offer.offer_id, reached=reached))

    async def _reach_master(self, order: orders.ReachMaster) -> None:
        where = Endpoint(order.addr, order.port)
        if error := await reach(where, order.own_port):
            text = messages.unreachable_store(str(where), error)
            self._apply(facts.MasterUnreachable(round_uid=order.round_uid, text=text))
        else:
            self._apply(facts.MasterReached(round_uid=order.round_uid))


def _is_ours(error: BaseException) -> bool:
    """Return whether code of this package was running when a callback failed, or the callback could not be called."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)][1:]  # the first one is the event loop's
    packages = {frame.f_globals.get("__name__", "").partition(".")[0] for frame in frames}
    return not packages or __package__.partition(".")[0] in packages
