"""Which node gets which ranks (Ranks are kept, Ranks tile)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rendezvousd.core.work import Work
from tests.support.job_sim import JobSim

pytestmark = pytest.mark.smoke


def group(*names: str, nnodes: str = "", min_nodes: int = 1) -> JobSim:
    sim = JobSim(nnodes or f"{min_nodes}:{len(names)}")
    sim.run(*names)
    assert sim.roster() == list(names)
    return sim


def kill(sim: JobSim, *names: str) -> None:
    for name in names:
        sim.kill(next(p for p in sim.nodes if p.name == name and not p.exited))


def test_ranks_of_a_first_round_follow_the_order_of_arrival() -> None:
    assert group("c", "a", "b").roster() == ["c", "a", "b"]


@pytest.mark.parametrize(
    ("of_guest", "roster"),
    [({}, ["host", "guest"]), ({"node_rank": 0}, ["guest", "host"]), ({"topology": "r1"}, ["guest", "host"])],
)
def test_ranks_the_host_of_the_daemon_counts_as_the_first_to_arrive(of_guest, roster):
    sim = JobSim("2")
    sim.join("guest", **{"topology": "r2", **of_guest})
    (host,) = sim.start("host", topology="r2")
    for _ in range(2):
        sim.deliver(replace(host.state(sim.now), hosts_daemon=True))
        sim.send(host)
    assert sim.roster() == roster


def test_ranks_of_a_first_round_follow_the_requested_node_ranks() -> None:
    sim = JobSim("3")
    sim.join("a", node_rank=2)
    sim.join("b", node_rank=0)
    sim.join("c", node_rank=1)
    assert sim.roster() == ["b", "c", "a"]


def test_ranks_a_requested_rank_that_is_taken_or_too_great_only_orders_the_rest() -> None:
    sim = JobSim("4")
    sim.join("a")
    sim.join("b", node_rank=9)
    sim.join("c", node_rank=1)
    sim.join("d", node_rank=1)
    assert sim.roster() == ["d", "c", "b", "a"]


def test_ranks_of_a_first_round_follow_topology_and_then_arrival() -> None:
    sim = JobSim("4")
    for name, rack in [("a", "r2"), ("b", "r1"), ("c", "r2"), ("d", "r1")]:
        sim.join(name, topology=rack)
    assert sim.roster() == ["b", "d", "a", "c"]


@pytest.mark.parametrize(
    ("lost", "left"),
    [
        (["d"], ["a", "b", "c"]),
        (["b"], ["a", "d", "c"]),  # the last node fills the gap, and the others keep their ranks
        (["a"], ["d", "b", "c"]),  # rank 0 goes to a survivor that must change its rank anyway
        (["a", "b"], ["c", "d"]),
        (["a", "d"], ["c", "b"]),
        (["b", "c"], ["a", "d"]),
        (["a", "b", "c"], ["d"]),
    ],
)
def test_ranks_survivors_keep_their_rank_unless_it_would_leave_a_gap(lost: list[str], left: list[str]) -> None:
    sim = group("a", "b", "c", "d")
    kill(sim, *lost)
    sim.exchange()
    assert sim.roster() == left


def test_ranks_a_replacement_gets_the_free_rank() -> None:
    sim = group("a", "b", "c", min_nodes=3)
    sim.join("x")
    sim.exchange()
    kill(sim, "b")
    sim.exchange()
    assert sim.roster() == ["a", "x", "c"]


def test_ranks_rank_0_stays_with_a_survivor() -> None:
    sim = group("a", "b", "c", min_nodes=3)
    sim.join("x")
    sim.exchange()
    kill(sim, "a")
    sim.exchange()
    assert sim.roster() == ["b", "x", "c"], "only rank 0 may have state that a newcomer would not have"


def test_ranks_survivors_with_shards_keep_theirs_when_the_node_of_rank_0_is_replaced() -> None:
    sim = group("a", "b", "c", min_nodes=3)
    for node in sim.nodes:
        node.work = Work(has_shards=True)
    sim.join("x")
    sim.exchange()
    kill(sim, "a")
    sim.exchange()
    assert sim.roster() == ["x", "b", "c"]


def test_ranks_a_successor_of_the_same_name_gets_the_rank_of_its_predecessor() -> None:
    sim = group("a", "b", "c", min_nodes=3)
    kill(sim, "b", "c")
    sim.join("c", "b")
    sim.wait(3)
    sim.exchange()
    assert sim.roster() == ["a", "b", "c"]


def test_ranks_successors_of_the_same_name_get_their_ranks_back_without_a_survivor() -> None:
    sim = JobSim("3")
    sim.run("a", "b", "c", submission="s")
    kill(sim, "a", "b", "c")
    sim.join("c", "b", "a", submission="s")
    sim.wait(3)
    assert sim.roster() == ["a", "b", "c"]


def test_ranks_a_restart_changes_no_rank() -> None:
    sim = group("c", "a", "b")
    for _ in range(3):
        sim.wait(60)
        sim.restart()
        sim.exchange()
        assert sim.roster() == ["c", "a", "b"]


def test_ranks_of_nodes_with_unequal_slots_have_no_gap() -> None:
    sim = JobSim("3")
    for name, slots in [("a", 1), ("b", 3), ("c", 2)]:
        sim.join(name, slots=slots)
    assert [(s.first_rank, s.slots) for s in sim.round.seats] == [(0, 1), (1, 3), (4, 2)]
    assert sim.round.world_size == 6


def test_ranks_of_each_role_have_no_gap() -> None:
    sim = JobSim("4")
    for name, role, slots in [("a", "trainer", 2), ("b", "reader", 1), ("c", "trainer", 3), ("d", "reader", 4)]:
        sim.join(name, role=role, slots=slots)
    assert [(s.role, s.role_first_rank, s.role_world_size) for s in sim.round.seats] == [
        ("trainer", 0, 5),
        ("reader", 0, 5),
        ("trainer", 2, 5),
        ("reader", 1, 5),
    ]


def test_ranks_the_bootstrap_store_is_the_new_offer_of_rank_0() -> None:
    sim = group("a", "b")
    first = sim.round.master
    sim.restart()
    sim.exchange()
    assert first.uid == sim.round.master.uid
    assert first.offer_id != sim.round.master.offer_id


# --------------------------------------------------------------------------------- what was asked for and not given


def notice(sim: JobSim) -> str:
    assert sim.job.running is not None
    return sim.job.running.notice


def test_ranks_three_nodes_that_request_one_rank_are_warned() -> None:
    sim = JobSim("3")
    for name in "abc":
        sim.join(name, node_rank=0)
    assert notice(sim) == "a, b, c asked for --node-rank=0; a has it"
    assert sim.explanation == f"round 1 runs: 3 nodes, 3 ranks; {notice(sim)}", "the log has it too"


def test_ranks_a_requested_rank_beyond_the_world_size_is_reported() -> None:
    sim = JobSim("2")
    sim.join("a", node_rank=7)
    sim.join("b")
    assert notice(sim) == "a asked for --node-rank=7, but there are only 2 nodes"


def test_ranks_a_requested_rank_that_a_survivor_keeps_is_reported() -> None:
    sim = JobSim("1:2")
    sim.run("a")
    sim.join("b", node_rank=0)
    sim.wait(5)
    sim.exchange()
    assert notice(sim) == "b asked for --node-rank=0, but a has it"
    sim.restart()
    sim.exchange()
    assert notice(sim) == "", "once is enough"


def test_ranks_nodes_with_the_same_name_are_warned() -> None:
    sim = JobSim("3")
    sim.join("x", "y", "x")
    assert notice(sim) == "2 nodes are named x: --node-name gives each its own"


def test_ranks_requests_that_are_met_cause_no_warning() -> None:
    sim = JobSim("3")
    for name, rank in [("a", 2), ("b", 0), ("c", 1)]:
        sim.join(name, node_rank=rank)
    assert notice(sim) == ""


def test_ranks_the_length_of_a_warning_is_limited() -> None:
    sim = JobSim("100")
    for i in range(100):
        sim.join(f"n{i}", node_rank=1000 + i)
    assert notice(sim).endswith("; 97 more such")
    sim = JobSim("100")
    for i in range(100):
        sim.join(f"n{i}", node_rank=0)
    assert notice(sim) == "n0, n1, n2 and 97 more asked for --node-rank=0; n0 has it"


def test_topology_labels_compare_naturally() -> None:
    sim = JobSim("6")
    for name in ("node66", "node8", "rack10-node1", "rack9-node20", "", "8"):
        sim.join(name or "none", topology=name)
    assert sim.roster() == ["none", "8", "node8", "node66", "rack9-node20", "rack10-node1"]
