"""Suspicion is cheap, a verdict needs evidence about the host, and both stay with the machine (Standing)."""

import pytest

from rdzv.node.agent import facts, orders
from rendezvousd.common.hosts import DAY_S
from rendezvousd.core.status.oddities import oddities
from tests.daemon.sim.outage_job import KILL, SEGFAULT, STALE, OutageJob
from tests.daemon.sim.random_month import RandomMonth
from tests.daemon.sim.scheduled_month import ScheduledMonth
from tests.support.slow import slow

OOM = "OutOfMemoryError: a long sample"
NETWORK = "DistBackendError: ncclRemoteError"
TIMEOUT = "Watchdog caught collective operation timeout"
BUG = 'Traceback (most recent call last):\n  File "t.py", line 9\nValueError: no such step'


def cluster(names, size, kind=OutageJob):
    return kind(names, (size, size), restarts=50, steps=10**6, rescue=False, on_event="true", bad_hosts_file="bad")


def standings(job):
    return {case.verdict.node_name: case.verdict.is_confirmed for case in job.job.failures.hosts.cases}


def events(job, kind):
    return [event.text for node in job.nodes for event in node.notified if event.kind == kind]


@pytest.mark.parametrize("steps", [3, 180])
def test_three_flaky_hosts_that_fail_in_turns_lose_their_seats(steps):
    job = cluster("abcdefghstu", 8)
    for name in "bdfbdf":
        job.fail(name, KILL, steps)
    assert (job.roster(), job.restarts, standings(job)) == (list("ascteugh"), 3, dict.fromkeys("bdf", False))


def test_two_errors_of_the_data_cost_a_seat_and_confirm_nothing():
    job = cluster("abs", 2)
    for _ in range(2):
        job.fail("b", OOM, 100)
    job.pass_time(DAY_S / 2)
    assert (job.roster(), standings(job), events(job, "bad-host")) == (["a", "s"], {"b": False}, [])
    assert events(job, "alert") == [oddities(job.job)["b"]]
    assert events(job, "alert")[0].endswith(OOM)


def test_a_kill_and_an_unrelated_exception_make_no_suspect_but_a_third_fault_does():
    job = cluster("abs", 2)
    job.fail("b", KILL, 3)
    job.fail("b", OOM, 3)
    assert (job.roster(), standings(job)) == (["a", "b"], {})
    job.fail("b", SEGFAULT, 3)
    assert job.roster() == ["a", "s"]


