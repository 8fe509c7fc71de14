"""A bad host is replaced, one launcher reports it, and no fault of a script wears down a cluster."""

import random

import pytest

from rdzv.node.agent import facts
from rdzv.node.agent import step as agents
from rdzv.node.agent.failures import bad_host
from tests.daemon.sim.outage_job import KILL, SEEDS, OutageJob, any_of, away
from tests.support.slow import mostly_slow

CRASH = "RuntimeError: CUDA error: unspecified launch failure"
NO_GPU = "RuntimeError: No CUDA GPUs are available"


def cluster(names, nnodes=(2, 2), **more):
    settings = {"rescue": False, "bad_hosts_file": "bad", "on_event": "true", "waits_for_first_failure": True}
    return OutageJob(names, nnodes, **settings | more)


def on(place, when, error):
    """Return a fault of one node. `place`: its name, or its group rank."""

    def fault(round_):
        name = round_.nodes[place] if isinstance(place, int) else place
        if name not in round_.nodes or not when(round_):
            return None
        round_.culprit = name
        return error

    return fault


def after(steps):
    return lambda round_: round_.step == round_.first + steps


def from_step(step):
    return lambda round_: round_.step >= step


def rosters(job):
    return ["".join(round_.nodes) for round_ in job.rounds]


def verdicts(job):
    return {case.verdict.machine: case.verdict.is_confirmed for case in job.job.failures.hosts.cases}


def replaced(job):
    return {node.name: node.exit.code for node in job.nodes if node.exit and not node.exit.is_outcome}


def notified(job, kind):
    return [(node.name, *event.hosts) for node in job.nodes for event in node.notified if event.kind == kind]


@pytest.mark.parametrize("restarts_daemon", [False, True])
@pytest.mark.parametrize("error", [CRASH, KILL])
def test_flaky_host_loses_its_seat_however_long_its_rounds_were(error, restarts_daemon):
    job = cluster("abc", restarts=1)
    if restarts_daemon:
        job.between_rounds = job.restart_daemon
    assert job.run(on("b", after(100), error))
    assert rosters(job) == ["ab", "ab", "ac"]
    assert (verdicts(job), replaced(job)) == ({"gpu-b": False}, {})
    assert (notified(job, "alert"), notified(job, "bad-host")) == ([("a", "gpu-b")], [])


def test_flaky_host_is_not_excused_by_a_dead_one_that_had_its_ranks():
    job = cluster("abcd", restarts=2)

    def lose_b():
        job.between_rounds = lambda: None
        job.pass_time(60)
        job.lose("b")

    job.between_rounds = lose_b
    assert job.run(any_of(away(5, 0.1), on("c", after(100), KILL)))
    assert verdicts(job) == {"gpu-c": False}


def test_a_free_failure_of_another_host_ends_a_row():
    job = cluster("abc", rescue=True, steps=40)
    faults = [
        on(name, away(step, 0.1), error) for name, step, error in (("b", 5, KILL), ("a", 10, CRASH), ("b", 15, KILL))
    ]
    assert job.run(any_of(*faults))
    assert rosters(job) == ["ab"] * 4


def test_flaky_host_keeps_its_seat_without_a_spare_and_is_not_confirmed():
    job = cluster("ab")
    assert not job.run(on("b", after(100), CRASH))
    assert (rosters(job), verdicts(job)) == (["ab"] * 4, {"gpu-b": False})


def test_flaky_host_is_not_blamed_while_a_spare_could_not_get_its_step():
    job = cluster("abc")
    job.is_stranded = True
    assert job.run(on("b", after(300), CRASH))
    assert (set(rosters(job)), verdicts(job)) == ({"ab"}, {})


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("when", [after(100), from_step(100)])
def test_bad_host_is_cleared_if_the_fault_follows_its_rank(rank, when):
    job = cluster("abcde", restarts=4)
    assert not job.run(on(rank, when, CRASH))
    assert (verdicts(job), replaced(job), notified(job, "bad-host")) == ({}, {}, [])
    assert any("is cleared: the fault has followed" in line.text for line in job.nodes[0].lines)


