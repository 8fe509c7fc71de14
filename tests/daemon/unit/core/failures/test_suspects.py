"""A node whose workers keep failing sits out (Suspects)."""

from __future__ import annotations

from typing import Any

import pytest

from rendezvousd.common.model import Grow, Outcome, WaitReason
from rendezvousd.core.assignment import Waiting
from tests.support.job_sim import FakeNode, JobSim, failure

pytestmark = pytest.mark.smoke

KEEPS_FAILING = "its workers were again the first to fail"


def fails(sim: JobSim, *nodes: FakeNode, after_s: float = 2.0, **more: Any) -> None:
    """Let the workers of these nodes fail soon after their start. All nodes react as usual."""
    sim.wait(after_s)
    for node in nodes:
        if node.worker_group is not None and node.in_active_round:
            node.fail(sim.now, failure(rank=sim.nodes.index(node), **more))
            sim.report(node)
    sim.exchange()


def seated(sim: JobSim, node: FakeNode) -> None:
    """Wait until the node has a seat again."""
    for _ in range(1000):
        if node.name in sim.roster():
            return
        sim.wait_for_wake()
        sim.exchange()
    raise AssertionError(sim.explanation)


def pause_of(sim: JobSim, node: FakeNode) -> float:
    desired_state = sim.desired_state(node)
    assert isinstance(desired_state, Waiting), sim.explanation
    assert desired_state.reason is WaitReason.COOLDOWN, sim.explanation
    assert desired_state.left_s is not None
    return desired_state.left_s


def three(nnodes: str = "2:3", *, max_restarts: int = 3, **more: Any) -> tuple[JobSim, FakeNode, FakeNode, FakeNode]:
    sim = JobSim(nnodes, max_restarts=max_restarts, **more)
    a, b, c = sim.run("a", "b", "c")
    return sim, a, b, c


def test_suspects_a_node_that_causes_two_failures_in_a_row_sits_out_and_only_the_first_uses_a_restart() -> None:
    sim, _a, _b, c = three()
    fails(sim, c)
    assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "b", "c"], 1)
    fails(sim, c)
    assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "b"], 1)
    assert pause_of(sim, c) == 5.0
    assert sim.explanation == f"round 3 runs: 2 nodes, 2 ranks; c sits out for 5 s: {KEEPS_FAILING}"


def test_suspects_the_cause_that_all_nodes_receive_names_the_node_and_the_reason() -> None:
    sim, _a, _b, c = three()
    fails(sim, c)
    fails(sim, c)
    assert sim.job.last_cause is not None
    assert sim.job.last_cause.text == "rank 2 on c exited with code 1"
    assert sim.job.last_cause.note == f"node c sits out for 5 s: {KEEPS_FAILING}"


@pytest.mark.parametrize("max_restarts", [1, 3, 10])
def test_suspects_a_job_survives_a_host_on_which_the_script_fails_at_every_start(max_restarts: int) -> None:
    sim, _a, _b, c = three(max_restarts=max_restarts)
    until = sim.now + 3600
    failed = 0
    while sim.now < until:
        if c.name in sim.roster():
            fails(sim, c)
            failed += 1
        else:
            sim.wait(5)
            if not sim.job.running:
                sim.exchange()
    assert sim.job.running is not None
    assert sim.job.watermark.restarts_used == 1
    assert failed <= 14, "the pauses between its tries grow"


def test_suspects_a_node_returns_after_its_pause_and_each_new_failure_doubles_the_pause() -> None:
    sim, _a, _b, c = three(grow=Grow.NOW, short_rounds_max=100)
    fails(sim, c)
    pauses = []
    for _ in range(6):
        fails(sim, c)
        pauses.append(pause_of(sim, c))
        seated(sim, c)
    assert pauses == [5, 10, 20, 40, 60, 60]
    assert sim.job.watermark.restarts_used == 1


def test_suspects_a_node_returns_when_the_round_breaks_for_another_reason() -> None:
    sim, a, _b, c = three(grow=Grow.NEVER)
    fails(sim, c)
    fails(sim, c)
    sim.wait(60)
    assert sim.roster() == ["a", "b"]
    fails(sim, a)
    assert sim.roster() == ["a", "b", "c"]


def test_suspects_ten_minutes_without_a_failure_clear_a_node() -> None:
    sim, _a, _b, c = three()
    fails(sim, c)
    fails(sim, c)
    seated(sim, c)
    fails(sim, c, after_s=700)
    assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "b", "c"], 2)
    fails(sim, c)
    assert pause_of(sim, c) == 5.0


def test_suspects_a_failure_of_another_node_in_between_interrupts_the_row() -> None:
    sim, a, _b, c = three()
    for who in (c, a, c):
        fails(sim, who)
        assert sim.roster() == ["a", "b", "c"]
    assert sim.job.watermark.restarts_used == 3


def test_suspects_a_break_without_a_failure_does_not_interrupt_the_row() -> None:
    sim, _a, _b, c = three()
    fails(sim, c)
    sim.restart()
    sim.exchange()
    fails(sim, c)
    assert sim.roster() == ["a", "b"]