@pytest.mark.parametrize("rounds", [1, 4])
def test_suspicion_fades_while_the_host_trains_well(rounds):
    job = cluster("ab", 2)
    for _ in range(2):
        job.fail("b", KILL, 10)
    assert standings(job) == {"b": False}
    for _ in range(rounds):
        job.fail("", STALE, 40 // rounds)
    assert len(events(job, "alert")) == 1, "only the suspicion needs a person"
    assert job.job.diagnosis.alerts[-1].text == "host gpu-b (node b) is cleared: it has trained well since its faults"
    job.add("s")
    job.fail("a", SEGFAULT, 1)
    assert job.roster() == ["a", "b"]


@pytest.mark.parametrize(("first", "second", "out"), [(5, 40, "b"), (40, 5, "c"), (100, 500, "b"), (500, 100, "c")])
def test_of_two_suspects_the_worse_one_sits_out(first, second, out):
    job = cluster("abcs", 3)
    for name, steps in ("b", first), ("b", first), ("c", second), ("c", second):
        job.fail(name, KILL, steps)
    assert set("abcs") - set(job.roster()) == {out}


@pytest.mark.parametrize(("error", "needs_control"), [(SEGFAULT, False), (OOM, True)])
def test_more_faults_than_chance_explains_confirm_a_verdict(error, needs_control):
    job = cluster("abcdefgh", 8)
    for count in range(1, 9):
        if count == 8:
            job.add("s")
        job.fail("b", error, 10)
        assert any(standings(job).values()) == (count >= 7 and not needs_control)
    job.pass_time(400)
    (text,) = events(job, "bad-host")
    assert "is bad: it alone has broken" in text
    job.restart_daemon()
    job.pass_time(1)
    assert standings(job) == {"b": True}
    job.pass_time(DAY_S)
    assert standings(job) == {"b": False}


@pytest.mark.parametrize(
    ("names", "error", "roster"), [("b", NETWORK, "ascde"), ("b,c", NETWORK, "abcde"), ("b", TIMEOUT, "abcde")]
)
def test_first_and_alone_with_an_error_of_the_network_makes_a_suspect(names, error, roster):
    job = cluster("abcdes", 5)
    for _ in range(2):
        job.fail(names, error, 10)
    assert job.roster() == list(roster)


def test_errors_of_the_network_neither_confirm_a_verdict_nor_shrink_the_job():
    job = OutageJob("abcdefgh", (4, 8), restarts=50, steps=10**6, rescue=False)
    for _ in range(9):
        job.fail("b", NETWORK, 10)
        assert len(job.roster()) == 8
    job.add("s")
    job.fail("b", NETWORK, 10)
    job.pass_time(1000)
    assert (job.roster()[1], standings(job)) == ("s", {"b": False})


def test_a_fault_of_one_rank_makes_few_suspects_and_uses_restarts():
    job = cluster("abcdefghij", 2)
    for _ in range(16):
        job.fail(job.roster()[1], KILL, 100)
    assert sum("may be bad" in text for text in events(job, "alert")) == 4
    assert (standings(job), job.restarts) == ({}, 15)


@pytest.mark.parametrize(("late", "expected"), [(BUG, {}), (BUG.replace("Value", "Signal"), {"a": False})])
def test_an_error_that_the_others_raise_during_their_stop_blames_no_host(late, expected):
    class SlowerPeer(OutageJob):
        def _execute(self, node, given):
            for order in given:
                if isinstance(order, orders.Stop) and node.name == "b":
                    ended = {"local_rank": 0, "at": self.now, "exit_code": 1, "signal": 0, "text": late}
                    self._tell(node, facts.WorkerEnded(round_uid=order.round_uid, **ended))
            super()._execute(node, given)

    job = cluster("ab", 2, SlowerPeer)
    for _ in range(3):
        job.fail("a", BUG, 5)
    assert standings(job) == expected


@pytest.mark.parametrize("reports_steps", [True, False])
@pytest.mark.parametrize(("name", "overlaps"), [("b", False), ("new", False), ("new", True)])
def test_a_new_pod_on_a_machine_that_cannot_start_uses_no_restart(name, overlaps, reports_steps):
    job = cluster("ab", 2)
    job.reports_steps = reports_steps
    job.fail("b", KILL, 40)
    job.fail("b", STALE, 0)
    if not overlaps:
        job.lose("b")
    job.add("b2", node_name=name, machine="gpu-b")
    if overlaps:
        job.pass_time(0.1)
        job.lose("b")
    for _ in range(5):
        job.fail("b2", STALE, 0)
    assert (job.restarts, standings(job), len(events(job, "alert"))) == (1, {name: False}, 1)


def test_a_name_on_another_machine_inherits_nothing():
    job = cluster("abs", 2)
    for _ in range(2):
        job.fail("b", KILL, 3)
    job.lose("b")
    job.add("b2", node_name="b", machine="other")
    job.pass_time(0.1)
    assert job.job.nodes["b2"].usable
    assert oddities(job.job) == {}


def test_launchers_that_share_a_machine_stay_apart():
    job = cluster("", 2)
    for name in "abs":
        job.add(name, machine="laptop")
    for _ in range(2):
        job.fail("b", KILL, 100)
    assert (job.roster(), list(oddities(job.job))) == (["a", "s"], ["b"])
    job.lose("b")
    job.fail("a", KILL, 100)
    assert oddities(job.job) == {}


def test_a_suspicion_that_has_faded_stays_so_at_the_next_daemon():
    job = cluster("ab", 2)
    for _ in range(2):
        job.fail("b", KILL, 10)
    job.pass_time(400)
    job.restart_daemon()
    job.roster()
    assert (len(job.job.failures.hosts.faults), standings(job)) == (2, {})


def test_the_sound_node_of_a_month_with_a_kill_and_an_exception_keeps_its_seat():
    month = ScheduledMonth(907)
    month.play()
    assert not month.veteran_was_spare


@pytest.mark.parametrize("seeds", [(13, 25, 35), *(slow(range(first, first + 50)) for first in range(0, 200, 50))])
def test_in_the_schedules_of_the_month_each_faulty_host_loses_its_seat(seeds):
    for seed in seeds:
        ScheduledMonth(seed).play()


@pytest.mark.parametrize(
    ("nodes", "faults", "jobs"), [(8, 20, 100), (512, 60, 3), slow(8, 200, 100), slow(512, 60, 100)]
)
def test_random_faults_confirm_a_verdict_in_at_most_one_of_100_months(nodes, faults, jobs):
    assert sum(bool(RandomMonth(seed, nodes, faults).play().confirmed) for seed in range(jobs)) <= jobs // 100


@pytest.mark.parametrize(("nodes", "faults", "jobs"), [(8, 20, 100), (512, 60, 3), slow(512, 60, 100)])
def test_each_of_three_flaky_hosts_loses_its_seat_within_three_faults(nodes, faults, jobs):
    for seed in range(jobs):
        month = RandomMonth(seed, nodes, faults, flaky=1 + seed % 3).play()
        assert 2 <= month.most_faults <= 3, seed
        assert month.confirmed <= month.flaky.keys(), seed
