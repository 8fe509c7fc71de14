"""The values by which a job that goes bad without dying is noticed, and the alerts that name it.

Launchers report `Vitals`, and the daemon compares those of all nodes. Both raise alerts. The protocol has a message
with the name and the fields of each class.
"""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

CHAOS = "--chaos"  # `JobEvent.by` of a round that such a fault has broken
ALERTS_MAX = 4  # in one message between a node and the daemon
ALERT_BYTES = 1024
# Loaders that work this share of the time cannot deliver more. If another rank's are as slow, their own rank waits
# for it in a collective, and never for a batch.
SATURATED = 0.9

# The names and values of what should be the same on all nodes. A frozenset keeps its hash, which each node of a large
# job needs.
Description: TypeAlias = frozenset[tuple[str, str]]


class Alert(Struct, frozen=True):
    """Something that the user of a job must know."""

    kind: str  # see alert_kinds.py
    text: str  # one line for people
    round: int = 0  # 0: it is about the whole job


class Quiet(Struct, frozen=True):
    """A node's workers have been outside of their steps for long."""

    kind: str  # NO_FIRST_STEP or NO_EXIT
    seconds: int  # it doubles from one report to the next
    note: str = ""  # for people


class Stall(Struct, frozen=True, kw_only=True):
    """A node's workers have made no step, printed nothing and finished no collective for long."""

    seconds: int  # when the node first reported it
    has_steps: bool = False  # in this round
    note: str = ""  # for people: what would restart the job
    works: bool = False  # a worker still runs code, or reads or writes a little


class RankSpeed(Struct, frozen=True, kw_only=True):
    """How one worker has spent a window of its steps."""

    rank: int
    window: int = 0  # counts them
    own: float = 0.0  # the share of the time in which it did not wait for other workers; on a GPU, the same as `data`
    data: float = 0.0  # the share in which it waited for a batch
    probe_ns: int = 0  # the time of a fixed matrix product; 0: unknown
    device: int = 0  # equal for devices of one model
    on_gpu: bool = False
    loading: float = 0.0  # the share in which its loader processes work; 0: unknown


class RefusedUpdate(Struct, frozen=True, kw_only=True):
    """A worker has not made an update, because its gradients are not finite."""

    rank: int
    step: int
    is_origin: bool = False  # they were not finite before they were summed with those of the others
    batch: str = ""  # for people


class ReplicaSum(Struct, frozen=True, kw_only=True):
    """The checksum of a worker's weights before the update of a step."""

    rank: int
    step: int
    group: int = 0  # equal for workers that must have the same weights
    value: int = 0
    heals: bool = False  # the workers have found an odd replica themselves, and keep it out of their rescues


class Vitals(Struct, frozen=True, kw_only=True):
    """The newest measurements of a node's workers in their round."""

    quiet: Quiet | None = None
    speeds: tuple[RankSpeed, ...] = ()
    refused: tuple[RefusedUpdate, ...] = ()
    sums: tuple[ReplicaSum, ...] = ()  # all of one step
    is_at_risk: bool = False  # the alert AT_RISK of this node applies
    stall: Stall | None = None
    has_chaos: bool = False  # the node has caused a fault of --chaos in this round, or is about to
    only_dumps: bool = False  # its workers have ended, except for those whose core dumps the kernel still writes
