"""A job outlasts an outage, and suspects its rescue only with evidence. outage_job.py has the invariants."""

import random
from itertools import pairwise

import pytest

from rdzv.node.agent.orders import Topic
from rendezvousd.common.model import NO_RETRY
from rendezvousd.core.failures import outages
from rendezvousd.core.failures.ledger import FaultLedger
from rendezvousd.core.failures.streak import Streak
from rendezvousd.core.persistence.memo import from_memo, to_memo
from rendezvousd.core.rescue import resumes
from rendezvousd.core.status.history import Activity
from tests.daemon.sim.outage_job import KILL, SEEDS, SEGFAULT, STALE, UNFIT, OutageJob, any_of, away, once
from tests.support.mutations import mutated
from tests.support.slow import mostly_slow

PLANTED = "KeyError: log"


def planted(after=0, error=PLANTED):
    """Return an error that only a resume causes."""
    return lambda round_: error if round_.has_resumed and round_.step == round_.first + after else None


def pauses(job):
    return [later.began_at - earlier.now for earlier, later in pairwise(job.rounds)]


@pytest.mark.parametrize(("rescue", "reports_steps"), [(True, True), (False, True), (False, False)])
def test_outage_tries_are_free_and_have_growing_pauses(rescue, reports_steps):
    job = OutageJob("ab", restarts=1, rescue=rescue, no_progress_restarts=3)
    job.reports_steps = reports_steps
    assert job.run(away(700, 500))
    assert (job.restarts, set(job.starts())) == (1, {0, 700})
    assert [round(pause, 6) for pause in pauses(job)] == sorted(round(pause, 6) for pause in pauses(job))
    assert (pauses(job)[0], pauses(job)[-1]) == (0, pytest.approx(60))
    assert Activity.OUTAGE in job.activities


@pytest.mark.parametrize(("trained_s", "timeout_s"), [(0, 0), (299, 0), (300, 30), (3000, 300), (1e6, 600)])
def test_the_default_is_a_tenth_of_the_training(trained_s, timeout_s):
    assert outages.timeout_s(None, trained_s) == timeout_s


def test_tries_are_no_short_rounds():
    job = OutageJob(restarts=1, outage_timeout_s=3600)
    assert job.run(away(5, 3000))
    assert len(job.rounds) > 2 * job.job.spec.timing.short_rounds_max


def test_after_the_timeout_failures_use_restarts():
    job = OutageJob(restarts=3)
    assert not job.run(away(100, 1e6))
    assert 100 < job.now - job.rounds[0].now < 115
    assert pauses(job)[-2:] == [0, 0]


@pytest.mark.parametrize(
    ("options", "fault", "rounds"),
    [
        ({}, lambda: away(20, 60), 4),
        ({"outage_timeout_s": 0}, lambda: away(700, 60), 4),
        ({"restarts": 0}, lambda: away(700, 60), 1),
        ({}, lambda: away(700, 60, KILL), 4),
        ({}, lambda: any_of(once(700, STALE), once(700, NO_RETRY)), 2),
    ],
)
def test_these_act_at_once(options, fault, rounds):
    job = OutageJob(**options)
    assert not job.run(fault())
    assert pauses(job) == [0] * (rounds - 1)


def test_each_try_has_one_line():
    job = OutageJob("ab")
    assert job.run(away(700, 100))
    shown = [line for line in job.nodes[1].lines if line.topic in (Topic.CAUSE, Topic.NEWS, Topic.WARN)]
    texts = [line.text for line in shown if line.topic is Topic.CAUSE or not line.is_repeated]
    tries = texts[next(at for at, text in enumerate(texts) if text.startswith("round 2 is over")) :]
    assert [text.split()[1] for text in tries] == [str(number) for number in range(2, len(job.rounds))]
    assert all("outage: next try in" in text for text in tries)


def test_a_round_with_new_steps_is_no_try_so_the_next_one_has_its_line():
    job = OutageJob("ab", step_s=1.0)
    for error, steps in (KILL, 400), (SEGFAULT, 30), (SEGFAULT, 6):
        job.fail("b", error, steps)
    job.roster()
    (line,) = [line for line in job.nodes[0].lines if line.text.startswith("round 4:")]
    assert not line.is_repeated


def broken_node(name, step):
    def fault(round_):
        if name in round_.nodes and round_.step >= step:
            round_.culprit = name
            return STALE
        return None

    return fault


def test_a_spare_is_tried_without_a_pause_and_without_blame():
    job = OutageJob("abc", (2, 2))
    assert job.run(broken_node("b", 700))
    assert (job.rounds[-1].nodes, pauses(job), job.restarts) == (["a", "c"], [0, 0], 1)
    assert not any(fault.pause for fault in job.job.failures.hosts.faults)


def test_no_spare_is_tried_that_the_saved_step_cannot_reach():
    job = OutageJob("abc", (2, 2))
    job.is_stranded = True
    outage = away(700, 100)
    assert job.run(lambda round_: outage(round_) and broken_node("b", 0)(round_))
    assert all(round_.nodes == ["a", "b"] for round_ in job.rounds)


def test_a_job_that_can_shrink_does_not_wait_for_a_broken_node():
    job = OutageJob("ab", (1, 2))
    assert job.run(broken_node("b", 700))
    assert (job.rounds[-1].nodes, pauses(job)) == (["a"], [0, 0])


def test_suspected_rescue_the_node_is_ruled_out_first():
    job = OutageJob("abc", (2, 2), step_s=0.1)
    assert job.run(any_of(once(10, KILL), broken_node("b", 20)))
    assert (job.starts(), job.rounds[-1].nodes) == ([0, 10, 20, 20], ["a", "c"])


