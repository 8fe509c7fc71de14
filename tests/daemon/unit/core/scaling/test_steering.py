"""What operators may change of a job (Steer)."""

from __future__ import annotations

import random

import pytest

from rendezvousd.common.exit_codes import DRAINED
from rendezvousd.common.model import WaitReason
from rendezvousd.core.assignment import Assigned, Waiting
from rendezvousd.core.events import NodeRemoved, OptionsChanged
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.node import Departure
from tests.support.job_sim import FakeNode, JobSim


def change(sim: JobSim, nodes: tuple[int, int], max_restarts: int = 0, target: int = 0, grace_s: float = 0.0) -> None:
    least, most = nodes
    sim.apply(
        OptionsChanged(
            by="alice",
            reason="",
            min_nodes=least,
            max_nodes=most,
            max_restarts=max_restarts,
            target_nodes=target,
            scale_grace_s=grace_s,
        )
    )


def seats(sim: JobSim, *nodes: FakeNode) -> list[int | None]:
    """Return the group ranks of these nodes."""
    found = [sim.desired_state(node) for node in nodes]
    return [it.seat.group_rank if isinstance(it, Assigned) else None for it in found]


@pytest.mark.smoke
def test_steer_a_smaller_job_keeps_its_first_nodes_and_the_others_are_spares() -> None:
    sim = JobSim("1:3")
    nodes = sim.run("a", "b", "c")
    change(sim, (1, 2))
    sim.exchange()
    assert seats(sim, *nodes) == [0, 1, None]
    waiting = sim.desired_state(nodes[2])
    assert isinstance(waiting, Waiting)
    assert waiting.reason is WaitReason.SPARE
    assert sim.job.last_cause is not None
    assert sim.job.last_cause.kind is CauseKind.OPERATOR
    assert sim.job.watermark.restarts_used == 0


@pytest.mark.smoke
def test_steer_a_larger_job_lets_in_its_spares_and_nodes_with_the_submitted_options() -> None:
    sim = JobSim("2")
    sim.run("a", "b")
    (spare,) = sim.join("c")
    change(sim, (2, 4))
    (late,) = sim.join("d")
    for _ in range(3):
        sim.wait(sim.job.spec.timing.growth_delay_max_s)
        sim.exchange()
    assert sorted(map(str, seats(sim, spare, late))) == ["2", "3"]


@pytest.mark.smoke
def test_steer_fewer_nodes_are_enough() -> None:
    sim = JobSim("3")
    nodes = sim.join("a", "b")
    assert seats(sim, *nodes) == [None, None]
    change(sim, (2, 3))
    sim.wait(sim.job.spec.timing.last_call_s)
    sim.exchange()
    assert sorted(map(str, seats(sim, *nodes))) == ["0", "1"]


@pytest.mark.smoke
def test_steer_a_target_forms_the_first_round_the_moment_its_nodes_are_there() -> None:
    sim = JobSim("1:8")
    sim.join("a", "b")
    assert sim.job.running is None  # the last call
    change(sim, (1, 8), target=3)
    assert "2 of up to 3 nodes ready" in sim.explanation
    sim.join("c")
    assert sim.roster() == ["a", "b", "c"]


@pytest.mark.smoke
def test_steer_a_target_costs_one_restart_however_slowly_its_nodes_arrive() -> None:
    sim = JobSim("1:8")
    sim.run("a", "b")
    change(sim, (1, 8), target=5)
    for name in ("c", "d"):
        sim.join(name)
        sim.wait(200)
        sim.exchange()
    assert sim.job.watermark.round == 1
    assert "2 more and 1 that is missing join together, in 200 s at the latest" in sim.explanation
    sim.join("e")
    sim.exchange()
    assert sim.roster() == ["a", "b", "c", "d", "e"]
    assert sim.job.watermark.round == 2
    sim.join("spare")
    sim.wait(600)
    assert sim.job.watermark.round == 2
    change(sim, (1, 8), target=2)
    sim.exchange()
    assert sim.roster() == ["a", "b"]
    assert sim.job.watermark.round == 3


@pytest.mark.smoke
def test_steer_a_target_that_is_never_reached_lets_in_the_nodes_that_came() -> None:
    sim = JobSim("1:8")
    sim.run("a")
    change(sim, (1, 8), target=4)
    sim.join("b")
    sim.wait(sim.job.spec.timing.join_s)
    sim.exchange()
    assert sim.roster() == ["a", "b"]


