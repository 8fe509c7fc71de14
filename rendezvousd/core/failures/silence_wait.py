"""What the daemon knows while members of a round are silent, and how long it waits for them. See failures.silence.

None of it is stored. A new leader notices the silence again, and starts its timers again.
"""

from __future__ import annotations

import enum

from immutables import Map
from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.model import Progress
from rendezvousd.common.risk import Loss
from rendezvousd.core.membership.lease_math import Pace

# The wait if a break would cost much, or an unknown amount. It outlasts most link flaps with TCP's back-off.
WAIT_MAX_S = 60.0
# A step is overdue after this multiple of its usual time.
OVERDUE_STEPS = 1.5
# A node that dies has sent its last message less than this many heartbeats before its last step.
LAST_STEP_HEARTBEATS = 2
WAITS = "waiting for the other workers"  # the only phase that does no work, as workers name it


class Silent(Struct, frozen=True, kw_only=True, gc=False):
    """A member whose lease has expired, but which keeps its seat because its workers may train on."""

    name: str
    since_at: float  # its last message
    progress: Progress | None = None  # in its last heartbeat


class Silence(Struct, frozen=True, kw_only=True):
    """A time in which at least one member of the running round is silent."""

    nodes: Map[str, Silent] = Map()  # by uid; empty: the silence is over
    names: Map[str, str] = Map()  # the uids of these nodes and of those that have returned, by name
    began_at: float = 0.0  # the last message of the first one
    noticed_at: float = 0.0  # when the lease of the last one expired
    short_at: float | None = None  # since when the other nodes are too few for a round
    reconnects_until_at: float = 0.0  # a link has just come back, so nodes and collectives get until then
    is_announced: bool = False  # by an alert
    number: int = 0  # counts the silences that have got a line


class Pulse(Struct, frozen=True, kw_only=True):
    """A summary of the heartbeats of the members that are not silent: whether the training still makes steps, and what
    a restart would cost."""

    stepped_at: float | None = None  # the end of the newest step; None: they report no steps
    step_s: float = 0.0  # the usual time of a step; 0: unknown
    is_in_phase: bool = False
    restart_s: float = 0.0  # what the start of this round took, up to its first step
    host_loss: Loss | None = None  # what the next round would repeat; None: unknown


class Fallback(enum.Enum):
    """What the training would resume from if the round broke now: the script's checkpoint, a step saved by `--rescue`,
    or the memory of surviving workers."""

    CHECKPOINT = "checkpoint"
    RESCUE = "rescue"
    IN_PROCESS = "in process"


def wait_ends_at(since_at: float, pulse: Pulse, fallback: Fallback, pace: Pace) -> float:
    """Return when a break becomes better than waiting for a member whose last message arrived at `since_at`.

    Each new step moves this instant. If the wait is as long as a break would cost, the job loses at most twice as much
    as it would with the knowledge of whether the node returns.
    """
    stalled_at = since_at
    overdue_at = since_at
    if pulse.stepped_at is not None:
        overdue_at = max(since_at, pulse.stepped_at + OVERDUE_STEPS * pulse.step_s)
        if pulse.stepped_at > since_at + LAST_STEP_HEARTBEATS * pace.heartbeat_s:
            stalled_at = pulse.stepped_at
    # The end of a step is reported with the next heartbeat.
    earliest_at = max(stalled_at + pace.lease_s, overdue_at + pace.heartbeat_s)
    if pulse.is_in_phase or fallback is Fallback.CHECKPOINT:
        return max(earliest_at, stalled_at + WAIT_MAX_S)
    if fallback is Fallback.IN_PROCESS:
        return earliest_at
    return max(earliest_at, overdue_at + _rescue_cost_s(pulse))


def _rescue_cost_s(pulse: Pulse) -> float:
    """Return the seconds that a break would cost a job with `--rescue`, for its restart and its repeated steps, up to
    WAIT_MAX_S."""
    loss = pulse.host_loss
    if pulse.stepped_at is None or (loss is not None and loss.to_checkpoint):
        return WAIT_MAX_S
    repeated_s = pulse.step_s if loss is None else loss.ms / 1000
    return min(pulse.restart_s + repeated_s, WAIT_MAX_S)


def with_progress(pulse: Pulse, progress: Progress) -> Pulse:
    """Add the `progress` from one member's heartbeat to `pulse`: its step time, whether it is in a phase, and what a
    failure would lose. The time after the last step counts as a phase."""
    is_done = progress.tally is not None and progress.tally.done
    return replace(
        pulse,
        step_s=max(pulse.step_s, progress.step_s),
        is_in_phase=pulse.is_in_phase or is_done or progress.phase not in ("", WAITS),
        host_loss=pulse.host_loss if progress.risk is None else progress.risk.host,
    )
