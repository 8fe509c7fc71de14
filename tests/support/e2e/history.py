"""What must hold for any job after any faults, checked only against the records of its workers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from tests.support.e2e.harness import Event


def rounds(progress: Sequence[Event]) -> list[list[Event]]:
    """Return the starts of the workers by round, in the order of the rounds' numbers."""
    by_uid: dict[str, list[Event]] = defaultdict(list)
    for event in progress:
        if event["event"] == "start":
            by_uid[event["env"]["RENDEZVOUSD_ROUND_UID"]].append(event)
    return sorted(by_uid.values(), key=lambda starts: starts[0]["round"])


def check(progress: Sequence[Event]) -> None:
    """Raises AssertionError if the records of one job's workers contradict each other."""
    numbers = []
    for starts in rounds(progress):
        first = starts[0]
        numbers.append(first["round"])
        for name in ("round", "world", "restart"):
            assert len({e[name] for e in starts}) == 1, f"the workers of one round differ in {name}: {starts}"
        for name in ("MASTER_ADDR", "MASTER_PORT", "RENDEZVOUSD_JOB_UID"):
            assert len({e["env"][name] for e in starts}) == 1, f"the workers of one round differ in {name}: {starts}"
        ranks = sorted(e["rank"] for e in starts)
        assert len(set(ranks)) == len(ranks), f"a rank was given twice in one round: {ranks}"
        assert set(ranks) <= set(range(first["world"])), f"ranks {ranks} in a world of {first['world']}"
    assert len(set(numbers)) == len(numbers), f"two rounds of one number: {numbers}"
    restarts = [starts[0]["restart"] for starts in rounds(progress)]
    assert restarts == sorted(restarts), f"a restart was taken back: {restarts}"
    _check_order(progress)


def _check_order(progress: Sequence[Event]) -> None:
    """Check that each rank writes only in the newest round that it has written in, because one worker ends before the
    next one runs."""
    newest: dict[int, int] = {}
    for event in progress:
        if event["event"] in ("start", "step"):
            rank, number = event["rank"], event["round"]
            assert number >= newest.get(rank, 0), f"rank {rank} of round {newest[rank]} ran already: {event}"
            newest[rank] = number
