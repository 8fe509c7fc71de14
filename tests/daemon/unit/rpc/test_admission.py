"""How many calls and jobs one token may have, and how often a client can make the daemon log."""

from __future__ import annotations

import logging

import pytest

from rendezvousd.core.errors import NoRoom
from rendezvousd.core.settings import Limits
from rendezvousd.logging_setup import LineLimit
from rendezvousd.rpc.admission import Shares

pytestmark = pytest.mark.smoke

ONE, TWO = ("token",), ("mine", "yours")


def test_a_token_leaves_room_for_the_calls_of_others() -> None:
    shares = Shares(Limits(calls=16), TWO)
    for _ in range(12):
        shares.begin_call("mine")
    with pytest.raises(NoRoom, match="token mine has 12 open calls, 75% of --max-calls"):
        shares.begin_call("mine")
    for _ in range(4):
        shares.begin_call("yours")
    with pytest.raises(NoRoom, match="16 calls are open"):
        shares.begin_call("yours")
    shares.end_call("mine")
    shares.begin_call("yours")


def test_the_only_token_may_use_everything() -> None:
    shares = Shares(Limits(calls=16, jobs=4), ONE)
    for _ in range(16):
        shares.begin_call("token")
    for number in range(10):  # the engine refuses the fifth
        shares.begin_job(f"job-{number}", "token", {"job-0"})


def test_calls_without_a_token_have_little_room_where_tokens_are_required() -> None:
    shares = Shares(Limits(calls=16), ONE)
    for _ in range(2):
        shares.begin_call("")
    with pytest.raises(NoRoom, match="2 calls without a token are open"):
        shares.begin_call("")
    shares.begin_call("token")


def test_a_token_leaves_room_for_the_jobs_of_others() -> None:
    shares, jobs = Shares(Limits(jobs=4), TWO), {"a", "b", "c"}
    for run_id in sorted(jobs):
        shares.begin_job(run_id, "mine", jobs)
    with pytest.raises(NoRoom, match="token mine has 3 jobs, 75% of --max-jobs"):
        shares.begin_job("d", "mine", jobs)
    shares.begin_job("c", "mine", jobs)  # more nodes of a job that exists
    shares.begin_job("d", "yours", jobs)
    jobs.remove("a")
    shares.begin_job("e", "mine", jobs | {"d"})


def test_lines_beyond_the_limit_are_counted_in_the_next_one() -> None:
    now = 100.0
    limit = LineLimit(2, lambda: now)

    def log(text: str, level: int = logging.WARNING) -> int | None:
        """Return how many lines were left out before this one; None: it is left out too."""
        record = logging.LogRecord("name", level, "file", 1, text, (), None)
        return getattr(record, "left_out", 0) if limit.filter(record) else None

    assert [log("refused %s") for _ in range(5)] == [0, 0, None, None, None]
    assert log("another text") == 0
    assert [log("refused %s", logging.DEBUG) for _ in range(3)] == [0, 0, 0]
    now += 1
    assert [log("refused %s") for _ in range(3)] == [3, 0, None]
