"""The node: a launcher, its watchdog and a worker. The real code computes how long the worker may live."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rdzv.node.agent.membership.lease import SentHeartbeats, WorkerLease
from rendezvousd.common.model import RoundUid
from tests.daemon.sim.worker_lease.plan import HEARTBEAT_S, LEASE_S, NEVER, ROUND, STOP_GRACE_S, Message, over

if TYPE_CHECKING:
    from tests.daemon.sim.worker_lease.world import LeaseWorld


class LeasedNode:
    """A launcher, its watchdog, and the worker of ROUND."""

    def __init__(self, world: LeaseWorld) -> None:
        self.world = world
        self.plan = world.plan
        self.clock = world.clock(world.rng.uniform(0.0, 1e4))
        self.lease = WorkerLease(round_uid=ROUND)
        self.sendings = SentHeartbeats()
        self.stream, self.seq, self.target = 1, 0, 0
        self.worker_started = False
        self.gone_at = NEVER
        self.word = "running"
        self.stopping = False
        self.lease_expired = False
        self.watched = NEVER  # the end of the lease that the watchdog knows
        self.fired = False  # the watchdog: no process is left that could start another
        self.answered_at = self.now()
        self.last_lease_s = LEASE_S
        world.at(0.0, self._assigned)

    def now(self) -> float:
        return self.clock.read(self.world.t)

    def _assigned(self) -> None:
        """Receive the assignment to the round, as the reply to a heartbeat that was just sent."""
        self._renew(ROUND, self.now(), LEASE_S)
        self.world.at(self.plan.starts_at, self._start_worker)
        self.world.at(0.0, self._tick)
        if self.plan.fails_at < NEVER:
            self.world.at(self.plan.fails_at, self._fails)
        if self.plan.moves_at < NEVER:
            self.world.at(self.plan.moves_at, self._move)

    def _start_worker(self) -> None:
        if self.stopping or self.fired or self.now() >= self.lease.term_at(STOP_GRACE_S):
            if self.gone_at == NEVER:
                self.gone_at = self.world.t
            return
        self.worker_started, self.gone_at = True, NEVER

    def _fails(self) -> None:
        if self.worker_started and not self.stopping and self.gone_at == NEVER:
            self.word = "failed"
            self._stop(STOP_GRACE_S)

    # ------------------------------------------------------------------------------------------------ speaking

    def _tick(self) -> None:
        world = self.world
        if (t := over(world.t, self.plan.launcher_pause)) > world.t:
            world.at(t, self._tick)
            return
        if self.now() - self.answered_at > 2.2 * HEARTBEAT_S:
            self._move()
        self._report()
        world.at(self.clock.when(self.now() + HEARTBEAT_S), self._tick)

    def _report(self) -> None:
        self.seq += 1
        self.sendings.sent(self.seq, self.now())
        message = Message(self.stream, self.seq, self._word(), self.last_lease_s)
        daemon = self.world.daemons[self.target % len(self.world.daemons)]
        self.world.carry(up=True, deliver=lambda: daemon.arrives(message))

    def _word(self) -> str:
        if self.gone_at <= self.world.t:
            return "over" if self.word == "failed" else "lease expired" if self.lease_expired else "stopped"
        return self.word

    def _move(self) -> None:
        """Leave the stream, and open another one."""
        self.target += 1
        self.stream, self.seq, self.sendings, self.answered_at = self.stream + 1, 0, SentHeartbeats(), self.now()

    # ---------------------------------------------------------------------------------------------- receiving

    def answered(self, stream: int, seq: int, valid: RoundUid, lease_s: float) -> None:
        if (t := over(self.world.t, self.plan.launcher_pause)) > self.world.t:
            self.world.at(t, lambda: self.answered(stream, seq, valid, lease_s))
            return
        if stream != self.stream:
            return  # that stream was left
        self.answered_at, self.last_lease_s = self.now(), lease_s
        self._check()
        sent_at = self.sendings.answered(seq)
        if sent_at is not None and not self.lease_expired:
            self._renew(valid, sent_at, lease_s)
        if valid != ROUND:
            self._stop(STOP_GRACE_S)

    def _renew(self, valid: RoundUid, sent_at: float, lease_s: float) -> None:
        renewed = self.lease.renewed(valid, sent_at, lease_s)
        if renewed is self.lease:
            return
        self.lease = renewed
        self.watched = renewed.until
        self.world.at(self.clock.when(self.watched), self._watchdog)
        self.world.at(self.clock.when(renewed.term_at(STOP_GRACE_S)), self._check)

    # ------------------------------------------------------------------------------------------------ stopping

    def _check(self) -> None:
        """Let the launcher check whether the lease ends."""
        if (t := over(self.world.t, self.plan.launcher_pause)) > self.world.t:
            self.world.at(t, self._check)
        elif not self.stopping and self.now() >= self.lease.term_at(STOP_GRACE_S) - 1e-9:
            self.lease_expired = True
            self._stop(max(0.0, self.lease.kill_at() - self.now()))

    def _stop(self, grace_s: float) -> None:
        """Send SIGTERM, and SIGKILL after the grace."""
        if self.stopping:
            return
        self.stopping = True
        self.word = self.word if self.word == "failed" else "stopping"
        if self.plan.obeys:
            self.world.at(self.world.t + self.world.rng.uniform(0.0, 1.0), self._gone)
        if not self.plan.stuck:
            self.world.at(self.clock.when(self.now() + grace_s), self._kill)

    def _watchdog(self) -> None:
        if self.now() >= self.watched - 1e-9:
            self.fired = True
            self._kill()

    def _kill(self) -> None:
        self.world.at(self.world.t + self.plan.dies_after_s, self._gone)

    def _gone(self) -> None:
        if self.gone_at == NEVER:
            self.gone_at = self.world.t
            self.world.changed = True