def test_different_errors_do_not_add_up():
    job = OutageJob(step_s=0.01)
    assert job.run(any_of(*(once(200 * (at + 1), error) for at, error in enumerate(["CUDA", "EIO", "HTTP", "Loader"]))))
    assert (job.starts(), job.restarts) == ([0, 200, 400, 600, 800], 3)


def test_an_error_that_returns_after_long_trainings_uses_restarts_and_keeps_the_rescue():
    job = OutageJob()
    assert not job.run(any_of(once(100, KILL), planted(100)))
    assert job.starts() == [0, 100, 200, 300, 400]


@pytest.mark.parametrize(("restarts", "rounds"), [(1, 2), (3, 4), (1000, 4)])
def test_a_bug_that_has_come_without_a_resume_is_the_scripts(restarts, rounds):
    job = OutageJob(restarts=restarts, no_progress_restarts=3)
    assert not job.run(away(5, 1e6, "NameError: los"))
    assert job.starts() == [0, *[5] * (rounds - 1)]


def test_probe_the_rescue_is_set_aside_only_if_it_fails_alike():
    job = OutageJob(restarts=1, no_progress_restarts=3)
    assert job.run(any_of(once(5, KILL), planted()))
    assert job.starts() == [0, 5, 5, "probe", 5, 0]


def test_the_probe_waits_for_the_time_of_an_outage_only_once():
    job = OutageJob(restarts=2)
    assert job.run(any_of(once(700, KILL), planted(), once(800, KILL)))
    probe = next(round_ for round_ in job.rounds if round_.is_probe)
    assert probe.began_at - job.rounds[0].now >= 600
    assert job.starts()[-6:] == [0, 800, 800, "probe", 800, 0]


@pytest.mark.parametrize(
    ("errors", "starts"),
    [
        ("EE", [0, 5, 5, "probe", 5]),  # the outage ends just before the probe
        ("EEE", [0, 5, 5, "probe", 5]),
        ("EE-EE", [0, 5, 5, "probe", 5, 0, 5]),  # it pauses for the probe
    ],
)
def test_an_outage_around_the_probe_costs_no_step(errors, starts):
    job = OutageJob()

    def fault(_):
        return STALE if f"-{errors}-"[min(len(job.rounds) - 1, len(errors) + 1)] == "E" else None

    assert job.run(any_of(once(5, KILL), fault))
    assert job.starts() == starts


def test_a_rescue_that_does_not_fit_is_set_aside_at_once():
    job = OutageJob(restarts=1)
    assert job.run(any_of(once(700, KILL), planted(error=UNFIT)))
    assert (job.starts(), pauses(job)) == ([0, 700, 0], [0, 0])


def random_job(chance, **options):
    job = OutageJob(*chance.choice([("a",), ("ab",), ("abc", (2, 2))]), no_progress_restarts=3, **options)
    job.between_rounds = lambda: chance.random() < 0.1 and job.restart_daemon()
    return job


@pytest.mark.parametrize("seed", mostly_slow(SEEDS))
def test_outages_within_the_timeout_cost_one_restart_each_and_no_step(seed):
    chance = random.Random(seed)
    steps = sorted(chance.sample(range(50, 1000, 50), 3))
    errors = [chance.choice([STALE, "HTTPError: Bad Gateway", KILL]) for _ in steps]
    faults = [
        once(step, KILL) if error == KILL else away(step, chance.uniform(1, min(step, 600)), error)
        for step, error in zip(steps, errors, strict=True)
    ]
    job = random_job(chance, restarts=3)
    assert job.run(any_of(*faults))
    assert list(dict.fromkeys(job.starts())) == [0, *steps]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_job_that_torchrun_would_finish_finishes(seed):
    chance = random.Random(seed)
    steps = chance.sample(range(1, 100), chance.randint(1, 4))
    real = [once(step, chance.choice([KILL, "ValueError: a bad batch", "OSError: busy"])) for step in steps]
    job = random_job(chance, restarts=len(real), steps=100, step_s=chance.choice([0.1, 5]))
    assert job.run(any_of(*real, planted(chance.choice([0, 1, 7, 30]), chance.choice([UNFIT, PLANTED]))))


def run_flapping(seed):
    chance = random.Random(seed)
    job = random_job(chance, restarts=chance.randint(1, 5), steps=30, step_s=1)
    share = chance.uniform(0.3, 0.8)
    job.run(any_of(once(10, KILL), lambda _: STALE if len(job.rounds) > 1 and chance.random() < share else None))
    return job


@pytest.mark.parametrize("seed", SEEDS)
def test_a_flapping_outage_ends_with_the_furthest_step(seed):
    job = run_flapping(seed)
    assert job.saved == max(round_.step for round_ in job.rounds)


@pytest.mark.parametrize(
    ("guard", "instead", "invariant"),
    [
        ("did is Resume.RETRY and ", "", "Evidence"),
        (" or end.error in trial.own_errors", "", "Evidence"),
        ("trial.aside or streak.furthest", "None", "Saved steps stay"),
    ],
)
def test_the_invariants_find_a_missing_guard(guard, instead, invariant):
    with mutated(resumes.decide, guard, instead), pytest.raises(AssertionError, match=invariant):
        list(map(run_flapping, range(100)))


@pytest.mark.parametrize(
    "memo", [b"", b"\xc1", b"\x91" * 4000, bytes(5000), to_memo(Streak(age_s=float("nan")), FaultLedger())], ids=len
)
def test_a_damaged_memo_is_ignored(memo):
    assert from_memo(memo) is None
