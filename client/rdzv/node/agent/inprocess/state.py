"""The state of workers that outlive their round, or that are started without one."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from rdzv.node.agent.model import LoopPhase
from rdzv.node.agent.orders import Stop
from rendezvousd.common.model import LateSeat


class HeldStop(Struct, frozen=True, kw_only=True):
    """A `Stop` that is held back until the workers have left their round in `rdzv.rounds()`, so that they can survive
    it."""

    order: Stop
    due_at: float  # then it waits no longer
    kill_at: float  # the end of its grace
    is_overdue: bool = False  # it waits for a busy worker
    is_final: bool = False  # it waits for no busy worker


class LateSetUp(Struct, frozen=True, kw_only=True):
    """The workers that a node starts without a round under `--late-seats`, and how the last such start has ended."""

    number: int = 0  # counts the starts
    uid: str = ""  # stands for the round in the facts about these workers; empty: there are none
    round: int = 0  # that ran at the last start
    is_stopping: bool = False
    failed: LateSeat | None = None  # until the daemon has used a restart for it
    is_off: bool = False  # the script cannot reach its loop without a round


class InProcessState(Struct, frozen=True, kw_only=True):
    """Where each worker is in its loop over `rdzv.rounds()`, and the stop or the late seat that waits for them."""

    loops: Mapping[int, LoopPhase] = field(default_factory=dict)  # of the workers that may survive, by local rank
    holders: frozenset[int] = frozenset()  # those of them that have left their last round with the whole state
    held_stop: HeldStop | None = None
    set_up: LateSetUp = LateSetUp()
