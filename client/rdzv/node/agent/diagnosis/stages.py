"""The table of the watcher: for each stage of a worker, its signs of life, its alert and its limit. Pure.

The launcher's sampler finds the signs. `alert_watch.py` applies the first two columns to the workers of a node, and
`hang_limits.py` the third one to each worker. docs/reference/failure-rules.md has the same table for users.
"""

from __future__ import annotations

import enum

from msgspec import Struct

from rendezvousd.common.alert_kinds import NO_EXIT, NO_FIRST_STEP, STALL


class Sign(enum.Flag):
    """The kinds of activity that a worker can show between two samples. The table of stages says which of them count as
    life."""

    NONE = 0
    STEP = enum.auto()
    REPORT = enum.auto()  # of any kind, such as a change of its phase
    OUTPUT = enum.auto()
    COLLECTIVE = enum.auto()  # one has finished
    DATA = enum.auto()  # it has read or written more than a log needs
    NEW_PLACE = enum.auto()  # in its code
    # A loop that waits gives these two as well.
    FEW_BYTES = enum.auto()
    OLD_PLACE = enum.auto()


LIFE = Sign.STEP | Sign.REPORT | Sign.OUTPUT | Sign.COLLECTIVE | Sign.DATA | Sign.NEW_PLACE
ACTIVITY = Sign.FEW_BYTES | Sign.OLD_PLACE


class WorkerStage(enum.Enum):
    """How far a worker has come in its round. The stage selects its signs of life, its alert and its limit in TABLE."""

    SET_UP = enum.auto()  # before a first step, of which it is not known whether one will be seen
    JOINING = enum.auto()  # the same, while it connects to its peers
    STEP_DUE = enum.auto()  # before a first step that is expected
    FIRST_STEPS = enum.auto()
    STEPS = enum.auto()
    PHASE = enum.auto()
    FINISHED = enum.auto()  # its script has returned, or has reached its total
    LEFT = enum.auto()  # another worker has succeeded, or it has reported the end of its steps


class Limit(enum.Enum):
    """The option that limits how long a worker in some stage may make no progress. The value is its name for users."""

    START = "--start-timeout"
    FIRST_STEPS = "a multiple of --hang-timeout"
    STEP = "--hang-timeout"
    PHASE = "a timeout in rdzv.phase()"
    EXIT = "--exit-timeout"


class StageRow(Struct, frozen=True):
    signs: Sign  # each of them restarts the quiet time
    alert: str  # its kind, once the quiet time reaches --warn-after
    limit: Limit


TABLE = {
    WorkerStage.SET_UP: StageRow(LIFE, STALL, Limit.START),
    WorkerStage.JOINING: StageRow(Sign.NONE, NO_FIRST_STEP, Limit.START),
    WorkerStage.STEP_DUE: StageRow(Sign.NONE, NO_FIRST_STEP, Limit.START),
    WorkerStage.FIRST_STEPS: StageRow(LIFE, STALL, Limit.FIRST_STEPS),
    WorkerStage.STEPS: StageRow(LIFE, STALL, Limit.STEP),
    WorkerStage.PHASE: StageRow(LIFE, STALL, Limit.PHASE),
    WorkerStage.FINISHED: StageRow(LIFE, STALL, Limit.EXIT),
    WorkerStage.LEFT: StageRow(Sign.STEP | Sign.REPORT, NO_EXIT, Limit.EXIT),
}
