"""Keep the alerts of a job, which its nodes or the rules about their vitals have raised (Alert)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from msgspec.structs import replace

from rendezvousd.common.alert_kinds import (
    KINDS,
    NETWORK,
    SILENCE,
    STALL,
    WAIT,
)
from rendezvousd.common.text import NAMES_MAX, listed
from rendezvousd.common.vitals import ALERTS_MAX, Alert
from rendezvousd.core.diagnosis.state import RoundVitals
from rendezvousd.core.job import Job
from rendezvousd.core.membership.state import Seat
from rendezvousd.core.round import Round

KEPT = 32
_OF_RUNNING_ROUND = tuple(name for name, kind in KINDS.items() if kind.of_round)
_UNMEASURED = RoundVitals()


def add(job: Job, kind: str, text: str) -> Job:
    """Raise an alert of this `kind` with this `text` about the job's last round. All nodes print it, and it becomes an
    event of the history."""
    return _with(job, Alert(kind, text, job.watermark.round))


def adopt(job: Job, reported: Iterable[Alert]) -> Job:
    """Add the alerts that a node has `reported` to those of the job, at most NAMES_MAX of each kind in a round.

    Rule "Alert": Each alert of a node or of the daemon becomes one event, and all nodes but planned spares print it
    once. Of the nodes' alerts, three of each kind count in a round.
    Why: Users read the console of one node, and a thousand nodes may have the same trouble.
    Checked in tests/daemon/unit/core/diagnosis/test_vitals.py.
    """
    for alert in reported:
        if sum((it.kind, it.round) == (alert.kind, alert.round) for it in job.diagnosis.alerts) < NAMES_MAX:
            job = _with(job, alert)
    return job


def _with(job: Job, alert: Alert) -> Job:
    known = job.diagnosis.alerts
    return remember(
        job, alerts=known if alert in known else (*known, alert)[-KEPT:], over=job.diagnosis.over - {alert.kind}
    )


def end(job: Job, kind: str) -> Job:
    """Mark the last alert of this `kind` as over, so that the job's status no longer shows it."""
    return remember(job, over=job.diagnosis.over | {kind})


def renew(job: Job, kind: str) -> Job:
    """Mark the last alert of this `kind` as current again after `end`, without raising a new one."""
    return remember(job, over=job.diagnosis.over - {kind})


def standing(job: Job) -> list[Alert]:
    """Return the alerts that are current: the last one of each kind, unless it was ended or is about a round that is
    over."""
    running = job.running.number if job.running is not None else None
    last = {it.kind: it for it in job.diagnosis.alerts if it.kind not in job.diagnosis.over}
    rounds = dict.fromkeys(_OF_RUNNING_ROUND, running) | {NETWORK: job.watermark.round}
    return [it for it in last.values() if rounds.get(it.kind, it.round) == it.round]


def to_print(job: Job) -> list[Alert]:
    """Return the alerts that nodes must print: those of the last two rounds, because a node may miss the desired state
    between two rounds. Alerts about a silence or a stall that is over are left out."""
    recent = (alert for alert in job.diagnosis.alerts[-ALERTS_MAX:] if alert.round >= job.watermark.round - 1)
    # A node that returns or joins must not report a silence or a stall that is over.
    return [alert for alert in recent if alert.kind not in (SILENCE, STALL, WAIT) or alert in standing(job)]


def remember(job: Job, **changes: object) -> Job:
    """Set the fields `changes` in `job.diagnosis`, which lasts for all rounds."""
    return replace(job, diagnosis=replace(job.diagnosis, **changes))


def of_round(job: Job) -> RoundVitals:
    """Return the measurements of the job's last round, such as its slow ranks and its stalls. They are empty at the
    beginning of each round."""
    return job.diagnosis.of_round if job.diagnosis.round == job.watermark.round else _UNMEASURED


def measured(job: Job, **changes: object) -> Job:
    """Set the fields `changes` in the measurements of the job's last round, which `of_round` returns."""
    return remember(job, round=job.watermark.round, of_round=replace(of_round(job), **changes))


def seat_of(round_: Round, rank: int) -> Seat:
    """Return the seat of the node that runs the worker with this global `rank`."""
    return round_.seats[bisect_right(round_.seats, rank, key=lambda seat: seat.first_rank) - 1]


def named(round_: Round, ranks: Iterable[int]) -> str:
    """Name these `ranks` with their nodes for people: "rank 1 on a", or "ranks 1, 2, 3 and 5 more on a, b"."""
    ranks = sorted(ranks)
    nodes = list(dict.fromkeys(seat_of(round_, it).name for it in ranks))
    return f"rank{'s' * (len(ranks) > 1)} {listed([str(it) for it in ranks])} on {listed(nodes)}"