def test_suspects_no_node_sits_out_if_the_script_fails_on_all_of_them() -> None:
    sim, a, b, c = three("1:3", max_restarts=2)
    for used in (1, 2):
        fails(sim, c, a, b)
        assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "b", "c"], used)
    fails(sim, c, a, b)
    assert sim.ending.outcome is Outcome.FAILED


def test_suspects_no_node_sits_out_if_the_script_fails_on_half_of_them() -> None:
    sim = JobSim("1:4", max_restarts=3)
    *_, c, d = sim.run("a", "b", "c", "d")
    for used in (1, 2):
        fails(sim, c, d)
        assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "b", "c", "d"], used)


@pytest.mark.parametrize("victims", [True, False])
def test_suspects_secondary_failures_of_the_peers_do_not_clear_a_node(victims: bool) -> None:
    sim, a, b, c = three("1:3")
    for _ in range(2):
        sim.wait(2)
        for node in (a, b, c):
            hint = victims and node is not c
            node.fail(sim.now, failure(rank=sim.nodes.index(node), likely_secondary=hint))
            sim.report(node)
        sim.exchange()
    assert sim.roster() == (["a", "b"] if victims else ["a", "b", "c"])


def test_suspects_two_bad_nodes_of_many_sit_out_together() -> None:
    sim = JobSim("2:5", max_restarts=3)
    *_, d, e = sim.run("a", "b", "c", "d", "e")
    fails(sim, d, e)
    fails(sim, d, e)
    assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "b", "c"], 1)


def test_suspects_two_bad_nodes_sit_out_one_after_the_other() -> None:
    sim = JobSim("2:4", max_restarts=3)
    _a, _b, c, d = sim.run("a", "b", "c", "d")
    for who in (c, c, d, d):
        fails(sim, who, after_s=1)
    assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "b"], 2)


@pytest.mark.parametrize("nnodes", ["3", "3:4"])
def test_suspects_no_node_sits_out_if_too_few_would_remain(nnodes: str) -> None:
    sim, _a, _b, c = three(nnodes, max_restarts=2)
    for used in (1, 2):
        fails(sim, c)
        assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "b", "c"], used)
    fails(sim, c)
    assert sim.ending.outcome is Outcome.FAILED


def test_suspects_the_only_node_of_a_job_never_sits_out() -> None:
    sim = JobSim("1", max_restarts=2)
    (a,) = sim.run("a")
    for _ in range(3):
        fails(sim, a)
    assert sim.ending.outcome is Outcome.FAILED


def test_suspects_a_spare_takes_the_seat_of_a_node_that_sits_out() -> None:
    sim = JobSim("2", max_restarts=1)
    _a, b, _c = sim.run("a", "b", "c")
    fails(sim, b)
    fails(sim, b)
    assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "c"], 1)


def test_suspects_a_node_returns_at_once_when_too_few_others_remain() -> None:
    sim, _a, b, c = three()
    fails(sim, c)
    fails(sim, c)
    sim.kill(b)
    sim.exchange()
    sim.wait(3)
    assert sim.roster() == ["a", "c"]


def spawn_fails(sim: JobSim, *nodes: FakeNode) -> None:
    fails(sim, *nodes, after_s=0.1, kind="spawn")


def test_suspects_a_node_that_cannot_start_its_workers_sits_out_at_once_and_uses_no_restart() -> None:
    sim, _a, _b, c = three(max_restarts=0)
    spawn_fails(sim, c)
    assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "b"], 0)
    assert sim.explanation == "round 2 runs: 2 nodes, 2 ranks; c sits out for 5 s: its workers could not be started"


def test_suspects_a_program_that_is_missing_on_all_nodes_fails_the_job() -> None:
    sim, *all_nodes = three("1:3", max_restarts=0)
    spawn_fails(sim, *all_nodes)
    assert sim.ending.outcome is Outcome.FAILED


def test_suspects_a_failure_that_no_retry_can_cure_ends_the_job_on_any_node() -> None:
    sim, _a, _b, c = three()
    fails(sim, c)
    fails(sim, c, kind="no-retry")
    assert sim.ending.outcome is Outcome.FAILED


# ------------------------------------------------------------------------------------------- another launcher


def again(sim: JobSim, node: FakeNode) -> FakeNode:
    """Kill the launcher, and start another one on the same host."""
    sim.kill(node)
    (new,) = sim.join(node.name)
    sim.exchange()
    return new


def test_suspects_a_restarted_launcher_sits_out_the_rest_of_the_pause() -> None:
    sim, _a, _b, c = three()
    fails(sim, c)
    fails(sim, c)
    c = again(sim, c)
    assert pause_of(sim, c) == 4.0
    seated(sim, c)
    fails(sim, c)
    assert pause_of(sim, c) == 10.0


def test_suspects_a_host_is_recognised_though_its_launcher_dies_with_its_workers() -> None:
    sim, a, b, c = three()
    for _ in range(2):
        sim.wait(2)
        c.fail(sim.now, failure(rank=2), alive=1)
        sim.report(c)
        c = again(sim, c)
    assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "b"], 1)
    assert pause_of(sim, c) > 3
    assert {a.name, b.name} == set(sim.roster())
