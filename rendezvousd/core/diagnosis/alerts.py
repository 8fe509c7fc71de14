"""Keep the alerts of a job, which its nodes or the rules about their vitals have raised (Alert)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from msgspec.structs import replace

from rendezvousd.common.text import NAMES_MAX, listed
from rendezvousd.common.vitals import (
    ALERTS_MAX,
    AT_RISK,
    LONG_PAUSE,
    MEMORY_GROWTH,
    NETWORK,
    NO_EXIT,
    NO_FIRST_STEP,
    SERVICE_ENDED,
    SERVICE_STATE,
    SET_UP,
    SILENCE,
    SLOW_RANK,
    STALL,
    WAIT,
    Alert,
)
from rendezvousd.core.diagnosis.state import RoundVitals
from rendezvousd.core.job import Job
from rendezvousd.core.membership.state import Seat
from rendezvousd.core.round import Round

KEPT = 32
_OF_RUNNING_ROUND = (
    *(NO_FIRST_STEP, NO_EXIT, SET_UP, SLOW_RANK, AT_RISK),
    *(SILENCE, LONG_PAUSE, MEMORY_GROWTH, STALL, SERVICE_ENDED, SERVICE_STATE, WAIT),
)
_UNMEASURED = RoundVitals()


def add(job: Job, kind: str, text: str) -> Job:
    """Return the job with an alert of the daemon about its last round."""
    return _with(job, Alert(kind, text, job.watermark.round))


def adopt(job: Job, reported: Iterable[Alert]) -> Job:
    """Return the job with the alerts that a node has raised.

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
    """Return the job in which the last alert of this kind no longer applies."""
    return remember(job, over=job.diagnosis.over | {kind})


def renew(job: Job, kind: str) -> Job:
    """Return the job in which the last alert of this kind applies again."""
    return remember(job, over=job.diagnosis.over - {kind})


def standing(job: Job) -> list[Alert]:
    """Return the last alert of each kind, if it still applies."""
    running = job.running.number if job.running is not None else None
    last = {it.kind: it for it in job.diagnosis.alerts if it.kind not in job.diagnosis.over}
    rounds = dict.fromkeys(_OF_RUNNING_ROUND, running) | {NETWORK: job.watermark.round}
    return [it for it in last.values() if rounds.get(it.kind, it.round) == it.round]


def to_print(job: Job) -> list[Alert]:
    """Return the alerts for the nodes. A node may see no desired state between two rounds."""
    recent = (alert for alert in job.diagnosis.alerts[-ALERTS_MAX:] if alert.round >= job.watermark.round - 1)
    # A node that returns or joins must not report a silence or a stall that is over.
    return [alert for alert in recent if alert.kind not in (SILENCE, STALL, WAIT) or alert in standing(job)]


def remember(job: Job, **changes: object) -> Job:
    """Return the job with these fields of its JobDiagnosis."""
    return replace(job, diagnosis=replace(job.diagnosis, **changes))


def of_round(job: Job) -> RoundVitals:
    """Return what was measured in the last round."""
    return job.diagnosis.of_round if job.diagnosis.round == job.watermark.round else _UNMEASURED


def measured(job: Job, **changes: object) -> Job:
    """Return the job with these fields of its RoundVitals."""
    return remember(job, round=job.watermark.round, of_round=replace(of_round(job), **changes))


def seat_of(round_: Round, rank: int) -> Seat:
    return round_.seats[bisect_right(round_.seats, rank, key=lambda seat: seat.first_rank) - 1]


def named(round_: Round, ranks: Iterable[int]) -> str:
    """Return "rank 1 on a", or "ranks 1, 2, 3 and 5 more on a, b"."""
    ranks = sorted(ranks)
    nodes = list(dict.fromkeys(seat_of(round_, it).name for it in ranks))
    return f"rank{'s' * (len(ranks) > 1)} {listed([str(it) for it in ranks])} on {listed(nodes)}"
