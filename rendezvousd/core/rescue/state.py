"""What a job remembers about its rescues."""

from __future__ import annotations

from immutables import Map
from msgspec import Struct

from rendezvousd.common.model import Rescued, RescuePlan
from rendezvousd.core.durability import InHistory, InRecord, OnNodes


class ResizeCost(Struct, frozen=True):
    """The seconds of training that the job would lose if the round after `round` had another size, and could not load
    its snapshot. It is the least that any node reports, because only some may know of the script's last checkpoint."""

    round: int
    seconds: int


class JobRescue(Struct, frozen=True, kw_only=True):
    """What a job knows of the steps that `--rescue` has saved. A job without that option has the defaults."""

    plan: OnNodes[RescuePlan | None] = None  # the last one; see rescue.py
    rescued: OnNodes[Map[int, Rescued]] = Map()  # by the number of the round; see rescued.py
    ended_round: OnNodes[int] = 0  # the last one whose last step was the end of a training
    trainings: InRecord[tuple[str, ...]] = ()  # where its rescues are; see trainings.py
    lineage: InRecord[str] = ""  # of the first node that reported one
    rescue_from: InHistory[str] = ""  # as a node has last reported it
    has_shards: OnNodes[bool] = False  # a node has reported some
    snapshot_nodes: OnNodes[int] = 0  # the greatest that a node has reported
    resize_cost: OnNodes[ResizeCost | None] = None
