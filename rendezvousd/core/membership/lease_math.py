"""How often nodes send a heartbeat, and how long a lease lasts (Reconnect grace).

Each message of a node renews its lease. engine/node_leases.py has the clock and the table of leases. A heartbeat
changes no job: only a lease that expires does, as the event `NodeLost` (node_loss.py).
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.core.settings import Timing

# Heartbeats that a daemon answers without being busy. One costs about 90 us of CPU, so these take 9 % of a core.
HEARTBEATS_PER_S = 1000
# The longest lease is a week. Longer ones are mistakes, or come from a job's own lease with very many nodes.
LEASE_MAX_S = 7 * 24 * 3600.0

# All limits are reached by then. A power without a limit would overflow after some time.
DOUBLINGS_MAX = 32

# No clock of a node or daemon deviates from true time by more than this part. NTP corrects by at most 500 millionths,
# and a quartz deviates by about 100.
CLOCK_RATE = 0.001
# Time that a node whose stream broke needs for a round trip, and to connect to a daemon that is up.
ROUND_TRIP_S = 0.2
# Nodes send SIGTERM up to a quarter of a lease before its end. A daemon must be back before.
KEPT = 3 / 4


class Pace(Struct, frozen=True):
    """How often a node must send a heartbeat, how long its lease lasts, and its longest pause between two attempts to
    connect, in seconds."""

    heartbeat_s: float
    lease_s: float
    retry_max_s: float


def pace(timing: Timing, nodes: int) -> Pace:
    """Return the heartbeat interval and the lease for a daemon that serves `nodes` nodes in all.

    With more than 1,000 nodes the interval grows, so that all together send 1,000 messages a second. The lease grows
    with it. Reconnects are spread over a millisecond for each node, because a stream costs the daemon a fraction of
    that.
    """
    heartbeat_s = max(timing.heartbeat_s, nodes / HEARTBEATS_PER_S)
    return Pace(
        heartbeat_s=heartbeat_s,
        lease_s=min(heartbeat_s * timing.lease_intervals, LEASE_MAX_S),
        retry_max_s=max(1.0, nodes / HEARTBEATS_PER_S),
    )


def pause_s(timing: Timing, times: int) -> float:
    """Return how long a failing node gets no seat, in seconds: `timing.cooldown_s`, doubled for each of the `times`
    that it has just sat out, up to `timing.cooldown_max_s`."""
    return min(timing.cooldown_s * 2.0 ** min(max(0, times), DOUBLINGS_MAX), timing.cooldown_max_s)


def grace_s(timing: Timing, round_trip_s: float, lease_s: float) -> float:
    """Return how long a node whose stream broke may take to return, in seconds. At most its lease.

    Rule "Reconnect grace": A node whose stream broke has about a second to return.
    Why: A killed launcher never returns, and its peers wait for it.
    Checked in tests/daemon/sim/test_engine_streams.py.
    """
    return min(timing.grace_s + 5 * round_trip_s, lease_s)


# ------------------------------------------------------------------------------------------------ worker leases


def worker_bound_s(lease_s: float, kill_s: float) -> float:
    """Return how long workers may live after the daemon read the node's last answered heartbeat, in seconds of the
    daemon's clock. `lease_s` is the longest lease that the node may have received."""
    return (lease_s / (1 - CLOCK_RATE) + kill_s) * (1 + CLOCK_RATE)


def leader_overlap_s(leader_ttl_s: float) -> float:
    """Return how long an earlier leader may still believe that it leads, in seconds of the new leader's clock. Normally
    it does not, because etcd ends a lease only when its holder must know. But a member of an older etcd that was stuck
    while another one took over ends leases that were renewed there. So can an operator."""
    return leader_ttl_s * (1 + CLOCK_RATE) / (1 - CLOCK_RATE)


def outage_s(heartbeat_s: float, takeover_s: float, retry_max_s: float) -> float:
    """Return how long a node may go without an answer during a slow failover: the time since the last answered
    heartbeat, the time without a leader (0: there are no other daemons), the delay before the reconnect, and the
    call."""
    return heartbeat_s + takeover_s + retry_max_s + ROUND_TRIP_S


def worker_lease_min_s(timing: Timing, takeover_s: float) -> float:
    """Return the lease that a job must exceed so that a slow failover stops no workers."""
    return outage_s(timing.heartbeat_s, takeover_s, pace(timing, 1).retry_max_s) / KEPT


def timing_with_worker_lease(timing: Timing, takeover_s: float) -> Timing:
    """Return `timing` with a lease that outlasts a failover of `takeover_s`, so that `--on-daemon-loss=stop` kills no
    workers during one. A lease that was too short is rounded up to whole seconds."""
    least_s = worker_lease_min_s(timing, takeover_s)
    if timing.lease_s > least_s:
        return timing
    return replace(timing, lease_intervals=(int(least_s) + 1) / timing.heartbeat_s)
