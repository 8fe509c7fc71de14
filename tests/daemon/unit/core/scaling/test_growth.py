"""How nodes are let in that wait while a round runs (Grow, Growth back-off)."""

from __future__ import annotations

import pytest

from rendezvousd.common.model import Grow, Outcome, WaitReason
from rendezvousd.core.assignment import Waiting
from rendezvousd.core.membership.cause import CauseKind
from tests.support.job_sim import FakeNode, JobSim, failure

pytestmark = pytest.mark.smoke


def test_grow_a_waiting_node_is_let_in_after_the_growth_delay() -> None:
    sim = JobSim("1:2")
    sim.run("a")
    sim.wait(10)
    (b,) = sim.join("b")
    assert sim.desired_state(b) == Waiting(WaitReason.GROWING, 5.0)
    assert sim.explanation == "round 1 runs: 1 node, 1 rank; 1 more node joins in 5 s or later"
    sim.wait(5)
    assert sim.round.cause is not None
    assert sim.round.cause.text == "1 more node joins"
    sim.exchange()
    assert sim.roster() == ["a", "b"]


def test_grow_does_not_depend_on_the_order_of_names() -> None:
    sim = JobSim("1:2")
    sim.run("b")
    sim.wait(10)
    sim.join("a")
    sim.wait(5)
    sim.exchange()
    assert sim.roster() == ["b", "a"]


def test_grow_ten_nodes_that_arrive_together_cost_one_restart() -> None:
    sim = JobSim("1:11")
    sim.run("a")
    for i in range(10):
        sim.join(f"n{i}")
        sim.wait(1)
    sim.wait(5)
    sim.exchange()
    assert len(sim.roster()) == 11
    assert sim.round.number == 2


def test_grow_later_arrivals_delay_growth_by_30_s_at_most() -> None:
    sim = JobSim("1:50")
    sim.run("a")
    begun_at = sim.now
    for i in range(40):
        sim.join(f"n{i}")
        if sim.job.running is None:
            break
        sim.wait(1)
    assert sim.now - begun_at == 30


def test_grow_now_lets_nodes_in_at_once() -> None:
    sim = JobSim("1:2", grow=Grow.NOW)
    sim.run("a")
    sim.join("b")
    sim.exchange()
    assert sim.roster() == ["a", "b"]


def test_grow_never_lets_nodes_in_only_when_the_round_breaks_for_another_reason() -> None:
    sim = JobSim("1:2", grow=Grow.NEVER, max_restarts=1)
    (a,) = sim.run("a")
    (b,) = sim.join("b")
    sim.wait(3600)
    assert sim.desired_state(b) == Waiting(WaitReason.SPARE, None)
    a.fail(sim.now, failure())
    sim.exchange()
    assert sim.roster() == ["a", "b"]


def test_grow_only_ready_nodes_cause_growth() -> None:
    sim = JobSim("1:2")
    sim.run("a")
    (b,) = sim.start("b")
    b.offer = None
    sim.report(b)
    sim.wait(3600)
    assert sim.round.number == 1
    sim.act(b)
    sim.wait(4)
    assert sim.round.number == 1
    assert sim.job.running is not None, "the growth delay begins when the node is ready"
    sim.wait(1)
    assert sim.job.running is None


def test_grow_a_full_round_is_not_broken() -> None:
    sim = JobSim("1:2", grow=Grow.NOW)
    sim.run("a", "b", "c")
    sim.wait(3600)
    assert sim.round.number == 1


def pass_time(sim: JobSim, seconds: int) -> None:
    for _ in range(seconds):
        sim.wait(1)
        if sim.job.running is None:  # nodes have nothing new to report while a round runs
            sim.exchange()


def arrivals(sim: JobSim, count: int, *, every_s: int) -> int:
    """Let nodes arrive one by one. Return how many restarts this costs until all train."""
    sim.join("n0", "n1")
    sim.wait(sim.spec.timing.last_call_s)
    sim.exchange()
    for i in range(2, count):
        pass_time(sim, every_s)
        sim.join(f"n{i}")
    pass_time(sim, 600)
    assert len(sim.roster()) == count
    return sim.round.number - 1


