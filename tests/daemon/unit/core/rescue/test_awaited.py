"""Nodes that a round waits for, and what the others do meanwhile (Started nodes, Fixed shards, All write)."""

import pytest

from rendezvousd.common.verdicts import Recap, error_of
from rendezvousd.core.rescue import shards
from rendezvousd.core.work import Work
from tests.support.job_sim import JobSim, failure
from tests.support.work import work_with

pytestmark = pytest.mark.smoke


def started_by_srun(**spec):
    sim = JobSim("1:4", **spec)
    (first,) = sim.start("a")
    first.work = Work(started_nodes=2)
    sim.report(first)
    return sim


def sharded(nnodes, names="ab", **recap):
    sim = JobSim(nnodes, max_restarts=3)
    nodes = sim.run(*names)
    for node in nodes:
        node.work = work_with(has_shards=True, recap=Recap(**recap))
        sim.report(node)
    return sim, *nodes


@pytest.mark.parametrize(("given", "waited_s"), [({}, 600), ({"last_call_s": 3}, 3)])
def test_started_nodes_are_awaited_for_ten_minutes_unless_the_user_has_set_the_wait(given, waited_s):
    sim = started_by_srun(**given)
    sim.wait(waited_s - 1)
    assert (sim.roster(), "srun has started 2" in sim.explanation) == ([], not given)
    sim.wait(1)
    assert sim.roster() == ["a"]


def test_started_nodes_a_late_one_has_time_to_get_ready():
    sim = started_by_srun()
    sim.wait(300)
    (late,) = sim.start("b")
    offer = late.offer
    late.offer = None
    sim.report(late)
    sim.wait(10)
    late.offer = offer
    sim.report(late)
    assert sim.roster() == ["a", "b"]


@pytest.mark.parametrize(("cost_s", "waited_s"), [(1, 60), (200, 200), (9000, 600)])
def test_fixed_shards_wait_for_as_long_as_going_back_would_cost(cost_s, waited_s):
    sim, _, b = sharded("1:2", resize_cost_s=cost_s)
    sim.kill(b)
    sim.exchange()
    sim.wait(waited_s - 1)
    assert "the last snapshot fits only 2 nodes" in sim.explanation
    assert shards.lacks_nodes(sim.job)
    sim.wait(1)
    assert (sim.roster(), shards.lacks_nodes(sim.job)) == (["a"], False)


@pytest.mark.parametrize(("cost_s", "newcomers"), [(0, []), (100, ["c"])])
def test_fixed_shards_no_round_waits_that_can_load_the_snapshot(cost_s, newcomers):
    sim, _, b = sharded("1:3", resize_cost_s=cost_s)
    sim.kill(b)
    sim.exchange()
    sim.join(*newcomers)
    assert sim.roster() == ["a", *newcomers]


@pytest.mark.parametrize(("nnodes", "spares", "lacks"), [("2", "", True), ("2", "c", False), ("1:2", "", False)])
def test_all_write_from_the_notice_on_if_no_next_round_can_form(nnodes, spares, lacks):
    sim, _, b = sharded(nnodes)
    sim.join(*spares)
    assert not shards.lacks_nodes(sim.job)
    sim.drain(b)
    assert shards.lacks_nodes(sim.job) == lacks


@pytest.mark.parametrize(("nodes", "waited_s"), [(2, 60), (5, 3)])
def test_fixed_shards_of_an_earlier_job_delay_round_1_if_their_size_is_allowed(nodes, waited_s):
    sim = JobSim("1:4")
    (first,) = sim.start("a")
    first.work = work_with(snapshot_nodes=nodes)
    sim.report(first)
    sim.wait(waited_s - 1)
    assert sim.roster() == []
    sim.wait(1)
    assert sim.roster() == ["a"]


def test_a_kill_for_which_slots_are_blamed_is_free_once():
    sim, a, _ = sharded("2", blames_slots=True)
    used = []
    for _ in range(2):
        sim.wait(20)
        a.fail(sim.now, failure())
        sim.exchange()
        used.append(sim.job.watermark.restarts_used)
    assert used == [0, 1]


def test_both_texts_for_a_killed_loader_are_one_error():
    texts = "(pid 7) is killed by signal: Killed.", "(pid(s) 8) exited unexpectedly"
    assert len({error_of(f"RuntimeError: DataLoader worker {text}") for text in texts}) == 1
