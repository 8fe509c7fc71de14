"""Sum up the heartbeats of a job for its core, which needs them only while a member is silent."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core.events import PulseTaken
from rendezvousd.core.failures import silence
from rendezvousd.core.failures.silence_wait import Pulse, with_progress
from rendezvousd.core.job import Job
from rendezvousd.core.membership.lease_math import Pace
from rendezvousd.engine.node_leases import HEARD_HEARTBEATS, NodeLeases

PULSES_A_HEARTBEAT = 4
REST_MAX_S = 20.0  # the pace, and with it the lease, changes with the daemon's load


def next_pulse_at(job: Job, pace: Pace, now: float) -> float:
    """Return when the pulse after this one is due. A thousand jobs may be cut off together, so these rest."""
    soon_at = now + pace.heartbeat_s / PULSES_A_HEARTBEAT
    return max(soon_at, min(silence.rests_until(job, pace), now + REST_MAX_S)) if job.is_wholly_silent else soon_at


def take_pulse(job: Job, leases: NodeLeases, pace: Pace, now: float) -> PulseTaken:
    """Return what the nodes with a lease have last sent. Looks at every node."""
    pulse = Pulse()
    unheard = set()
    steps_at = []
    restart_s = 0.0
    for row in leases.of(job.run_id, job.nodes):
        node = job.nodes[row.uid]
        is_quiet = now - row.reported_at > HEARD_HEARTBEATS * pace.heartbeat_s
        # Only a heartbeat shows whether a member trains.
        if is_quiet or node.inherited or (node.member and not row.has_sent_heartbeat):
            unheard.add(row.uid)
        if node.member and row.progress is not None:
            pulse = with_progress(pulse, row.progress)
            restart_s = max(restart_s, row.restart_s)
            if row.stepped_at is not None:
                steps_at.append(row.stepped_at)
    pulse = replace(pulse, stepped_at=max(steps_at, default=None), restart_s=restart_s)
    return PulseTaken(pulse=pulse, unheard=frozenset(unheard), pace=pace)
