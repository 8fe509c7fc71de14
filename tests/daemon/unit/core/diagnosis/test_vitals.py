"""Jobs that go bad without dying (Alert, Quiet, Retry, Odd replica, Slow rank, Swap)."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from rendezvousd.common.alert_kinds import NO_EXIT, NO_FIRST_STEP
from rendezvousd.common.model import NOT_FINITE, Outcome, Progress
from rendezvousd.common.vitals import Alert, Quiet, RankSpeed, RefusedUpdate, ReplicaSum
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.diagnosis.state import JobDiagnosis
from rendezvousd.core.diagnosis.stragglers import straggler
from rendezvousd.core.status.history import what_happened
from tests.support.job_sim import JobSim, failure
from tests.support.vitals import let_go, measures, members, refuse, sums, window
from tests.support.work import work_with

pytestmark = pytest.mark.smoke


def running(names="abc", spare=False):
    sim = JobSim(str(len(names)))
    sim.run(*names)
    if spare:
        sim.join("s")
    return sim


def texts(sim):
    return [it.text for it in sim.job.diagnosis.alerts]


def standing(sim):
    return [it.kind for it in alerts.standing(sim.job)]


def test_alert_equal_ones_are_one_event_and_a_crowd_is_cut():
    sim = running("abcde")
    before = sim.job
    for node in members(sim) * 2:
        node.work = work_with(alerts=(Alert("job-size", "too small"), Alert("loader", node.name, 1)))
        sim.report(node)
    events = [(it.alert, it.text) for it in what_happened(before, sim.job, [])]
    assert events == [("job-size", "too small"), *(("loader", it) for it in "abc")]


def test_the_alert_about_steps_at_risk_stands_while_its_node_reports_it():
    sim = running()
    node = members(sim)[0]
    node.work = work_with(alerts=(Alert("at-risk", "many steps", 1),))
    sim.report(node)
    for applies in (True, False, True):
        measures(sim, node, is_at_risk=applies)
        assert standing(sim) == (["at-risk"] if applies else [])


def test_quiet_names_the_odd_rank_first_once_for_each_interval_and_breaks_nothing():
    sim = running()
    a, b, c = members(sim)
    a.does = b.does = {"stack": ("barrier (/site-packages/distributed_c10d.py:1)", "main (/me/train.py:9)")}
    c.does = {"stack": ("download (/me/data.py:3)",)}
    for seconds in 180, 360:
        for node in a, b, c:
            measures(sim, node, quiet=Quiet(NO_FIRST_STEP, seconds))
            sim.exchange()
    places = "rank 2 on c at download (data.py:3); ranks 0, 1 on a, b at main (train.py:9)"
    assert [it.rpartition("; ")[0] for it in texts(sim)] == [
        f"no step has ended {it} min after the start: {places}" for it in (3, 6)
    ]
    assert (sim.job.running.number, standing(sim)) == (1, [NO_FIRST_STEP])
    measures(sim, a)
    assert standing(sim) == []


def test_quiet_names_a_worker_that_outlives_the_other_nodes():
    sim = running("ab")
    a, b = members(sim)
    a.finish()
    b.does = {"stack": ("upload (train.py:30)",)}
    measures(sim, b, quiet=Quiet(NO_EXIT, 180))
    sim.exchange()
    sim.wait(5)
    assert "after their peers have ended: rank 1 on b at upload (train.py:30)" in texts(sim)[0]
    assert sim.job.running is not None


@pytest.mark.parametrize("ends", [False, True])
def test_retry_needs_no_restart_and_the_event_names_step_and_rank(ends):
    sim = running()
    refuse(sim, 7, {1})
    assert (sim.job.running.number, sim.job.watermark.restarts_used) == (2, 0)
    sums(sim, 7, 1, 1, 1)
    assert standing(sim) == ["gradients"]
    if ends:
        for node in members(sim):
            node.finish()
        sim.exchange()
    else:
        sums(sim, 8, 1, 1, 1)
    assert standing(sim) == ["healed"]
    assert texts(sim)[-1].startswith("step 7 is finite in attempt 2, so the fault from rank 1 on b")


@pytest.mark.parametrize(("spare", "attempts"), [(False, 2), (True, 3)])
def test_retry_that_fails_ends_the_job_with_its_own_code(spare, attempts):
    sim = running(spare=spare)
    for _ in range(attempts):
        assert sim.job.ending is None
        refuse(sim, 7, {1})
    assert (sim.ending.outcome, sim.ending.exit_code) == (Outcome.FAILED, 94)
    assert sim.ending.cause.text == (
        f"step 7 has gradients that are not finite from rank 1 on {'s' if spare else 'b'}, in attempt {attempts} too; "
        "rank 1 had the samples 1; --bad-numbers=warn lets the script go on"
    )


@pytest.mark.parametrize(("second", "roster"), [({1}, "asc"), ({2}, "abc"), ((), "abc"), ({1, 2}, "abc")])
def test_retry_a_node_that_does_it_again_gives_its_seat_to_a_spare(second, roster):
    sim = running(spare=True)
    refuse(sim, 7, {1})
    sim.wait(86400)
    refuse(sim, 9000, second)
    assert (sim.roster(), standing(sim)) == (list("abc"), ["gradients", "healed"])  # it may be the data
    window(sim)
    sums(sim, 9003, 1, 1, 1)
    let_go(sim)
    assert (sim.roster(), "bad-node" in standing(sim)) == (list(roster), roster == "asc")


@pytest.mark.parametrize(
    ("origins", "bad"), [([1] * 6, []), ([1] * 7, ["b"]), ([1, 0, 2, 3, 1, 4, 5, 6, 7] * 4, [])], ids=str
)
def test_retry_that_passes_confirms_a_verdict_only_beyond_chance(origins, bad):
    sim = running("abcdefgh")
    for number, rank in enumerate(origins, 1):
        sim.wait(60)
        refuse(sim, 100 * number, {rank})
        sums(sim, 100 * number + 1, *[1] * 8)
    assert [case.verdict.node_name for case in sim.job.failures.hosts.cases if case.verdict.is_confirmed] == bad


def test_retry_on_a_spare_blames_the_node_only_if_it_passes():
    sim = running(spare=True)
    refuse(sim, 7, {1})
    refuse(sim, 7, {1})
    assert (sim.roster(), standing(sim)) == (list("asc"), ["gradients"])
    sums(sim, 10, 1, 1, 1)
    assert texts(sim)[-1] == "host b is bad: it has computed bad numbers again, in step 7"


@pytest.mark.parametrize(("step", "ends"), [(7, True), (70, False)])
def test_retry_is_not_begun_again_by_a_new_leader(step, ends):
    sim = running(spare=True)
    refuse(sim, 7, {1})
    sim.job_or_none = replace(sim.job, diagnosis=JobDiagnosis())
    refuse(sim, step, {1})
    assert (sim.job.ending is not None) == ends


def test_retry_ends_also_if_each_round_repeats_a_longer_training_first():
    sim = running()
    refuse(sim, 7)
    sums(sim, 100, 1, 1, 1)
    refuse(sim, 7)
    assert sim.ending.exit_code == 94


@pytest.mark.parametrize("goes_on_with_it", [False, True])
def test_retry_that_a_worker_leaves_to_its_script_blames_no_node(goes_on_with_it):
    sim = running()
    refuse(sim, 7, {1})
    node = members(sim)[0]
    node.work = work_with(alerts=(Alert("gradients", "the script gets them", 2),))
    sim.report(node)
    sums(sim, 100, 1, 1, 1)
    if goes_on_with_it:
        refuse(sim, 7)
    assert (sim.job.failures.hosts.faults, standing(sim)) == ((), ["gradients"])
    assert (sim.job.ending and sim.job.ending.exit_code) == (94 if goes_on_with_it else None)


@pytest.mark.parametrize("spare", [False, True])
def test_retry_after_unsaved_steps_finds_the_step_and_the_origin_of_the_same_fault(spare):
    sim = running(spare=spare)
    refuse(sim, 90, ())
    node = members(sim)[0]
    node.work = work_with(alerts=(Alert("gradients", "the script gets them", 2),))
    sim.report(node)
    refuse(sim, 7, {1})
    assert "step 7 has gradients that are not finite from rank 1 on b, in attempt 2 too" in texts(sim)[-1]
    assert sim.roster() == list("asc") if spare else sim.ending.exit_code == 94


def test_retry_is_given_to_an_early_step_of_a_later_training():
    sim = running()
    refuse(sim, 90, ())
    sums(sim, 100, 1, 1, 1)
    refuse(sim, 7, {1})
    assert texts(sim)[-1].endswith("the job tries again")


def test_odd_replica_is_healed_once_and_its_node_is_not_blamed():
    sim = running(spare=True)
    for _ in range(3):
        sums(sim, 4, 5, 5, 5)
        sums(sim, 100, 9, 6, 6)
        let_go(sim)
    assert (sim.job.running.number, sim.roster(), standing(sim)) == (2, list("abc"), ["replica"])


def test_odd_replica_is_named_although_a_heartbeat_brings_an_earlier_step():
    sim = running()
    a, b, c = members(sim)
    measures(sim, a, sums=(ReplicaSum(rank=0, step=16, value=1, heals=True),))
    measures(sim, b, sums=(ReplicaSum(rank=1, step=8),))
    for rank, node in enumerate((b, c), 1):
        measures(sim, node, sums=(ReplicaSum(rank=rank, step=16, heals=True),))
    assert "the weights of rank 0 on a differ" in texts(sim)[0]


def test_retry_numbers_that_follow_from_a_crash_are_not_the_cause():
    sim = running("ab")
    a, b = members(sim)
    a.fail(sim.now, failure(0, 94, kind=NOT_FINITE, likely_secondary=True))
    measures(sim, a, refused=(RefusedUpdate(rank=0, step=7),))
    b.fail(sim.now, failure(1, 3))
    sim.exchange()
    assert (sim.ending.exit_code, texts(sim)) == (3, [])


def test_odd_replica_is_named_and_its_round_ends_without_a_restart():
    sim = running()
    sums(sim, 4, 5, 5, 5)
    sums(sim, 100, 9, 6, 6)
    assert "the weights of rank 0 on a differ from those of the other replicas" in texts(sim)[0]
    let_go(sim)
    assert (sim.job.running.number, sim.job.watermark.restarts_used) == (2, 0)


@pytest.mark.parametrize(
    ("first", "later", "more", "count"),
    [
        ((1, 1), (2, 3), {}, 1),
        ((1, 1, 1), (2, 2, 3), {"heals": False}, 1),
        ((1, 2, 3), (4, 5, 6), {"heals": False}, 0),
        ((1, 2, 1, 2), (3, 4, 3, 4), {"groups": (0, 1, 0, 1)}, 0),
    ],
    ids=["no majority", "only warn", "never equal", "shards"],
)
def test_odd_replica_breaks_no_round_without_proof(first, later, more, count):
    sim = running("abcd"[: len(first)])
    for step, values in (4, first), (100, later), (200, later):
        sums(sim, step, *values, **more)
    let_go(sim)
    assert (sim.job.running.number, len(texts(sim))) == (1, count)


@pytest.mark.parametrize(
    ("slow", "why", "roster"),
    [
        ({"own": 0.9}, "it computes 90 % of the time, and the others 20 %", "abc"),
        ({"own": 0.9, "data": 0.7}, "it waits for data 70 % of the time, and the others 5 %", "abc"),
        ({"own": 0.9, "probe_ns": 400}, "its CPU takes 4.0 times the median in a probe", "asc"),
        ({"on_gpu": True, "probe_ns": 150}, "its GPU takes 1.5 times the median in a probe", "asc"),
        ({"on_gpu": True, "probe_ns": 150, "armed": False}, "its GPU takes 1.5 times the median in a probe", "abc"),
    ],
)
def test_slow_rank_is_named_and_a_swap_needs_a_slow_device(slow, why, roster):
    sim = running(spare=True)
    for expected in [], [f"rank 1 on b is slow: {why}"]:
        window(sim, **slow)
        assert (texts(sim), sim.job.scaling.change) == (expected, None)
    window(sim, **slow)
    let_go(sim)
    assert (sim.roster(), sim.job.watermark.restarts_used) == (list(roster), 0)


@pytest.mark.parametrize(("probe_ns", "expected"), [(200, [("b", "slow", True, False)]), (100, [])])
def test_bad_host_is_one_whose_probe_stays_slow_also_without_a_spare(probe_ns, expected):
    sim = running()
    for _ in range(3):
        assert not sim.job.failures.hosts.cases
        window(sim, own=1.0, on_gpu=True, probe_ns=probe_ns)
    found = [case.verdict for case in sim.job.failures.hosts.cases]
    assert [(host.machine, host.evidence, host.is_confirmed, host.may_exit) for host in found] == expected
    assert (sim.roster(), sim.job.scaling.change) == (list("abc"), None)


def test_swap_needs_a_sound_spare():
    sim = running()
    for joins, roster, number in ((), "abc", 1), ("s", "asc", 2), ((), "asc", 2):
        sim.join(*joins)
        for _ in range(1 if joins else 4):
            window(sim, on_gpu=True, probe_ns=200)
        let_go(sim)
        assert (sim.roster(), sim.round.number) == (list(roster), number)


def test_slow_rank_noise_single_windows_and_other_models_raise_nothing():
    sim, chance = running(spare=True), random.Random(1)
    for _ in range(20):
        window(sim, own=1.0, probe_ns=900)
        window(sim, own=chance.uniform(0, 0.44), probe_ns=chance.randrange(900))
        window(sim, on_gpu=True, probe_ns=300, device=3)
        window(sim, on_gpu=True, probe_ns=300, device=3)
    assert texts(sim) == []


def test_the_straggler_of_equally_long_steps_is_found_by_its_own_time():
    same = {"workers": 3, "step": 9, "idle_s": 0.0, "step_s": 0.5, "slowest_s": 0.5, "own": 0.2, "busiest": 2}
    found = straggler({0: Progress(**same, busiest_own=1.0)})
    assert (found.local_rank, found.ratio) == (2, pytest.approx(5))
    assert straggler({0: Progress(**same, busiest_own=0.3)}) is None


@pytest.mark.parametrize("others", [{"own": 0.4, "data": 0.4}, {"own": 0.1, "loading": 1.0}])
def test_slow_rank_none_is_blamed_if_all_wait_for_data(others):
    sim = running()
    for number in (1, 2, 3):
        for rank, node in enumerate(members(sim)):
            shares = {"own": 0.8, "data": 0.8} if rank == 0 else others
            measures(sim, node, speeds=(RankSpeed(rank=rank, window=number, **shares),))
    assert texts(sim) == ["all ranks wait for data, up to 80 % of the time; `rdzvctl profile` shows why"]


@pytest.mark.parametrize(("spare", "only_dumps", "roster"), [(True, True, "asc"), (True, False, ""), (False, True, "")])
def test_core_dump_is_not_waited_for_if_a_spare_is_ready(spare, only_dumps, roster):
    sim = JobSim("3", max_restarts=1)
    sim.run(*"abc")
    if spare:
        sim.join("s")
    crashed = members(sim)[1]
    crashed.fail(sim.now, failure(1, 0, signal=11), alive=1)
    measures(sim, crashed, only_dumps=only_dumps)
    for node in [node for node in sim.connected() if node is not crashed] * 6:
        sim.act(node)
    assert sim.roster() == list(roster)