@pytest.mark.parametrize("reports_steps", [True, False])
@pytest.mark.parametrize(("file", "exits"), [("bad", {"b": 91}), ("", {})])
def test_replacement_follows_once_the_ranks_have_started_elsewhere(file, exits, reports_steps):
    job = cluster("abc", restarts=1, bad_hosts_file=file)
    job.reports_steps = reports_steps
    assert job.run(on("b", from_step(100), NO_GPU))
    assert (rosters(job), verdicts(job), replaced(job)) == (["ab", "ab", "ac"], {"gpu-b": True}, exits)


def test_replacement_needs_the_same_ranks_elsewhere():
    job = cluster("ab", (1, 2), restarts=1, steps=101, step_s=1.0)
    assert job.run(on("b", from_step(100), NO_GPU))
    assert (verdicts(job), replaced(job)) == ({"gpu-b": True}, {})


@pytest.mark.parametrize("outage_timeout_s", [0.0, None])
def test_no_start_uses_no_restart_without_a_spare_and_the_node_returns(outage_timeout_s):
    job = cluster("ab", restarts=1, no_progress_restarts=3, outage_timeout_s=outage_timeout_s)
    assert job.run(on("b", away(100, 500), NO_GPU))
    assert len(job.rounds) < 16
    assert (verdicts(job), replaced(job), notified(job, "outage")) == ({}, {}, [])


def test_no_start_ends_the_job_for_a_requeue_after_the_join_timeout():
    job = cluster("ab")
    assert not job.run(on("b", from_step(100), NO_GPU))
    assert 600 <= job.now - job.rounds[0].now <= 700
    assert (job.restarts, job.job.ending.exit_code, verdicts(job)) == (1, 91, {"gpu-b": True})
    assert [bad_host.is_ready(node.agent) for node in job.nodes] == [True, False]


def test_no_start_needs_a_node_that_has_trained():
    job = cluster("ab")
    assert not job.run(on("b", from_step(0), NO_GPU))
    assert (len(job.rounds), job.job.ending.exit_code) == (4, 1)


def test_no_start_is_not_the_traceback_that_has_ended_the_training():
    job = cluster("ab", outage_timeout_s=0.0)
    assert not job.run(
        on("a", from_step(100), 'Traceback (most recent call last):\n  File "t.py", line 9\nKeyError: x')
    )
    assert (len(job.rounds), job.job.ending.exit_code) == (4, 1)


def test_no_start_waits_whether_the_slower_nodes_fail_too():
    job = cluster("abc")

    def fail_a_second_later():
        if len(job.rounds) == 2:
            job.pass_time(1)
            job.rounds[-1].culprit = "a"
            job._end_worker(job.nodes[0], job.rounds[-1])

    job.between_rounds = fail_a_second_later
    assert job.run(on("b", lambda round_: round_.step == 100 and len(job.rounds) <= 2, NO_GPU))
    assert (rosters(job), verdicts(job)) == (["ab"] * 3, {})


@pytest.mark.parametrize(("file", "exits"), [("bad", {"b": 91}), ("", {})])
def test_bad_host_is_one_that_stays_unfit(file, exits):
    job = cluster("a", (1, 2), has_health_command=True, enforced_checks=frozenset({"command"}), bad_hosts_file=file)
    job.unfit = {"b"}
    job.add("b")
    job.pass_time(50)
    assert (verdicts(job), bad_host.is_ready(job.nodes[1].agent)) == ({}, False)
    job.pass_time(20)
    assert (verdicts(job), replaced(job), notified(job, "bad-host")) == ({"gpu-b": True}, exits, [("a", "gpu-b")])
    job.unfit = set()
    job.pass_time(11)
    assert job.job.failures.hosts.cleared == (() if file else ("gpu-b",))


@pytest.mark.parametrize(("unfit", "count"), [("abc", 2), ("abcde", 0)])
def test_bad_host_has_a_limit_and_is_never_most_nodes(unfit, count):
    job = cluster("", (8, 8), has_health_command=True, enforced_checks=frozenset({"command"}))
    job.unfit = set(unfit)
    for name in "abcdefgh":
        job.add(name)
    job.pass_time(200)
    assert len(verdicts(job)) == len(replaced(job)) == count


