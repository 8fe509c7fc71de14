"""How long workers may run without a reply from a daemon (`--on-daemon-loss=stop`). Arithmetic only.

A daemon's reply to a heartbeat names the active round. It lets the workers of this round run for one lease, counted
from the moment when the heartbeat was *sent*. The daemon read the heartbeat later and counts from there, so the lease
ends here first. Workers receive TERM before the lease ends, and KILL at its end. Replies also renew the lease during
a rescue (rdzv.node.agent.rescue.last_step.keeps_lease). Nothing else ends or extends a lease.

Instants are seconds of CLOCK_BOOTTIME, which also counts while the machine sleeps. Durations end in `_s`.
"""

from __future__ import annotations

from collections import deque

from msgspec import Struct
from msgspec.structs import replace

# The normal stop kills this long before the watchdog does. The watchdog would also end the helpers, and the next round
# would start later.
EARLY_S = 0.2
# TERM is sent this part of a lease before its end, or one stop grace before it if that is shorter.
NOTICE = 1 / 4
# Unanswered heartbeats that are remembered. A session gives up a silent daemon long before.
UNANSWERED_MAX = 64


class WorkerLease(Struct, frozen=True, kw_only=True):
    """Until when the workers of one round may run without a further reply from a daemon, under
    `--on-daemon-loss=stop`."""

    round_uid: str
    until: float = 0.0  # the end of the lease
    lease_s: float = 0.0  # its length, from the reply that extended it last
    kill_ordered: bool = False  # the end has come, and the stop in progress was ordered to kill

    def renewed(self, round_uid: str, sent_at: float, lease_s: float) -> WorkerLease:
        """Return the lease after a reply to the heartbeat that was sent at `sent_at`. `round_uid` is the active round
        in the reply; only its lease is extended.

        Example: with a lease of 20 s, a heartbeat that is sent at 100 and answered at 103 extends the lease until 120.
        """
        until = sent_at + lease_s
        if round_uid != self.round_uid or until <= self.until:
            return self
        return replace(self, until=until, lease_s=lease_s)

    def term_at(self, grace_s: float) -> float:
        """Return when the workers get SIGTERM: `grace_s` before the lease ends, or a quarter of the lease before if
        that is shorter. Their round is over on this node from then on."""
        return self.until - min(grace_s, self.lease_s * NOTICE)

    def kill_at(self) -> float:
        """Return when the launcher sends SIGKILL to the workers. That is just before `until`, when the watchdog would
        kill all processes of the node."""
        return self.until - min(EARLY_S, self.lease_s * NOTICE / 2)


class SentHeartbeats:
    """Remembers when each heartbeat of one stream was sent, because a lease counts from the sending of the one that a
    reply answers."""

    def __init__(self) -> None:
        self._unanswered: deque[tuple[int, float]] = deque(maxlen=UNANSWERED_MAX)
        self._answered_at: float | None = None

    def sent(self, seq: int, at: float) -> None:
        """Record that message `seq` is about to be sent; `at` must not be later than the send."""
        self._unanswered.append((seq, at))

    def answered(self, seq: int) -> float | None:
        """Return when message `seq`, which a reply acknowledges, was sent, or an earlier time. None: unknown."""
        while self._unanswered and self._unanswered[0][0] <= seq:
            self._answered_at = self._unanswered.popleft()[1]
        return self._answered_at
