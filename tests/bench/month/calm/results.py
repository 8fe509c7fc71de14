"""What each event has cost, and what must hold in a calm month."""

import itertools
import re
from collections.abc import Iterator
from dataclasses import dataclass

from tests.bench.month import losses, tables
from tests.bench.month.calm.events import FAULTS, Event, Kind
from tests.bench.month.calm.record import Record

WORKER_STARTS = "a worker starts"
_BLAME = re.compile(r"(may be|is) bad:")


@dataclass(frozen=True)
class Cost:
    lost_s: float
    has_restarted: bool

    def __str__(self) -> str:
        return f"{self.lost_s:.0f} s, restart" if self.has_restarted else f"{self.lost_s:.0f} s"


def costs(record: Record) -> dict[Event, Cost]:
    """Return the cost of each event that the job has got through. It is billed each pause until the next event."""
    if not record.marks:
        return {}
    step_s = losses.usual_step_s(record)
    steps = list(itertools.pairwise(sorted(losses.first_ends(record).values())))
    starts = [line.at for line in record.lines if WORKER_STARTS in line.text]
    found = {}
    for event, (begin, end) in zip(record.events, itertools.pairwise(record.marks), strict=False):
        took_s = [until - since for since, until in steps if begin < until <= end]
        lost_s = sum(seconds - step_s for seconds in took_s if seconds > losses.PAUSE_STEPS * step_s)
        found[event] = Cost(lost_s, any(begin < at <= end for at in starts))
    return found


def violations(record: Record, peer: Record | None) -> Iterator[str]:
    """Yield a line for each broken claim. `peer`: the run of torchrun through the same events."""
    if record.error:
        yield record.error
    own = costs(record)
    calm = [event for event in own if event not in FAULTS]
    for event in calm:
        if own[event].has_restarted and (not record.rescues or event.kind is Kind.MANAGEMENT_CUT):
            yield f"workers were restarted: {event}"
    for line in record.lines:
        if calm and line.at <= record.marks[record.events.index(calm[-1]) + 1] and _BLAME.search(line.text):
            yield f"a sound host is blamed: {line.text}"
            break
    if record.rescues:
        yield from _compare(calm, own, {} if peer is None else costs(peer))


def _compare(calm: list[Event], own: dict[Event, Cost], of_peer: dict[Event, Cost]) -> Iterator[str]:
    restart = own.get(Event(Kind.KILLED_WORKER))
    if restart is None or not of_peer.keys() >= set(calm):
        yield "the lost times were not compared with torchrun's"
        return
    for event in calm:
        more_s = own[event].lost_s - of_peer[event].lost_s
        if more_s > restart.lost_s:
            yield f"{more_s:.1f} s more than torchrun, and a restart takes {restart.lost_s:.1f} s: {event}"


def table(records: list[Record]) -> str:
    """Return the lost times of the runs of one seed, with a row for each event."""
    columns = [costs(record) for record in records]
    events = dict.fromkeys(event for record in records for event in record.events)
    rows = [(event, *(column.get(event, "") for column in columns)) for event in events]
    sums_s = [sum(cost.lost_s for event, cost in column.items() if event not in FAULTS) for column in columns]
    rows.append(("all calm events", *(f"{seconds:.0f} s" for seconds in sums_s)))
    rows.append(("the cores were idle", *(f"{100 * record.idle_share:.0f} %" for record in records)))
    return tables.table((f"seed {records[0].seed}", *(record.side for record in records)), rows)
