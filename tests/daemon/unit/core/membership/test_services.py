"""Members without ranks (Service)."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from rendezvousd.common.exit_codes import RUN_AGAIN, USAGE
from rendezvousd.common.model import Finding, Health, Outcome, WaitReason
from rendezvousd.common.services import Need
from rendezvousd.core.assignment import Waiting
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.persistence import record_writer
from rendezvousd.core.status.explain import explain_spare
from tests.daemon.unit.core.stories import Unchecked, cause, stop, take_over
from tests.support.job_sim import JobSim, failure

pytestmark = pytest.mark.smoke


def running(nnodes="2", servers=2, **more):
    """Return a job whose first round runs, its nodes that train, and its services."""
    sim = JobSim(nnodes, needs={"gen": servers}, **{"max_restarts": 3, **more})
    services = sim.join(*"xyz"[:servers], service="gen")
    return sim, sim.run(*"ab"[: int(nnodes[0])], slots=4), services


def serving(sim):
    return [seat.name for seat in sim.job.running.services]


def test_spare_trainers_do_not_count_in_the_wait_for_a_service():
    sim = JobSim("1", needs={"gen": 1})
    sim.join("a", "b")
    assert sim.explanation.startswith("1 of 1 node joined, 600 s left; missing: service gen (0 of 1)")


def test_a_round_forms_only_with_its_services_which_have_no_ranks():
    sim = JobSim("2", needs={"gen": 2, "reward": 1})
    sim.join("a", "b", slots=4)
    sim.join("x", service="gen")
    assert sim.explanation == "2 of 2 nodes joined, 600 s left; missing: service gen (1 of 2), service reward (0 of 1)"
    sim.join("r", service="reward")
    sim.join("y", service="gen")
    assert (sim.roster(), serving(sim), sim.round.world_size) == (["a", "b"], ["x", "y", "r"], 8)
    assert [seat.role_first_rank for seat in sim.round.services] == [0, 1, 0]
    assert sim.explanation == "round 1 runs: 2 nodes, 8 ranks, 3 services"


def test_a_service_that_comes_first_takes_the_options_of_the_nodes_that_train():
    sim = JobSim("2", needs={"gen": 1}, max_restarts=7, join_s=50.0)
    sim.join("x", service="gen")
    sim.wait(40)
    assert sim.explanation.endswith("only services have joined, and no node that trains")
    sim.join("a")
    assert (sim.job.spec, sim.explanation) == (sim.spec, "1 of 2 nodes joined, 50 s left")


def test_a_missing_service_ends_the_job_after_the_join_timeout():
    sim = JobSim("1", needs={"gen": 1})
    sim.join("a")
    sim.wait(600)
    assert sim.ending.exit_code == RUN_AGAIN
    assert sim.ending.cause.text.endswith("(join timeout); missing: service gen (0 of 1)")


@pytest.mark.parametrize("is_early", [True, False])
@pytest.mark.parametrize(
    ("needs", "advice"), [({"gen": 1}, "it needs gen"), ({}, "give the nodes that train --needs=gne")]
)
def test_a_service_that_no_node_needs_is_refused_with_the_reason(is_early, needs, advice):
    sim = JobSim("2", needs=needs)
    (service,) = sim.start("x", service="gne")
    if is_early:
        sim.report(service)
    sim.join("a")
    sim.report(service)
    gone = sim.desired_state(service)
    assert (gone.reason, gone.exit_code) == (f"job 'run' does not need service gne; {advice}", USAGE)


def test_a_node_that_trains_with_other_needs_is_refused():
    sim, _, _ = running()
    (other,) = sim.start("c")
    other.needs = (Need("gen", 1),)
    sim.report(other)
    assert sim.desired_state(other).reason.startswith("--needs is gen:2 in this job, gen:1 on this node")


def test_a_spare_replaces_only_its_own_kind_and_takes_the_free_index():
    sim, (_, b), (x, _) = running()
    (spare,) = sim.join("z", service="gen")
    assert sim.desired_state(spare) == Waiting(WaitReason.SPARE, None)
    assert "and has all nodes of service gen" in explain_spare(sim.job, sim.now, node=sim.job.nodes[spare.uid])
    sim.kill(b)
    sim.exchange()
    assert sim.explanation.startswith("1 of 2 nodes joined")
    sim.join("c", "d", slots=4)
    sim.exchange()
    sim.kill(x)
    sim.exchange()
    assert (sim.roster(), serving(sim), sim.job.watermark.restarts_used) == (["a", "c"], ["z", "y"], 0)


def test_a_spare_with_another_command_is_a_stranger_beside_a_service():
    sim = JobSim("1", needs={"gen": 1})
    sim.join("x", service="gen")
    (a,) = sim.run("a", entry="train")
    sim.join("stranger", entry="evaluate")
    sim.join("b", entry="train")
    sim.kill(a)
    sim.exchange()
    assert sim.roster() == ["b"]


def test_a_new_trainer_is_warned_that_it_continues_the_job_of_a_waiting_service():
    sim, (a,), _ = running("1", servers=1)
    sim.kill(a)
    sim.exchange()
    sim.join("b", entry="edited")
    assert sim.job.running.notice.startswith("this run continues job 'run'")


def test_a_service_does_not_grow_an_elastic_job_but_a_node_that_trains_does():
    sim, _, _ = running("1:2", servers=1)
    sim.join("y", service="gen")
    sim.wait(100)
    assert sim.round.number == 1
    sim.join("b")
    sim.wait_for_wake()
    sim.exchange()
    assert (sim.roster(), serving(sim)) == (["a", "b"], ["x"])


def test_services_fill_no_segment():
    sim = JobSim("2", needs={"gen": 1}, segment_size=2)
    sim.join("x", "y", service="gen")
    sim.join("a")
    assert sim.job.running is None
    sim.join("b")
    assert (sim.roster(), serving(sim)) == (["a", "b"], ["x"])


@pytest.mark.parametrize("is_first", [True, False])
def test_a_failed_service_is_the_root_cause_unless_the_trainer_has_failed_first(is_first):
    sim, (a, b), (x, y) = running(max_restarts=0)
    a.fail(sim.now, failure(0, 1, age_s=1.0))
    sim.report(a)
    x.fail(sim.now, failure(8, 3, age_s=2.0 if is_first else 0.5, text="out of KV cache", likely_secondary=True))
    sim.report(x)
    stop(sim, b)
    assert sim.job.ending is None, "the end of each service is waited for"
    stop(sim, y)
    named = "service gen on x exited with code 3" if is_first else "rank 0 on a exited with code 1"
    assert (sim.ending.cause.text, sim.ending.exit_code) == (named, 3 if is_first else 1)


def test_a_failed_service_restarts_all_and_uses_a_restart():
    sim, _, (x, _) = running()
    x.fail(sim.now, failure(8))
    sim.exchange()
    assert (sim.round.number, sim.round.restart_count, serving(sim)) == (2, 1, ["x", "y"])


def test_a_service_that_exits_with_0_gets_a_line_and_is_named_if_the_trainer_then_fails():
    sim, (a, _), (x, y) = running(max_restarts=0)
    x.finish()
    y.finish()
    sim.exchange()
    assert sim.job.running is not None
    assert alerts.standing(sim.job)[0].text == "service gen on y exited with code 0; the round goes on"
    a.fail(sim.now, failure(0))
    sim.exchange()
    assert sim.ending.cause.text == (
        "rank 0 on a exited with code 1; service gen on x had exited with code 0; "
        "service gen on y had exited with code 0"
    )


def test_the_job_succeeds_with_its_trainer_and_all_services_receive_that():
    sim, trainers, services = running()
    services += sim.join("z", service="gen", entry="serve")
    for node in trainers:
        node.finish()
        sim.report(node)
    assert sim.ending.outcome is Outcome.SUCCEEDED
    assert all(sim.desired_state(service) is sim.ending for service in services)


def test_a_service_that_fails_while_the_trainer_finishes_costs_no_training():
    sim, (a,), (x,) = running("1", servers=1)
    x.fail(sim.now, failure(4))
    sim.report(x)
    a.finish()
    sim.report(a)
    assert sim.ending.outcome is Outcome.SUCCEEDED


def test_a_service_never_counts_as_hung():
    sim, (a,), (x,) = running("1", servers=1)
    x.suspects()
    sim.exchange()
    sim.wait(60)
    assert sim.job.running is not None
    a.suspects(process_state="T")
    sim.exchange(2)
    assert (sim.job.last_cause or cause(sim)).text.startswith("rank 0 on a, rank 1 on a")


def test_a_service_does_not_differ_from_the_other_nodes():
    sim = JobSim("1", needs={"gen": 1})
    (a,) = sim.start("a", entry="train")
    (x,) = sim.start("x", service="gen", entry="serve")
    a.description, x.description = frozenset({("torch", "2")}), frozenset({("torch", "3")})
    sim.exchange()
    assert (sim.round.notice, alerts.standing(sim.job)) == ("", [])


def test_a_drained_service_serves_until_the_trainer_has_saved_its_step():
    sim, (a, b), (x, _) = running()
    a.calls = b.calls = 5
    sim.join("z", service="gen")
    sim.drain(x)
    for node in (a, b, x, a):
        sim.act(node)
    assert (sim.job.running.stop.call, a.alive, x.alive) == (6, 0, 1)
    sim.exchange()
    assert (serving(sim), sim.job.last_cause.kind) == (["z", "y"], CauseKind.NODE_REMOVED)


def test_an_unfit_service_gets_no_seat():
    sim = JobSim("1", needs={"gen": 1})
    sim.join("a")
    (x,) = sim.start("x", service="gen")
    x.health = Health(findings=(Finding("command", "no GPU"),))
    sim.exchange()
    assert "missing: service gen (0 of 1); x is unfit: no GPU" in sim.explanation
    sim.join("y", service="gen")
    assert serving(sim) == ["y"]


def test_a_new_leader_keeps_the_services():
    sim, _, (x, y) = running(checker=Unchecked())
    y.finish()
    sim.report(y)
    before = sim.job
    take_over(sim)
    assert (sim.round.members, sim.round.ends, sim.job.lineup) == (
        before.round.members,
        before.round.ends,
        before.lineup,
    )
    sim.exchange()
    x.fail(sim.now, failure(8))
    sim.exchange()
    assert (sim.round.number, serving(sim)) == (2, ["x", "y"])


@pytest.mark.parametrize("lost", ["", "a", "x", "ab"])
def test_a_daemon_without_memory_learns_the_round_even_if_a_service_reports_first(lost):
    sim, trainers, services = running(checker=Unchecked())
    uid, sim.job_or_none = sim.round.uid, None
    for node in (*reversed(services), *trainers):
        if node.name not in lost:
            sim.report(node)
    sim.wait(11)
    assert (sim.round.uid, len(sim.round.seats), len(sim.round.services)) == (uid, 2, 2)
    assert (sim.job.running is None) == bool(lost)
    assert sim.job.spec == sim.spec or lost == "ab"


def test_only_a_job_with_services_has_a_lineup_in_its_record():
    plain = JobSim("1")
    plain.run("a")
    record = record_writer.dump(replace(plain.job, lineup=replace(plain.job.lineup)))
    assert not any(word in data for data in (record.head, *record.parts.values()) for word in (b"lineup", b"service"))
    assert "lineup" in json.loads(record_writer.dump(running()[0].job).head)
