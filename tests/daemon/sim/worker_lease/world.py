"""One node with a worker, and daemons that may give its seat to another node, in any schedule of faults.

Only the simulation knows the true time. Each node and daemon has its own clock, which runs a little too fast or too
slow. The code that decides is real: how long a worker may live (rdzv), and the whole daemon, with its engine and its
streams. The simulation models the rest: messages, the node's launcher and watchdog, who leads, and how long a write
takes.

It checks one thing: the worker has ended before the worker that takes its seat begins.
"""

from __future__ import annotations

import gc
import random
from collections.abc import Callable
from types import SimpleNamespace

from msgspec.structs import replace

from rendezvousd.common.model import JobWatermark
from rendezvousd.core.assignment import active_round_uid
from rendezvousd.core.events import RestartRequested
from rendezvousd.core.membership import lease_math
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.engine import actor as engine
from rendezvousd.engine import founder
from tests.daemon.sim.worker_lease.daemon import DaemonTerm
from tests.daemon.sim.worker_lease.node import LeasedNode
from tests.daemon.sim.worker_lease.plan import (
    HORIZON_S,
    LEASE_S,
    NEVER,
    NO_TIME_S,
    RECORD,
    ROUND,
    Clock,
    Schedule,
    other_reports,
)
from tests.sim.world import machines


class LeaseWorld(machines.World):
    """One schedule. `play` runs it, and returns how long the worker was still alive when its successor began."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__(0)
        self.rng = rng
        self.successor_at = NEVER
        self.plan = Schedule(rng)
        self.daemons: list[DaemonTerm] = []
        self.node = LeasedNode(self)
        self._found_daemons()

    @property
    def t(self) -> float:
        return self.now

    def play(self) -> float:
        """Return the overlap in seconds; 0: there is none. Raises AssertionError for any other error."""
        secrets, collects = vars(engine)["secrets"], gc.isenabled()
        vars(engine)["secrets"] = vars(founder)["secrets"] = SimpleNamespace(token_hex=self._token)
        gc.disable()
        try:
            self.run(HORIZON_S, self._done)
            assert not self.failure, self.failure
            self.end()
        finally:
            vars(engine)["secrets"] = vars(founder)["secrets"] = secrets
            if collects:
                gc.enable()
        overlap_s = min(self.node.gone_at, HORIZON_S) - self.successor_at if self.node.worker_started else 0.0
        return overlap_s if overlap_s > NO_TIME_S else 0.0

    def _token(self, size: int) -> str:
        return f"{self.rng.getrandbits(8 * size):0{2 * size}x}"

    def _done(self) -> bool:
        return self.successor_at < NEVER and self.node.gone_at < NEVER and self.now > self.plan.starts_at

    def succeeded(self) -> None:
        """Begin a round in which another node may have the seat."""
        self.successor_at = min(self.successor_at, self.now)
        self.changed = True

    def _found_daemons(self) -> None:
        plan = self.plan
        first = DaemonTerm(
            self, self.clock(0.0), ends_at=plan.failover_at, pauses=plan.daemon_pause, writes_s=plan.slow_writes_s
        )
        self.daemons.append(first)
        first.begin(RECORD)
        first.peer.node_report(other_reports("running"))
        if plan.failover_at < NEVER:
            self.at(plan.failover_at + plan.interregnum_s, self._another_leads)
        if plan.restart_at < NEVER:
            self.at(plan.restart_at, lambda: self.daemons[-1].ask(RestartRequested(by="op", reason="")))
        if plan.longer_lease_at < NEVER:
            report = other_reports("running", lease_s=LEASE_S * 2)
            self.at(plan.longer_lease_at, lambda: self.daemons[-1].peer.node_report(report))

    def _another_leads(self) -> None:
        plan, last = self.plan, self.daemons[0]
        assert last.record is not None
        new = DaemonTerm(self, self.clock(0.0), ends_at=NEVER, pauses=plan.other_pause, writes_s=plan.other_writes_s)
        self.daemons.append(new)
        if not plan.forgets:
            new.begin(last.record, plan.overlap_s)
            new.peer.node_report(other_reports("running" if active_round_uid(last.record.job) == ROUND else "stopped"))
            return
        new.begin(None)
        if plan.all_new:
            new.peer.node_report(
                replace(other_reports("new"), uid=NodeUid("fresh"), watermark=JobWatermark(), worker_group=None)
            )
        else:
            new.peer.node_report(other_reports("running", lease_s=last.record.job.lease_s))

    def clock(self, offset: float) -> Clock:
        """Return a clock that shows `offset` now."""
        rho = lease_math.CLOCK_RATE
        rate = self.rng.choice((1 - rho, 1 - rho, 1.0, 1 + rho, 1 + rho, self.rng.uniform(1 - rho, 1 + rho)))
        return Clock(rate, offset - rate * self.t)

    # ------------------------------------------------------------------------------------------------ the network

    def carry(self, *, up: bool, deliver: Callable[[], None]) -> None:
        """Deliver a message: at once, late, when the connection works again, or never."""
        plan, rng = self.plan, self.rng
        delay_s = rng.choice((0.0, 0.0, plan.delay_s)) if rng.random() > plan.late else rng.uniform(0.0, 6.0)
        if plan.cut_at <= self.t < plan.mended_at and plan.cuts in ("both", "up" if up else "down"):
            if not plan.holds or plan.mended_at == NEVER:
                return
            delay_s += plan.mended_at - self.t
        elif rng.random() < plan.loss:
            return
        self.at(self.now + delay_s, deliver)