@pytest.mark.parametrize("odd", ["workers", "description", "listed"])
def test_like_spares_get_a_seat_first(odd):
    job = cluster("ab")
    job.pass_time(1)
    job.add("c", nproc_per_node=2 if odd == "workers" else 1, listing="is listed" * (odd == "listed"))
    job.add("d")
    for node in job.nodes:
        torch = "2.4" if (odd, node.name) == ("description", "c") else "2.13"
        job._tell(node, facts.Surveyed(frozenset({("torch", torch)}), None))
    job.pass_time(1)
    job.lose("b")
    assert [seat.name for seat in job.job.running.seats] == ["a", "d"]


def test_notifier_is_one_launcher_and_another_one_reports_its_loss():
    job = cluster("abc")
    job.pass_time(1)
    job.lose("a")
    assert job.run(any_of(away(400, 100), away(800, 100)))
    assert [[event.kind for event in node.notified] for node in job.nodes] == [
        ["lost-host", "outage", "outage", "end"],
        [],
    ]
    assert notified(job, "lost-host") == [("b", "gpu-a")]
    assert job.nodes[0].notified[1].text.endswith("OSError: Stale file handle")


def test_notifier_is_not_the_bad_host():
    job = cluster("abc")
    assert job.run(on("a", from_step(100), NO_GPU))
    assert (notified(job, "bad-host"), notified(job, "end")) == ([("b", "gpu-a")], [("b",)])


@pytest.mark.parametrize("order", ["abc", "cba", "bca"])
def test_notifier_reports_one_end_if_all_nodes_leave_one_after_the_other(order):
    job = cluster("abc", (3, 3))
    job.pass_time(1)
    stops = {}
    for node in job.nodes:
        node.agent, stops[node.name] = agents.step(node.agent, facts.LeaveRequested(signal=15, reason="TERM"), job.now)
    for node in sorted(job.nodes, key=lambda node: order.index(node.name)):
        job.pass_time(1)
        job._execute(node, stops[node.name])
    assert replaced(job) == dict.fromkeys("abc", 143)
    assert len(notified(job, "end")) == 1


def faults_of_a_script(rng):
    """Return faults that a job has on any hosts: of one rank, of a random one, and of all."""
    anywhere = [on(rank, lambda _: rng.random() < 0.002, "OutOfMemoryError: a long batch") for rank in range(4)]
    leak = on(rng.randrange(4), after(rng.randrange(70, 300)), KILL)
    logger = on(0, away(rng.randrange(1, 2000), rng.uniform(30, 200)), "ConnectionError: no logger")
    return any_of(*anywhere, leak, logger, away(rng.randrange(1, 2000), rng.uniform(1, 200)))


@pytest.mark.parametrize("seed", mostly_slow(SEEDS))
def test_no_healthy_cluster_is_worn_down(seed):
    job = cluster("abcdef", (4, 4), restarts=200, steps=2000, step_s=60.0)
    assert job.run(faults_of_a_script(random.Random(seed)))
    assert (replaced(job), any(verdicts(job).values())) == ({}, False)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_flaky_and_a_broken_host_cost_one_restart_each(seed):
    rng = random.Random(seed)
    flaky, broken = rng.sample("abcd", 2)
    job = cluster("abcdef", (4, 4), restarts=2, steps=3000)
    crash = on(flaky, lambda round_: round_.step > round_.first and rng.random() < 0.01, rng.choice([CRASH, KILL]))
    assert job.run(any_of(crash, on(broken, from_step(2500), NO_GPU)))
    assert (verdicts(job), replaced(job)) == ({f"gpu-{flaky}": False, f"gpu-{broken}": True}, {broken: 91})


def test_notifier_is_replaced_if_its_loss_ends_a_drained_job():
    job = cluster("ab")
    job.pass_time(1)
    for node in job.nodes:
        job._tell(node, facts.DrainRequested(reason="got SIGTERM", grace_s=60.0))
    job.pass_time(1)
    job.lose(job.job.status.notifier)
    job.pass_time(10)
    assert job.job.ending.exit_code == 93
    assert len(notified(job, "end")) == 1
