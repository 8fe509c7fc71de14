"""A planned change comes right after the script's next checkpoint (Grow after a save, Stop after a save)."""

from __future__ import annotations

import os
from functools import reduce

import pytest

from rendezvousd.common.checkpoints import (
    KEPT,
    NO_CHECKPOINTS,
    Checkpoint,
    Checkpoints,
    Unsaved,
    scattered,
    unequal_loads,
)
from rendezvousd.common.model import Grow
from rendezvousd.core.events import OptionsChanged
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.scaling.saves import save_moves
from rendezvousd.core.work import Work
from rendezvousd.v1.values import checkpoints_pb, read_checkpoints
from tests.support.job_sim import JobSim
from tests.support.work import work_with

pytestmark = pytest.mark.smoke


def saved(interval_s, path="last.pt", mark=100):
    return Checkpoints(saved=(Checkpoint(path=path, round=1, mark=mark, interval_s=interval_s),))


def answers(sim, node, checkpoints=NO_CHECKPOINTS, **unsaved):
    node.work = work_with(answers=True, checkpoints=checkpoints, unsaved=Unsaved(stop_s=30, **unsaved))
    sim.report(node)


def training(trained_s=1000, **spec):
    sim = JobSim("1:3", **spec)
    nodes = sim.run("a", "b")
    for node in nodes:
        node.work = Work()
        sim.report(node)
    sim.wait(trained_s)
    return sim, *nodes


def asked_to_grow(trained_s=1000, **spec):
    sim, a, b = training(trained_s, **spec)
    sim.join("c")
    sim.wait(0 if spec else 5)
    return sim, a, b


def runs_for_s(sim):
    began_at = sim.now
    while sim.round.cause is None:
        sim.wait_for_wake()
    return sim.now - began_at


def test_grow_after_a_save_waits_until_no_node_saves():
    sim, a, b = asked_to_grow()
    answers(sim, a, saved(600), seconds=400)
    answers(sim, b, seconds=1005)
    assert "1 more node joins after the script's next checkpoint" in sim.explanation
    assert "`rdzvctl restart` or --rdzv-conf=grow=now" in sim.explanation
    sim.wait(200)
    answers(sim, b, seconds=1205, is_saving=True)
    answers(sim, a, is_saved=True)
    assert sim.round.cause is None
    answers(sim, b, seconds=1205)
    assert sim.round.cause.kind is CauseKind.GROWTH


@pytest.mark.parametrize(("unsaved_s", "waits"), [(190, False), (210, True)])
def test_grow_after_a_save_unless_the_members_lose_less_than_the_new_node(unsaved_s, waits):
    sim, a, b = asked_to_grow()
    answers(sim, b, seconds=1005)
    answers(sim, a, saved(600), seconds=unsaved_s)
    assert (sim.round.cause is None) == waits


@pytest.mark.parametrize(("trained_s", "wait_s"), [(10, 120), (400, 400), (5000, 900)])
def test_grow_after_a_save_waits_for_the_first_one_as_long_as_the_job_had_trained(trained_s, wait_s):
    sim, a, b = asked_to_grow(trained_s)
    for node in (a, b):
        answers(sim, node, seconds=trained_s + 5)
    assert 5 + runs_for_s(sim) == pytest.approx(wait_s)


@pytest.mark.parametrize(("trained_s", "is_new", "waits"), [(100, True, False), (700, True, True), (100, False, True)])
def test_young_training_begins_again_at_once_for_a_further_node(trained_s, is_new, waits):
    sim, a, b = asked_to_grow(trained_s)
    for node in (a, b):
        answers(sim, node, seconds=trained_s + 5, begins_again=is_new)
    assert (sim.round.cause is None) == waits


def test_grow_after_a_save_gives_up_if_the_script_saves_no_more():
    sim, a, b = asked_to_grow()
    for node in (a, b):
        answers(sim, node, saved(600), seconds=500)
    assert runs_for_s(sim) == pytest.approx(700)


def test_grow_after_a_save_also_if_another_node_arrives_meanwhile():
    sim, a, b = asked_to_grow()
    for node in (a, b):
        answers(sim, node, seconds=1005)
    sim.wait(100)
    sim.join("d")
    sim.wait(100)
    assert sim.round.cause is None


def test_grow_now_and_a_restart_let_the_node_in_at_once():
    sim, a, b = asked_to_grow(grow=Grow.NOW)
    for node in (a, b):
        answers(sim, node, seconds=1000)
    assert sim.round.cause.kind is CauseKind.GROWTH
    sim, a, b = asked_to_grow()
    for node in (a, b):
        answers(sim, node, seconds=1000)
    sim.restart()
    sim.exchange()
    assert sim.roster() == ["a", "b", "c"]


def drain(sim, _a, b):
    sim.drain(b, grace_s=300)


def restart(sim, *_):
    sim.restart(grace_s=300)


def scale(sim, a, b):
    sim.apply(OptionsChanged(by="alice", reason="", min_nodes=1, max_nodes=1, max_restarts=0, scale_grace_s=300))


def stopping(change=drain, checkpoints=NO_CHECKPOINTS, **unsaved):
    sim, a, b = training()
    change(sim, a, b)
    for node in (a, b):
        answers(sim, node, checkpoints, **unsaved)
    sim.exchange(1)
    return sim, a, b


@pytest.mark.parametrize("change", [drain, restart, scale])
def test_stop_after_a_save(change):
    sim, a, _ = stopping(change, saved(600), seconds=400)
    sim.wait(200)
    assert "the workers stop after the script's next checkpoint" in sim.explanation
    answers(sim, a, is_saved=True)
    assert sim.round.cause.note == "the script has just saved a checkpoint"


