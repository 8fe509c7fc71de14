"""The records of a job's timeline, which kept_history.py stores beside its history.

    state       the version, the findings, and the name of the job's token
    points      the steps over time
    last-words  the lines of failed workers, and the path of the report
    <number>    how this round began and ended

They have their own store, because each further record of a history has events.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from rendezvousd.core.persistence.findings import Findings
from rendezvousd.engine.history import JobHistory, LastWords
from rendezvousd.engine.timeline import GAP_S, RoundRecord, Timeline

STATE, POINTS, LAST_WORDS = "state", "points", "last-words"
VERSION = (1, 2)  # major and minor, by the rules of core/persistence/records.py


class Versioned(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a state that every version has."""

    version: tuple[int, int] = (1, 0)


class State(Versioned, frozen=True, kw_only=True):
    findings: Findings = Findings()
    token: str = ""


class Points(msgspec.Struct, frozen=True):
    points: list[tuple[float, int, int]] = []
    gap_s: float = GAP_S


def newest(history: JobHistory) -> dict[str, bytes]:
    """Return the records that may change without an event: the state, and the last round."""
    records = {STATE: msgspec.json.encode(State(version=VERSION, findings=history.findings, token=history.token))}
    if rounds := history.timeline.rounds:
        number = max(rounds)
        records[str(number)] = msgspec.json.encode(rounds[number])
    return records


def dump(history: JobHistory) -> dict[str, bytes]:
    """Return all records."""
    timeline = history.timeline
    records = {str(number): msgspec.json.encode(record) for number, record in timeline.rounds.items()}
    records[POINTS] = msgspec.json.encode(Points(timeline.points, timeline.gap_s))
    records[LAST_WORDS] = msgspec.json.encode(history.last_words)
    return records | newest(history)


def load(records: Mapping[str, bytes], history: JobHistory) -> None:
    """Give a history the content of these records, or nothing of it. Raises ValueError."""
    state = msgspec.json.decode(records[STATE], type=State)
    points = msgspec.json.decode(records.get(POINTS, b"{}"), type=Points)
    numbers = sorted(int(name) for name in records if name.isdigit())
    rounds = {number: msgspec.json.decode(records[str(number)], type=RoundRecord) for number in numbers}
    history.last_words = msgspec.json.decode(records.get(LAST_WORDS, b"{}"), type=LastWords)
    history.timeline = Timeline(points=points.points, rounds=rounds, gap_s=points.gap_s)
    history.findings, history.token = state.findings, state.token