def test_growth_back_off_ten_nodes_that_arrive_one_by_one_cost_few_restarts() -> None:
    assert arrivals(JobSim("2:10"), 10, every_s=33) == 5


def test_growth_back_off_the_delay_has_a_limit() -> None:
    assert arrivals(JobSim("2:100", growth_backoff_max_s=20.0), 10, every_s=33) == 8
    assert arrivals(JobSim("2:100", growth_backoff_window_s=0.0), 10, every_s=33) == 8, "it can be switched off"


def let_in(sim: JobSim, name: str) -> float:
    """Start a node. Return how long it waits until it is let in."""
    came_at = sim.now
    (new,) = sim.join(name)
    sim.exchange()
    while new.name not in sim.roster():
        sim.wait_for_wake()
        sim.exchange()
    return sim.now - came_at


def test_growth_back_off_doubles_the_delay_if_nodes_were_admitted_shortly_before() -> None:
    sim = JobSim("1:9")
    sim.run("a")
    waits = []
    for name in "bcdef":
        waits.append(let_in(sim, name))
        sim.wait(20)
    assert waits == [5, 10, 20, 40, 80]


def test_growth_back_off_ends_after_a_time_without_arrivals() -> None:
    sim = JobSim("1:9")
    sim.run("a")
    for name in "bcd":
        let_in(sim, name)
    sim.wait(300)
    assert let_in(sim, "e") == 5
    sim.wait(290)
    assert let_in(sim, "f") == 10, "no node waits longer than the back-off window"


def test_growth_back_off_is_in_the_explanation() -> None:
    sim = JobSim("1:9")
    sim.run("a")
    let_in(sim, "b")
    let_in(sim, "c")
    sim.join("d")
    assert sim.explanation == "round 3 runs: 3 nodes, 3 ranks; 1 more node joins in 20 s or later (growth back-off)"
    sim.wait(15)
    assert sim.explanation == "round 3 runs: 3 nodes, 3 ranks; 1 more node joins in 5 s or later (growth back-off)"


def test_growth_back_off_does_not_delay_nodes_when_the_round_breaks_for_another_reason() -> None:
    sim = JobSim("1:9", max_restarts=1)
    (a,) = sim.run("a")
    let_in(sim, "b")
    let_in(sim, "c")
    sim.join("d")
    a.fail(sim.now, failure())
    sim.exchange()
    assert sim.roster() == ["a", "b", "c", "d"]


def test_growth_back_off_does_not_delay_jobs_that_grow_now() -> None:
    sim = JobSim("1:9", grow=Grow.NOW)
    sim.run("a")
    assert [let_in(sim, name) for name in "bcd"] == [0, 0, 0]


def come_and_go(sim: JobSim, name: str, *, after_s: float) -> float:
    """Let a node in that dies `after_s` later. Return how long the round before ran until the node was let in."""
    sealed_at = sim.round.sealed_at
    (guest,) = sim.join(name)
    while sim.round.cause is None:
        sim.wait_for_wake()
    assert sim.round.cause.kind is CauseKind.GROWTH
    waited_s = sim.now - sealed_at
    sim.exchange()
    sim.wait(after_s - 1)
    sim.kill(guest)
    sim.exchange()
    return waited_s


def test_growth_back_off_waits_twice_the_running_time_if_growth_keeps_breaking_rounds() -> None:
    sim = JobSim("1:2", short_rounds_max=100)
    sim.run("a")
    waits = [come_and_go(sim, f"g{i}", after_s=20) for i in range(5)]
    assert waits == [5, 40, 80, 160, 320]


