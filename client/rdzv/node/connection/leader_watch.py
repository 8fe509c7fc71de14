"""Follow a daemon that moves. A node looks into the arbiter only while no daemon answers it."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any

from msgspec.structs import replace

from rdzv.compat.swallowed import suppress
from rdzv.net.endpoints import Endpoint
from rdzv.net.resolver import Resolver
from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.node.agent.model import DesiredState
from rdzv.node.connection.candidacy import LeaderSighting
from rendezvousd.common import aio
from rendezvousd.common.hints import CALL_S, HINTS_PER_S, Hint, call_name, job_tag

EAGER_S = 0.1  # between two looks of a node that may lead next, or has led
LOOK_MIN_S = 0.2
SLOWER = 1 / 20  # of the time without a daemon; this much lies between two looks, up to a second
UNREACHED_S = 3.0  # longer than a dead leader's address stays in etcd
WAIT_S = 1.0  # for a leader, until the session reports that there is none


class LeaderWatch:
    """Gives a session the address of the leader. All calls belong to one event loop."""

    def __init__(
        self,
        resolver: Resolver,
        node_name: str,
        nodes: int,
        on_later_round: Callable[[int], None],
        look: Callable[[], Awaitable[Hint]] | None = None,
    ) -> None:
        """`nodes`: how many the job may have. `on_later_round` is called with the number of a round that was sealed
        without this node. `look` replaces the resolver's."""
        self._resolver, self._node_name, self._nodes = resolver, node_name, nodes
        self._on_later_round = on_later_round
        self._look = look or (lambda: run_blocking(resolver.hint, within_s=None))
        self._time = asyncio.get_running_loop().time
        self._hint: Hint | None = None
        self._problem = ""  # of the last look
        self._unreached_since: float | None = None  # no connection to the present address was made since
        self._called_at = -CALL_S
        self._served: DesiredState | None = None  # the last reply of a daemon
        self._wanted = asyncio.Event()  # no daemon answers
        self._wanted.set()
        self._moved = asyncio.Event()  # it is replaced after each use
        self.sight = LeaderSighting()
        self.on_sight: Callable[[], None] = lambda: None
        self.may_host = False  # this node can start a daemon
        self.is_candidate = False  # a daemon of this node campaigns

    def served(self, desired_state: DesiredState) -> None:
        """Note a reply of a daemon."""
        self._wanted.clear()
        self._unreached_since = None
        if desired_state.hosted_by:  # a refusal has no word of the job
            self._served, self._nodes = desired_state, max(1, desired_state.watermark.group_size or self._nodes)
            self._see(
                LeaderSighting(host=desired_state.hosted_by, successors=desired_state.successors, nodes=self._nodes)
            )

    def lost(self, text: str = "", *, connected: bool = True) -> str:
        """Note that a stream has ended, or an attempt has failed. Return `text` with what is wrong with the arbiter, or
        with the way to the leader."""
        self._wanted.set()
        if connected or self._unreached_since is None:
            self._unreached_since = None if connected else self._time()
        if self._is_unreachable:
            text += "; this daemon is alive: open its port, or give its node another --local-addr"
        if self.sight.away_since is None:
            self._see(replace(self.sight, away_since=self._time()))
        return text if self._problem in text else f"{text}; {self._problem}"

    @property
    def _is_unreachable(self) -> bool:
        """Whether the leader has shown life in the arbiter, some time after the first connection had failed."""
        since, alive_at = self._unreached_since, self.sight.alive_at
        return since is not None and alive_at is not None and alive_at >= since + UNREACHED_S

    @property
    def is_confirmed(self) -> bool:
        """Whether the address is known to be of a live leader. The port of a dead one may belong to another job."""
        return self._hint is not None and (not self._hint.beat or self.sight.alive_at is not None)

    async def endpoint(self) -> Endpoint:
        """Return the last known address of the leader. Raises OSError if there is none."""
        with suppress(OSError):
            return self._resolver.endpoint_of(self._hint or Hint())
        with suppress(TimeoutError):  # also for a damaged address, or the session would spin
            await aio.wait_for(self._moved.wait(), WAIT_S)
        if self._hint is None or (self._problem and not self._hint.address):
            raise OSError(self._problem or f"{self._resolver} has not answered yet")
        return self._resolver.endpoint_of(self._hint)

    async def until_moved(self, streams: Coroutine[Any, Any, None]) -> bool:
        """Run `streams` until the address changes. Return whether it has returned before."""
        running, moved = asyncio.ensure_future(streams), asyncio.ensure_future(self._moved.wait())
        try:
            await asyncio.wait([running, moved], return_when=asyncio.FIRST_COMPLETED)
        finally:
            moved.cancel()
            running.cancel()
            await asyncio.wait([running])
        if running.cancelled():
            self.lost()
            return False
        running.result()
        return True

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Look for the leader in this scope, whenever no daemon answers."""
        async with aio.TaskGroup() as group:
            looking = group.create_task(self._look_for_ever())
            yield
            looking.cancel()

    async def _look_for_ever(self) -> None:
        await self._look_once()
        while True:
            await self._wanted.wait()
            await asyncio.sleep(self._interval_s() * random.random())  # all nodes have lost the daemon together
            while self._wanted.is_set():
                await self._look_once()
                await self._call_leader()
                await asyncio.sleep(self._interval_s())

    async def _call_leader(self) -> None:
        """Report through the arbiter that this node cannot reach the leader, which may then hand over."""
        if (
            self.may_host
            and self._hint is not None
            and self._is_unreachable
            and self._time() >= self._called_at + CALL_S
        ):
            self._called_at, name = self._time(), call_name(self._hint.address, self._node_name)
            with suppress(OSError):  # the next look reports it
                await run_blocking(lambda: self._resolver.call(name), within_s=None)

    def _interval_s(self) -> float:
        sight = self.sight
        away_s = 0.0 if sight.away_since is None else self._time() - sight.away_since
        if self.is_candidate or self._node_name in (sight.host, *sight.successors):
            return EAGER_S if away_s < 60 else 4 * EAGER_S
        shared_s = self._nodes / HINTS_PER_S
        if self._served is None:  # nodes arrive at different times, and there may be far fewer than the maximum
            shared_s = min(shared_s, max(1.0, away_s))
        return max(LOOK_MIN_S, min(1.0, SLOWER * away_s), shared_s)

    async def _look_once(self) -> None:
        try:
            hint = await self._look()
        except OSError as error:
            self._problem = messages.problem(error)
            return
        if not self._wanted.is_set():
            return
        before, self._hint, self._problem, now = self._hint, hint, "", self._time()
        lives = bool(hint.address) and (not hint.beat or (before is not None and hint != before))
        self._see(
            replace(
                self.sight, looked_at=now, is_vacant=not hint.address, alive_at=now if lives else self.sight.alive_at
            )
        )
        if hint.address != ("" if before is None else before.address):
            self._unreached_since = None
            moved, self._moved = self._moved, asyncio.Event()
            moved.set()
        if not hint.address:
            self.lost()
        served = self._served
        if served is not None and hint.job == job_tag(served.job_uid) and hint.round > served.watermark.round:
            self._on_later_round(hint.round)

    def _see(self, sight: LeaderSighting) -> None:
        if sight != self.sight:
            self.sight = sight
            self.on_sight()