@pytest.mark.parametrize(
    ("checkpoints", "unsaved", "wait_s"),
    [
        (NO_CHECKPOINTS, {}, 270),  # the workers keep their --shutdown-timeout
        (NO_CHECKPOINTS, {"notice_s": 115}, 85),
        (NO_CHECKPOINTS, {"cannot_wait": True}, 0),
        (saved(600), {"seconds": 320}, 0),  # it would come too late
        (saved(600), {"seconds": 340}, 270),
        (saved(600), {"is_saving": True}, 270),
    ],
)
def test_stop_after_a_save_has_limits(checkpoints, unsaved, wait_s):
    sim, _, _ = stopping(drain, checkpoints, **unsaved)
    assert (runs_for_s(sim) if sim.round.number == 1 else 0) == pytest.approx(wait_s)


def test_both_sides_agree_on_the_checkpoints_after_one_exchange():
    daemon = NO_CHECKPOINTS
    nodes = [saved(10, f"rank{rank}.pt", mark=7) for rank in range(2 * KEPT)] + [saved(10, "rank0.pt", mark=3)]
    for node in nodes:
        daemon = daemon.merge(node)
    assert {daemon.merge(node) for node in nodes} == {daemon}
    assert daemon.merge(saved(10, "rank3.pt", mark=8)).newest.path == "rank3.pt"


def record(*saves, **fields):
    known = NO_CHECKPOINTS
    for checkpoint in saves:
        known = known.merge(Checkpoints(saved=(checkpoint,)))
    return known.merge(Checkpoints(**fields))


def save(path, mark=10, **fields):
    return Checkpoint(path=path, round=1, mark=mark, world_size=2, **fields)


def test_the_record_has_one_entry_for_a_save_of_many_ranks_which_is_torn_if_any_part_is():
    parts = [save(f"/out/step-10_rank{rank}.pt", is_torn=rank == 70) for rank in range(100)]
    known = record(save("/out/step-5.pt", mark=5), *parts)
    assert [it.is_torn for it in known.saved] == [True, False]
    assert known.newest.path == "/out/step-5.pt"


def test_weights_and_spare_states_never_displace_the_state():
    weights = [save(f"/out/model_{mark}.pt", mark, lacks_optimizer=True) for mark in range(11, 99)]
    known = record(save("/out/last.pt"), *weights, save("/out/best.pt", 100, is_spare=True))
    assert (len(known.saved), known.newest.path) == (20, "/out/last.pt")
    assert record(save("/out/init.pt", 0), weights[0]).newest == weights[0]


def test_a_daemon_that_drops_the_flags_does_not_make_a_torn_save_whole():
    torn = record(save("/out/last.pt", is_torn=True))
    assert record(Checkpoint(path="/out/last.pt", round=1, mark=10)).merge(torn) == torn
    assert torn.merge(record(save("/out/last.pt", unix_s=1))).newest is not None, "the script has tried again"


@pytest.mark.parametrize(
    ("paths", "is_shard", "is_fault"),
    [
        ("/out/2027-01-08/10-00-01/step-10 /out/2027-01-08/10-00-02/step-10", True, True),
        ("/out/run_20270108_100001/s10_rank0.pt /out/run_20270108_100002/s10_rank1.pt", True, True),
        ("/out/2027-01-08/10-00-01/last.pt /out/2027-01-08/10-00-02/last.pt", False, False),
        ("/out/2027-01-08/iter_0000010/mp_rank_00 /out/2027-01-08/iter_0000010/mp_rank_01", True, False),
        ("/out/10-00-01/stage0/step-10 /out/10-00-01/stage1/step-10", True, False),
    ],
)
def test_one_folder_for_a_step(paths, is_shard, is_fault):
    known = record(*(save(path, is_shard=is_shard) for path in paths.split()))
    assert bool(scattered(known.saved)) == (known.newest is None) == is_fault


@pytest.mark.parametrize(
    ("loads", "steps"),
    [
        ({"/disk0/step-30.pt": 30, "/disk1/step-20.pt": 20, "/disk2/step-25.pt": 25}, (20, 30)),
        ({"/disk0/step-30.pt": 30, "/disk1/step-30.pt": 30}, None),
        ({"/actor/step-30.pt": 30, "/critic/step-20.pt": 20}, None),
    ],
)
def test_the_loads_of_all_nodes_are_compared(loads, steps):
    nodes = [Checkpoints(loaded=(save(path, step=step),)) for path, step in loads.items()]
    known = reduce(Checkpoints.merge, nodes, NO_CHECKPOINTS)
    assert {known.merge(node) for node in nodes} == {known}
    pair = unequal_loads(known)
    assert (pair and tuple(load.step for load in pair)) == steps


def test_a_path_with_any_bytes_passes_the_protocol():
    path = os.fsdecode(b"/mod\xe8les/\\xe8 \xc3\xa8/last.pt")
    known = record(save(path), resume_round=1, resume_path=path)
    assert read_checkpoints(checkpoints_pb(known)) == known


@pytest.mark.parametrize("has_failed", [False, True])
def test_finish_the_save_on_all_nodes(has_failed):
    sim, a, b = training()
    a.work = work_with(is_saving=True)
    sim.report(a)
    assert save_moves(sim.job)
    sim.lose(b) if has_failed else sim.restart()
    assert save_moves(sim.job) != has_failed
    a.work = Work()
    sim.report(a)
    assert not save_moves(sim.job)
