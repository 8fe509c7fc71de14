"""A mistake in the source does not use a hundred restarts (Typo)."""

import pytest

from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN
from tests.daemon.sim.outage_job import KILL, STALE, OutageJob, away

NAME = "Traceback (most recent call last):\n  File \"t.py\", line 9\nNameError: name 'modle' is not defined"
SYNTAX = '  File "t.py", line 1\n    x = = 1\n        ^\nSyntaxError: invalid syntax'
RESTARTS = 8


def new_job(names="ab", nnodes=None, limit=3, **options):
    return OutageJob(names, nnodes, restarts=RESTARTS, steps=50, rescue=False, no_progress_restarts=limit, **options)


@pytest.mark.parametrize(
    ("error", "limit", "rounds"),
    [(NAME, 3, 3), (SYNTAX, 3, 3), (NAME, 1, 1), (NAME, 5, 5), (NAME, 0, 9), (STALE, 3, 9), ("ImportError: x", 3, 9)],
)
def test_typo_ends_the_job_and_other_errors_keep_their_restarts(error, limit, rounds):
    job = new_job("abs", (2, 2), limit)
    assert not job.run(lambda _: error)
    assert (len(job.rounds), job.job.ending.exit_code) == (rounds, DO_NOT_RUN_AGAIN if rounds == limit else 1)


def test_the_count_outlives_the_daemon():
    job = new_job()
    job.between_rounds = job.restart_daemon
    assert not job.run(lambda _: NAME)
    assert job.job.ending.cause.text.endswith("the same NameError in 3 rounds in a row (--no-progress-restarts)")
    assert len(job.rounds) == 3


def test_another_name_begins_the_count_again():
    job = new_job()
    assert not job.run(lambda _: NAME.replace("modle", "x1" if len(job.rounds) < 3 else "x2"))
    assert len(job.rounds) == 5


@pytest.mark.parametrize(("reports_steps", "steps", "restarts"), [(True, 1, 8), (False, 6, 8), (False, 5, 3)])
def test_a_job_that_may_have_trained_keeps_its_restarts(reports_steps, steps, restarts):
    job = new_job()
    job.reports_steps = reports_steps
    job.fail("", KILL, steps)
    assert not job.run(lambda _: NAME)
    assert job.restarts == restarts


@pytest.mark.parametrize(("seconds", "succeeds"), [(100, True), (1000, False)])
def test_a_given_outage_timeout_is_waited_out(seconds, succeeds):
    job = new_job(outage_timeout_s=200)
    assert (job.run(away(0, seconds, SYNTAX)), job.restarts) == (succeeds, 1)


@pytest.mark.parametrize(
    ("names", "nnodes", "stale"), [("abs", (2, 2), "b"), ("abst", (2, 2), "bs"), ("abcdst", (4, 4), "cd")]
)
def test_spares_replace_the_hosts_with_an_old_copy(names, nnodes, stale):
    def fault(round_):
        round_.culprit = ",".join(name for name in round_.nodes if name in stale)
        return NAME if round_.culprit else None

    assert new_job(names, nnodes).run(fault)


@pytest.mark.parametrize(("names", "rounds"), [("ab", 3), ("abs", 3), ("abstuvwxyz", 6)])
def test_a_typo_that_follows_rank_0_tries_few_spares(names, rounds):
    def fault(round_):
        round_.culprit = round_.nodes[0]
        return NAME

    job = new_job(names, (2, 2))
    assert not job.run(fault)
    assert len(job.rounds) == rounds
