"""What the page shows of a job's rounds, as JSON."""

from __future__ import annotations

import zlib
from typing import Any

import msgspec

from rendezvousd.common.accounts import Account
from rendezvousd.core.errors import NoSuchJob
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.engine.timeline import RoundRecord, Timeline

NO_RECORD = "this daemon has no record of this round"


def overview(timeline: Timeline) -> dict[str, Any]:
    """Return the points of the plot, and each round without its traceback."""
    return {
        "points": [[round(at, 1), number, step] for at, number, step in timeline.points],
        "rounds": [_round(number, record) for number, record in timeline.rounds.items()],
    }


def details(timeline: Timeline, number: str, *, with_stacks: bool) -> dict[str, Any]:
    """Return why a round broke. Stacks show code and paths, so only operators get those of all workers. Raises
    NoSuchJob."""
    record = next((it for key, it in timeline.rounds.items() if str(key) == number), None)
    if record is None:
        raise NoSuchJob(NO_RECORD)
    failure = None if record.cause is None else record.cause.failure
    is_hang = record.cause is not None and record.cause.kind is CauseKind.WORKER_HUNG
    places = record.places if with_stacks else ()
    return {
        "output": "" if failure is None or (is_hang and record.places) else failure.text,
        "preceding": "" if failure is None else failure.preceding,
        "pid": 0 if failure is None else failure.pid,
        "places": [{"stack": it.stack, "count": it.count, "workers": it.workers} for it in places],
        "hidden": bool(record.places) and not with_stacks,
    }


def details_for_nodes(timeline: Timeline) -> dict[int, dict[str, Any]]:
    """Return the same for all rounds that have failed, as far as the nodes have received it with each root cause."""
    found = {}
    for number, record in timeline.rounds.items():
        if record.cause is not None and (failure := record.cause.failure) is not None:
            found[number] = {"output": failure.text, "pid": failure.pid}
    return found


def kept_details(account: Account, number: str, *, with_stacks: bool) -> dict[str, Any]:
    """Return the same for one round of an account. Raises NoSuchJob."""
    found: dict[str, Any] | None = msgspec.json.decode(zlib.decompress(account.causes)).get(number)
    if found is None:
        raise NoSuchJob(NO_RECORD)
    return found if with_stacks else found | {"places": [], "hidden": bool(found["places"])}


def _round(number: int, record: RoundRecord) -> dict[str, Any]:
    cause = record.cause
    return {
        "number": number,
        "from": round(record.formed_at, 2),
        "to": None if record.broke_at is None else round(record.broke_at, 2),
        "kind": "" if cause is None else cause.kind.value,
        "cause": "" if cause is None else cause.line,
        "failed": cause is not None and cause.kind.is_failure,
        "phases": {name: ms / 1000 for name, ms in record.phases_ms.items()},
        "wentBack": record.went_back,
        "rescue": record.rescue,
        "resumedStep": record.resumed.step,
        "check": record.resumed.check,
        "differs": record.resumed.differs,
    }
