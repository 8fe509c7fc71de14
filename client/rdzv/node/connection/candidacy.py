"""When a node starts a daemon for a job whose daemon moves (Few candidates).

The leader names three successors, which start a daemon as soon as they lose it. The other nodes wait until the arbiter
shows no life for some time. Then their number doubles at each step, so that a few start however many are left.
"""

from __future__ import annotations

import enum
import math

from msgspec import Struct

AT_ONCE = 3
START_S = 2.0  # until a daemon that was started leads in a vacant arbiter, and its address can be read


class Role(enum.Enum):
    """What the daemon of a node has to be."""

    NONE = "none"
    READY = "ready"  # its process has done the imports, and does not touch the arbiter
    RUNNING = "running"  # it campaigns or leads


class LeaderSighting(Struct, frozen=True, kw_only=True):
    """What a node knows of the leader. Instants are seconds of the node's clock."""

    host: str = ""  # the node of the last daemon that has answered; empty: none has
    successors: tuple[str, ...] = ()
    nodes: int = 0  # of the last round
    away_since: float | None = None  # None: the daemon answers, or no attempt has failed yet
    looked_at: float | None = None  # when the arbiter has answered last, since then
    alive_at: float | None = None  # when it has last shown a live leader
    is_vacant: bool = False  # it shows no leader, live or dead


class Candidate(Struct, frozen=True, kw_only=True):
    """The constant settings of a node."""

    name: str
    max_nodes: int
    ttl_s: float  # of a leader
    draw: float  # random, from 0 to 1


def role(node: Candidate, sight: LeaderSighting, present: Role) -> Role:
    """Return what the daemon of this node has to be now.

    Rule "Few candidates": Three successors start a daemon when the leader is lost. Other nodes do so later, in growing
    numbers.
    Why: A daemon on each of 1,000 nodes would overload the arbiter.
    Checked in tests/daemon/sim/test_successors.py.

    About three nodes start a daemon when the job begins, and those that lose the election end theirs. The first
    successor keeps a process ready. Its launcher and that of the leader check a job's folder every three seconds, and
    warn if no takeover is possible. While no daemon answers, all nodes together read the leader's address at most
    HINTS_PER_S times a second (rendezvousd.common.hints).
    """
    if sight.away_since is None:
        if sight.host == node.name:
            return Role.RUNNING
        return Role.READY if sight.successors[:1] == (node.name,) else Role.NONE
    # With fewer than three successors, this node has arrived after they were named.
    if sight.host and (node.name in (sight.host, *sight.successors) or len(sight.successors) < AT_ONCE):
        return Role.RUNNING
    if sight.looked_at is None:
        return present
    return Role.RUNNING if sight.looked_at >= _due_at(node, sight, sight.away_since) else present


def _due_at(node: Candidate, sight: LeaderSighting, away_since: float) -> float:
    """Return from when a node that is no successor starts a daemon."""
    place = AT_ONCE + node.draw * sight.nodes if sight.host else node.draw * node.max_nodes
    if place <= AT_ONCE and not sight.host and sight.alive_at is None:
        return -math.inf
    steps = math.log2(max(1.0, place / AT_ONCE))
    quiet_since = max(away_since, sight.alive_at or away_since)
    if sight.is_vacant and not sight.host:
        return quiet_since + steps * START_S
    # a live leader shows itself once in each time to live
    return quiet_since + 2 * node.ttl_s + START_S + steps * (node.ttl_s + START_S)
