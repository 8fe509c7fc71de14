"""Which job a node belongs to, and whether it is admitted (Admit, Identity, Instance)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rendezvousd.common.exit_codes import RUN_AGAIN
from rendezvousd.common.model import Grow, OnDaemonLoss, Outcome, WaitReason
from rendezvousd.core.assignment import Waiting
from rendezvousd.core.membership.admit import disagreement
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import Departure
from rendezvousd.core.membership.state import Ending
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.core.status.explain import explain_spare
from rendezvousd.rpc.spec import read_spec
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.job_sim import JobSim, failure, job_spec

pytestmark = pytest.mark.smoke


def test_admit_a_node_with_different_options_is_refused_and_the_text_names_the_difference() -> None:
    sim = JobSim("2:3", max_restarts=1)
    sim.join("a")
    (b,) = sim.start("b")
    b.job_spec = job_spec("1:4", max_restarts=2)
    sim.report(b)
    assert sim.desired_state(b) == Departure(
        by="rendezvousd",
        reason="--nnodes is 2:3 in this job, 1:4 on this node; --max-restarts is 1 in this job, 2 on this node; "
        "give all nodes of the job the same options",
        exit_code=2,
    )
    assert list(sim.job.nodes) == [sim.nodes[0].uid], "the other node is not affected"


@pytest.mark.parametrize(
    ("change", "difference"),
    [
        ({"min_nodes": 1}, "--nnodes is 2 in this job, 1:2 on this node"),
        ({"on_daemon_loss": OnDaemonLoss.STOP}, "--on-daemon-loss is continue in this job, stop on this node"),
        ({"grow": Grow.NEVER}, "grow is quiet in this job, never on this node"),
        (
            {"timing": Timing(join_s=60), "given": ("join_s",)},
            "join_timeout is 600 in this job by default, 60 on this node",
        ),
        ({"timing": Timing(join_s=600), "given": ("join_s",)}, ""),
        ({"timing": Timing(join_s=60)}, ""),
        (
            {"timing": Timing(short_rounds_max=3), "given": ("short_rounds_max",)},
            "short_rounds_max is 20 in this job by default, 3 on this node",
        ),
        ({}, ""),
    ],
)
def test_admit_the_difference_is_spelled_out(change: dict[str, object], difference: str) -> None:
    spec = JobSpec(min_nodes=2, max_nodes=2)
    assert disagreement(spec, replace(spec, **change)) == difference


def test_admit_nodes_may_differ_in_slots_role_and_topology() -> None:
    sim = JobSim("2")
    sim.join("a", slots=1)
    sim.join("b", slots=8, stop_grace_s=5.0, role="evaluator")
    assert sim.roster() == ["a", "b"]


def test_admit_a_surplus_node_becomes_a_spare_and_breaks_no_round() -> None:
    sim = JobSim("1:4")
    *_, e = sim.run("a", "b", "c", "d", "e")
    assert sim.roster() == ["a", "b", "c", "d"]
    assert sim.desired_state(e) == Waiting(WaitReason.SPARE, None)
    assert sim.explanation == "round 1 runs: 4 nodes, 4 ranks; 1 spare"
    sim.wait(3600)
    assert explain_spare(sim.job, sim.now) == (
        "job 'run' has been running for 60 min and is full; it runs on a, b, c and 1 more; "
        "this node waits as a spare; a new job needs another --rdzv-id"
    )
    assert sim.job.running is not None
    hosted = replace(sim.job, round=replace(sim.job.running, host_seat=1))
    assert explain_spare(hosted, sim.now).endswith("; this node waits as a spare")
    assert sim.round.number == 1


def test_admit_nodes_beyond_the_limit_are_refused_and_the_text_names_the_limit() -> None:
    sim = JobSim("1:2")
    sim.limits = Limits(nodes_per_job=2)
    *_, c = sim.join("a", "b", "c")
    assert sim.desired_state(c) == Departure(
        by="rendezvousd",
        reason="job 'run' has 2 nodes, the limit of this daemon (--max-nodes-per-job)",
        exit_code=RUN_AGAIN,
    )


def test_identity_a_restarted_launcher_is_another_node() -> None:
    sim = JobSim("2")
    a, _ = sim.run("a", "b")
    sim.die(a)
    (again,) = sim.join("a")
    assert sim.round.number == 1, "a successor does not remove its predecessor"
    assert isinstance(sim.desired_state(again), Waiting)
    sim.wait(1)
    sim.lose(a)
    sim.exchange()
    assert [s.uid for s in sim.round.seats] == [sim.nodes[1].uid, again.uid]


def test_leaving_is_final_for_a_launcher() -> None:
    sim = JobSim("1:2")
    a, _b = sim.run("a", "b")
    a.leave("got SIGTERM")
    a.stopped()
    sim.report(a)
    assert a.uid not in sim.job.nodes
    a.leaving = None
    sim.report(a)  # a late heartbeat
    assert a.uid not in sim.job.nodes
    assert sim.desired_state(a) == Departure(by="a", reason="got SIGTERM")


def test_removed_nodes_are_remembered_up_to_a_limit() -> None:
    sim = JobSim("5")
    sim.limits = Limits(tombstones=2)
    for node in sim.join("a", "b", "c", "d")[:3]:
        sim.remove(node)
    assert set(sim.job.gone) == {p.uid for p in sim.nodes[1:3]}, "the oldest is forgotten first"


def test_instance_only_former_members_receive_the_outcome_of_an_ended_job() -> None:
    sim = JobSim("2")
    a, b = sim.run("a", "b")
    b.cut_off = True
    a.fail(sim.now, failure())
    sim.report(a)
    sim.wait(5)
    sim.lose(b)
    assert sim.ending.outcome is Outcome.FAILED
    b.cut_off = False
    b.stopped()
    sim.report(b)  # it reconnects
    assert sim.desired_state(b) == sim.ending


def test_instance_a_run_after_the_end_is_a_new_job_even_with_the_same_scheduler_token() -> None:
    """A requeued batch job has the token of the first run. So has the second program of one allocation."""
    sim = JobSim("1")
    sim.run("a", submission="slurm-7")
    old = sim.job.uid
    sim.close()
    sim.wait(60)
    sim.run("a", submission="slurm-7")
    assert sim.job.uid != old
    assert sim.roster() == ["a"]


@pytest.mark.parametrize("order", [("a", "b"), ("b", "a")])
def test_instance_two_nodes_that_run_twice_in_one_allocation_form_a_second_job(order: tuple[str, str]) -> None:
    """One of them starts again before the other has received the outcome."""
    sim = JobSim("2")
    nodes = dict(zip("ab", sim.run("a", "b", submission="pbs-7"), strict=True))
    old = sim.job.uid
    for node in nodes.values():
        node.finish()
        sim.report(node)
    first, last = (nodes[name] for name in order)
    sim.act(first)
    sim.wait(0.1)
    (again,) = sim.start(order[0], submission="pbs-7")
    sim.report(again)
    assert again.uid in sim.outside
    assert "has ended, and its nodes are reading the outcome" in sim.outside[again.uid]
    sim.act(last)
    assert isinstance(last.outcome, Ending)
    assert last.outcome.outcome is Outcome.SUCCEEDED, "it receives its outcome, and does not join the other job"
    sim.exchange()
    assert first.exited
    assert last.exited
    sim.wait(0.1)
    sim.run(order[1], submission="pbs-7")
    assert sim.job.uid != old
    assert sorted(sim.roster()) == ["a", "b"]


def test_instance_an_unread_outcome_delays_the_next_job_by_one_lease() -> None:
    sim = JobSim("1")
    (a,) = sim.run("a")
    a.finish()
    sim.report(a)
    a.cut_off = True
    sim.wait(0.1)
    (b,) = sim.start("b")
    sim.report(b)
    assert b.uid in sim.outside
    sim.wait(sim.spec.timing.lease_s)
    assert not sim.outside
    assert list(sim.job.nodes) == [b.uid]


@pytest.mark.parametrize("stops", [True, False])
def test_instance_workers_that_save_their_state_delay_the_next_job_for_their_grace(stops: bool) -> None:
    sim = JobSim("1")
    (a,) = sim.run("a", stop_grace_s=60.0)
    sim.close()
    old = sim.job.uid
    sim.wait(50.0)
    sim.report(a)
    assert a.alive
    (b,) = sim.start("b")
    sim.report(b)
    assert sim.outside == {b.uid: "job 'run' has ended, and its last workers are stopping; then a new one starts"}
    if stops:
        a.stopped()
        sim.report(a)
        sim.wait(0.1)
    else:
        sim.wait(10.0 + sim.spec.timing.lease_s)
    assert not sim.outside
    assert sim.job.uid != old


@pytest.mark.parametrize("age_s", [0.0, 3600.0])
def test_instance_after_a_takeover_the_outcome_is_for_former_members_only(age_s: float) -> None:
    """A daemon that takes over does not know when a job ended, so it cannot know which launchers were started
    before."""
    sim = JobSim("1")
    (a,) = sim.run("a")
    sim.close()
    sim.exchange()
    ending = replace(sim.ending, at=sim.now, timed=False)
    sim.job_or_none = replace(sim.job, ending=ending)
    sim.report(a)
    assert sim.desired_state(a) == ending
    sim.lose(a)
    (b,) = sim.start("b", age_s=age_s)
    old = sim.job.uid
    sim.report(b)
    assert sim.job.uid != old


def test_instance_a_launcher_older_than_the_end_receives_the_outcome() -> None:
    sim = JobSim("1")
    sim.run("a")
    sim.close()
    sim.wait(60)
    (older,) = sim.start("b", age_s=61)
    sim.report(older)
    assert isinstance(sim.desired_state(older), Ending)


def test_instance_a_latecomer_with_different_options_receives_the_outcome_too() -> None:
    sim = JobSim("1")
    sim.run("a")
    sim.close()
    (older,) = sim.start("b", age_s=61)
    older.job_spec = job_spec("3")
    sim.report(older)
    assert isinstance(sim.desired_state(older), Ending)


@pytest.mark.parametrize("how", ["success", "failure"])
def test_instance_the_same_run_id_after_an_end_is_a_new_job(how: str) -> None:
    sim = JobSim("1", max_restarts=1)
    (a,) = sim.run("a")
    a.fail(sim.now, failure())
    sim.exchange()
    assert sim.job.watermark.restarts_used == 1
    a.finish() if how == "success" else a.fail(sim.now, failure())
    sim.exchange()
    old = sim.job
    assert old.ending is not None
    sim.wait(1)
    (b,) = sim.run("b")
    assert sim.job.uid != old.uid
    assert sim.job.watermark.restarts_used == 0, "the new submission has its own budget"
    assert sim.round.number == old.watermark.round + 1, "round numbers only grow"
    assert sim.roster() == ["b"]
    assert b.worker_group is not None


def test_instance_a_job_whose_nodes_have_left_is_replaced_by_a_new_submission_at_once() -> None:
    sim = JobSim("1", max_restarts=1)
    (a,) = sim.run("a")
    a.leave("got SIGTERM")
    a.stopped()
    sim.report(a)
    assert sim.explanation.startswith("0 of 1 node joined")
    uid, sim.spec = sim.job.uid, job_spec("1:2", max_restarts=5)
    sim.run("b")
    assert sim.job.uid != uid
    assert sim.job.spec.max_restarts == 5


def test_instance_a_node_of_a_superseded_job_is_refused() -> None:
    sim = JobSim("1")
    (a,) = sim.run("a")
    a.cut_off = True
    sim.wait(5)
    sim.lose(a)
    sim.wait(sim.spec.timing.recovery_max_s)
    sim.run("b")
    a.cut_off = False
    sim.report(a)
    assert a.refused
    assert sim.roster() == ["b"]


def test_instance_another_submission_waits_until_a_live_job_has_ended() -> None:
    sim = JobSim("1:4")
    (a,) = sim.run("a", submission="slurm-7")
    (b,) = sim.start("b", submission="slurm-8")
    sim.report(b)
    assert sim.outside[b.uid] == (
        "job 'run' belongs to submission slurm-7, and this node to slurm-8; "
        "this node waits until its 1 node is gone, then it starts a new job"
    )
    sim.wait(600)
    assert list(sim.job.nodes) == [a.uid]
    old = sim.job.uid
    a.finish()
    sim.exchange()
    sim.wait(0.1)
    assert sim.job.uid != old
    assert list(sim.job.nodes) == [b.uid], "it does not receive the outcome of the other job"


def test_instance_nodes_of_two_scheduler_jobs_share_a_job_that_their_users_named() -> None:
    """This is how users grow or repair a job. A token that only one side has set does not separate nodes either."""
    sim = JobSim("1:4", grow=Grow.NOW)
    sim.run("a", submission="slurm-7", exclusive=False)
    job = sim.job.uid
    sim.run("b", submission="slurm-8", exclusive=False)
    sim.run("c", submission="mine")
    sim.exchange()
    assert sim.job.uid == job
    assert sim.roster() == ["a", "b", "c"]
    (d,) = sim.start("d", submission="theirs")
    sim.report(d)
    assert sim.outside[d.uid].startswith("job 'run' belongs to submission mine, and this node to theirs; ")


def test_instance_a_named_job_that_has_ended_starts_again_for_another_scheduler_job() -> None:
    sim = JobSim("1")
    sim.run("a", submission="slurm-7", exclusive=False)
    (early,) = sim.start("b", submission="slurm-8", exclusive=False)
    old = sim.job.uid
    sim.close()
    sim.wait(60)
    sim.report(early)
    assert sim.job.uid != old


def test_instance_another_scheduler_job_with_other_options_is_another_job_and_waits() -> None:
    sim = JobSim("1:2")
    (a,) = sim.run("a", submission="slurm-7", exclusive=False)
    sim.spec = job_spec("1:4")
    (b,) = sim.start("b", submission="slurm-8", exclusive=False)
    sim.report(b)
    assert sim.outside[b.uid] == (
        "job 'run' has other options (--nnodes is 1:2 in this job, 1:4 on this node); "
        "this node waits until its 1 node is gone, then it starts a new job"
    )
    a.finish()
    sim.exchange()
    sim.wait(0.1)
    assert list(sim.job.nodes) == [b.uid]


def test_instance_a_node_without_a_token_joins_the_existing_job() -> None:
    sim = JobSim("1:4")
    sim.run("a", submission="slurm-7")
    sim.join("by hand")
    assert len(sim.job.nodes) == 2


def test_instance_a_node_removed_from_the_old_job_does_not_join_the_new_one() -> None:
    """Its launcher has not received its removal yet, so its report looks like that of a new launcher."""
    sim = JobSim("1:2")
    (a,) = sim.start("a")
    sim.report(a)
    sim.remove(a)
    (b,) = sim.join("b")
    sim.report(a)
    sim.wait(30)
    assert isinstance(sim.desired_state(a), Departure)
    assert sim.roster() == [b.name]


def test_instance_an_offer_to_the_old_job_does_not_count_in_the_new_one() -> None:
    sim = JobSim("1")
    (a,) = sim.start("a")
    sim.report(a)
    assert sim.roster() == ["a"], "its store was used for a round, which it does not know yet"
    sim.lose(a)
    (b,) = sim.join("b")
    sim.lose(b)
    sim.report(a)
    assert sim.roster() == []


# ------------------------------------------------------------------------------ another daemon, with other options


def wishes(options: Timing, **given: int) -> JobSpec:
    """Return the options of a node that gives these, on a daemon with these defaults."""
    spec = pb.Spec(min_nodes=2, max_nodes=2, slots=1, timeouts=pb.Timeouts(**given))
    return read_spec(spec, options, Limits()).job


BEFORE, AFTER = (
    Timing(),
    Timing(last_call_s=5, heartbeat_s=2, join_s=60, growth_backoff_window_s=7, kill_s=9, short_rounds_max=3),
)


@pytest.mark.parametrize("given", [{}, {"lease_ms": 10_000}, {"last_call_ms": 4000}, {"heartbeat_ms": 500}])
def test_admit_a_node_that_agrees_with_the_job_joins_through_a_daemon_with_other_defaults(
    given: dict[str, int],
) -> None:
    assert disagreement(wishes(BEFORE, **given), wishes(AFTER, **given)) == ""


def test_admit_options_that_a_node_does_not_give_are_taken_from_the_job() -> None:
    sim = JobSim("2")
    sim.spec = wishes(BEFORE, last_call_ms=4000)
    sim.join("a")
    sim.spec = wishes(AFTER)
    sim.join("b")
    assert sim.roster() == ["a", "b"]
    assert sim.job.spec.timing == Timing(last_call_s=4)


def test_admit_options_that_a_node_gives_are_compared_with_those_in_force() -> None:
    by_default, by_a_node = wishes(BEFORE), wishes(BEFORE, last_call_ms=3000)
    for job in (by_default, by_a_node):
        assert disagreement(job, wishes(AFTER, last_call_ms=3000)) == ""
        assert "5 on this node" in disagreement(job, wishes(AFTER, last_call_ms=5000)), (
            "though it is the default of AFTER"
        )
    assert "lease is 5 in this job by default, 6 on this node" in disagreement(by_default, wishes(AFTER, lease_ms=6000))


def test_admit_a_lease_that_is_too_short_for_this_daemon_is_refused_only_for_new_jobs() -> None:
    spec = pb.Spec(min_nodes=1, max_nodes=1, slots=1, timeouts=pb.Timeouts(lease_ms=6000))
    assert read_spec(spec, Timing(heartbeat_s=4), Limits()).unfit.startswith("spec.timeouts: a lease of 6 s is less")
    assert read_spec(spec, Timing(), Limits()).unfit == ""
    spec.on_daemon_loss = pb.ON_DAEMON_LOSS_STOP
    assert read_spec(spec, Timing(), Limits(), 0.0).unfit == ""
    assert "--leader-ttl" in read_spec(spec, Timing(), Limits(), 5.0).unfit
