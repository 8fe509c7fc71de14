"""The state of the rules that keep the workers' work."""

from __future__ import annotations

from msgspec import Struct

from rdzv.node.agent.facts import SavesSeen


class WorkState(Struct, frozen=True, kw_only=True):
    """How far this node's workers have trained, and whether a stop now has to wait for their save or their phase."""

    saves: SavesSeen = SavesSeen()  # of the round that it names. It changes too often for the worker group
    phases_since: float | None = None  # since when the stop waits for the end of phases
    trained_round: int = 0  # the last one in which a worker of this node has made a step
    ended_by: str = ""  # what has broken that round, for people
    reached_step: tuple[int, int] | None = None  # the last round that has made steps, and its last step
    ended_round: int = 0  # the last one whose last step was the end of a training under --rescue
