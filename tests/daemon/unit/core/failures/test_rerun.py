"""What a new leader, and a new run, make of a job whose nodes have died (Root cause, Instance)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rendezvousd.common.model import Outcome
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.command import Command
from tests.daemon.unit.core.stories import Unchecked, take_over
from tests.support.job_sim import JobSim, failure

pytestmark = pytest.mark.smoke

TRAIN = Command(script="train", arguments="lr=1", directory="here")


def running(*names, nnodes="1:3", **options):
    sim = JobSim(nnodes, checker=Unchecked(), **options)
    return sim, *sim.run(*names, command=TRAIN)


def test_a_node_that_died_with_the_leader_comes_before_the_failure_of_a_survivor():
    sim, a, b = running("a", "b")
    sim.die(a)
    b.fail(sim.now + 0.1, failure(1))
    take_over(sim)
    sim.report(b)
    sim.wait(1.5)
    sim.lose(a)
    assert (sim.round.cause.kind, sim.job.ending) == (CauseKind.NODE_LOST, None)


def test_a_stored_loss_stays_before_a_failure_that_the_next_leader_receives():
    sim, a, b = running("a", "b")
    sim.kill(a)
    b.fail(sim.now, failure(1))
    take_over(sim)
    sim.report(b)
    assert (sim.round.cause.kind, sim.job.ending) == (CauseKind.NODE_LOST, None)


@pytest.mark.parametrize("new_leader", [False, True])
@pytest.mark.parametrize("end", [Outcome.FAILED, Outcome.DRAINED])
def test_no_launcher_receives_the_end_of_a_run_that_died_before_it_was_started(end, new_leader):
    sim, a, b = running("a", "b")
    if end is Outcome.FAILED:
        a.fail(sim.now, failure(0, 7), alive=1)
        sim.report(a)
        sim.act(b)
    else:
        sim.drain(a)
        sim.drain(b)
    sim.wait(1)
    sim.report(a)
    sim.report(b)
    if new_leader:
        take_over(sim)
    sim.wait(1)
    (again,) = sim.start("a", command=TRAIN)
    sim.wait(4)
    sim.lose(b, silent_s=5)
    sim.lose(a, silent_s=5)
    assert sim.ending.outcome is end
    old = sim.job.uid
    sim.report(again)
    assert (sim.job.uid != old, sim.job.ending) == (True, None)


@pytest.mark.parametrize("change", [{}, {"script": "eval"}, {"arguments": "lr=2"}, {"directory": "there"}])
def test_only_the_same_command_continues_a_job_and_it_receives_the_age(change):
    sim, a = running("a", nnodes="1")
    old = sim.job.uid
    take_over(sim)
    sim.job_or_none = replace(sim.job, status=replace(sim.job.status, age_s=3 * 3600.0))
    sim.kill(a)
    sim.report(*sim.start("a", command=replace(TRAIN, **change)))
    assert ["another script or other arguments" in why for why in sim.outside.values()] == [True] * len(change)
    sim.wait(10)
    sim.exchange()
    assert sim.roster() == ["a"]
    assert (sim.job.uid == old) == ("continues job 'run', which began 3 h ago" in sim.round.notice) == (not change)


def test_arguments_that_differed_between_the_nodes_are_not_compared():
    sim = JobSim("2")
    nodes = [sim.join(name, command=replace(TRAIN, arguments=name))[0] for name in "ab"]
    sim.exchange()
    old = sim.job.uid
    for node in nodes:
        sim.kill(node)
    sim.join("c", command=replace(TRAIN, arguments="c"))
    assert (sim.job.uid, sim.outside) == (old, {})