@pytest.mark.smoke
def test_steer_a_new_target_does_not_wait_for_the_growth_backoff() -> None:
    sim = JobSim("1:8")
    sim.run("a")
    for name in ("b", "c"):
        sim.join(name)
        sim.wait(60)
        sim.exchange()
    (spare,) = sim.join("d")
    assert isinstance(sim.desired_state(spare), Waiting)
    change(sim, (1, 8), target=4)
    sim.exchange()
    assert set(sim.roster()) == {"a", "b", "c", "d"}


@pytest.mark.smoke
def test_steer_workers_save_their_state_before_the_job_gets_smaller_or_larger() -> None:
    sim = JobSim("1:4")
    nodes = sim.run("a", "b", "c")
    for node in nodes:
        node.calls = 7
    change(sim, (1, 4), target=2, grace_s=60.0)
    assert sim.roster() == ["a", "b", "c"]
    sim.exchange(8)
    assert sim.roster() == ["a", "b"]
    assert sim.job.last_cause is not None
    assert sim.job.last_cause.kind is CauseKind.OPERATOR
    change(sim, (1, 4), target=4, grace_s=60.0)
    nodes += sim.join("d")
    for node in nodes:
        sim.send(node)
    assert sim.round.stop is not None
    assert sim.round.stop.grace_s == 60.0
    sim.exchange(8)
    assert set(sim.roster()) == {"a", "b", "c", "d"}
    assert sim.job.watermark.restarts_used == 0


@pytest.mark.smoke
def test_steer_workers_that_do_not_stop_in_time_are_stopped() -> None:
    sim = JobSim("1:3")
    a, b = sim.run("a", "b")
    a.calls = b.calls = 7
    change(sim, (1, 1), grace_s=60.0)
    sim.wait(60)
    sim.exchange()
    assert sim.roster() == ["a"]


@pytest.mark.smoke
def test_steer_a_drained_node_is_replaced_and_exits_with_its_own_code() -> None:
    sim = JobSim("2")
    a, b = sim.run("a", "b")
    (spare,) = sim.join("c")
    sim.apply(NodeRemoved(uid=b.uid, by="alice", reason="new disk", drained=True))
    gone = sim.desired_state(b)
    assert isinstance(gone, Departure)
    assert gone.exit_code == DRAINED
    sim.exchange()
    assert seats(sim, a, spare) == [0, 1]
    assert sim.job.watermark.restarts_used == 0


@pytest.mark.parametrize("seed", range(60))
def test_steer_at_any_moment(seed: int) -> None:
    """The invariants hold after each step, and a job with enough nodes runs in the end."""
    chance = random.Random(seed)
    sim = JobSim("1:4", max_restarts=1000)
    nodes = sim.join("a", "b")
    for number in range(40):
        match chance.choice(["change", "join", "kill", "fail", "drain", "wait", "exchange"]):
            case "change":
                least = chance.randint(1, 4)
                most = chance.randint(least, 6)
                target = chance.choice([0, chance.randint(least, most)])
                grace_s = chance.choice([0.0, 20.0])
                change(sim, (least, most), max_restarts=chance.randint(900, 1000), target=target, grace_s=grace_s)
            case "join" if len(sim.job.nodes) < 7:
                nodes += sim.join(f"n{number}")
            case "kill" if len(sim.job.nodes) > 1:
                sim.kill(chance.choice([node for node in nodes if node.uid in sim.job.nodes]))
            case "drain" if len(sim.job.nodes) > 1:
                sim.remove(chance.choice([node for node in nodes if node.uid in sim.job.nodes]))
            case "wait":
                sim.wait(chance.choice([0.1, 2.0, 40.0]))
            case _:
                sim.exchange()
        if sim.job.ending is not None:
            return
    change(sim, (1, 3), max_restarts=1000)
    for _ in range(30):
        sim.exchange()
        wanted = min(3, sim.job.counts.usable)  # removed nodes never report again here
        if not wanted or (sim.job.running is not None and len(sim.job.running.seats) == wanted):
            return
        sim.wait(31)
    pytest.fail(f"seed {seed}: {sim.explanation}")