def test_growth_back_off_is_reset_by_ten_minutes_without_a_break() -> None:
    sim = JobSim("1:2", short_rounds_max=100)
    sim.run("a")
    come_and_go(sim, "x", after_s=20)
    sim.wait(600)
    assert come_and_go(sim, "y", after_s=700) == 605
    assert come_and_go(sim, "z", after_s=20) == 5


def test_replacement_of_a_lost_node_has_no_back_off() -> None:
    sim = JobSim("1:2")
    sim.run("a")
    waits = []
    for name in "bcd":
        waits.append(let_in(sim, name))
        sim.wait(60)
        sim.kill(next(node for node in sim.connected() if node.name == name))
        sim.exchange()
    assert waits == [5, 5, 5]


def short_rounds(sim: JobSim, node: FakeNode, count: int) -> None:
    for _ in range(count):
        sim.wait(5)
        node.fail(sim.now, failure(exit_code=4))
        sim.exchange()


def test_end_many_short_rounds_in_a_row_fail_the_job() -> None:
    sim = JobSim("1", max_restarts=1000, short_rounds_max=3)
    (a,) = sim.run("a")
    short_rounds(sim, a, 3)
    assert sim.ending.outcome is Outcome.FAILED
    assert sim.ending.exit_code == 4
    assert sim.explanation == (
        "the job has failed: 3 rounds in a row lasted under 10 s; last: rank 0 on a exited with code 4"
    )


def test_end_short_rounds_fail_the_job_whatever_their_cause() -> None:
    """A launcher that is killed with its workers again and again is a lost node each time."""
    sim = JobSim("1:2", max_restarts=0, short_rounds_max=3, grow=Grow.NOW, growth_backoff_window_s=0.0)
    a, victim = sim.run("a", "b")
    for _ in range(3):
        sim.wait(2)
        sim.kill(victim)
        sim.exchange(1)
        (victim,) = sim.join("b")
        sim.exchange()
    assert sim.ending.cause is not None
    assert sim.ending.cause.kind is CauseKind.SHORT_ROUNDS
    assert a.outcome == sim.ending


def test_end_a_round_that_lasted_resets_the_count_of_short_rounds() -> None:
    sim = JobSim("1", max_restarts=1000, short_rounds_max=3)
    (a,) = sim.run("a")
    short_rounds(sim, a, 2)
    sim.wait(3600)
    sim.restart()  # even if it was broken on purpose
    sim.exchange()
    short_rounds(sim, a, 2)
    assert sim.job.ending is None


def test_end_rounds_that_were_broken_on_purpose_are_not_counted_as_short() -> None:
    sim = JobSim("1", short_rounds_max=3)
    sim.run("a")
    for _ in range(10):
        sim.restart()
        sim.exchange()
    assert sim.job.running is not None


def test_growth_back_off_depends_on_the_final_cause_and_not_on_the_first_report() -> None:
    """An operator requested a restart of a round that a failure had just broken."""
    sim = JobSim("1", max_restarts=10, short_rounds_max=1)
    (a,) = sim.run("a")
    sim.wait(2)
    a.fail(sim.now - 0.5, failure())
    sim.restart()
    sim.report(a)
    assert sim.ending.cause is not None
    assert sim.ending.cause.kind is CauseKind.SHORT_ROUNDS


def test_grow_politely_lets_the_workers_save_their_state_first() -> None:
    sim = JobSim("1:2", grow=Grow.POLITE)
    (a,) = sim.run("a")
    a.calls = 7
    sim.join("b")
    sim.wait(5)
    assert sim.roster() == ["a"], "it still trains"
    sim.exchange()
    assert sim.roster() == ["a", "b"]
    assert sim.round.number == 2


def test_nodes_that_wait_do_not_disturb_workers_that_save_their_state() -> None:
    sim = JobSim("1:3")
    a, b = sim.run("a", "b")
    a.calls = b.calls = 7
    sim.drain(b, grace_s=100.0)
    sim.join("c")
    sim.wait(60)
    assert sim.roster() == ["a", "b"]
    sim.exchange()
    assert sim.roster() == ["a", "c"]
