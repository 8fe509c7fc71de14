"""What a node knows of whether its round still runs. rdzv.node.agent.membership.signs changes it."""

from __future__ import annotations

from immutables import Map
from msgspec import Struct

from rendezvousd.common.paths import Paths


class Signs(Struct, frozen=True, kw_only=True):
    """What shows a node that its round still runs while no daemon answers, and whether its workers are paused for lack
    of that."""

    round_uid: str = ""
    at: float = 0.0  # of the last sign that it runs
    link: Paths | None = None  # of its first node; None: its members cannot ask each other
    steps: int | None = None  # at the last look
    look_at: float = 0.0  # the next one
    ask_at: float = 0.0
    asked_at: Map[int, float] = Map()  # on the first node: when each other member has last asked, by group rank
    succeeded: frozenset[int] = frozenset()  # those of them that have
    all_succeeded_at: float | None = None  # when this node learned that
    paused_at: float | None = None
    later_round: int = 0  # that an arbiter has shown
    is_killed: bool = False
