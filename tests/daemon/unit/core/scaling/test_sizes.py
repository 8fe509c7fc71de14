"""The sizes of a job: those that a macro allows, those at which it has trained, and their end (Failed growth)."""

import pytest
from msgspec.structs import replace

from rendezvousd.common.model import Grow
from rendezvousd.common.verdicts import Recap
from rendezvousd.core.errors import BadRequest
from rendezvousd.core.events import OptionsChanged
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.persistence.findings import findings_of, with_findings
from rendezvousd.core.scaling import sizes
from rendezvousd.core.scaling.state import JobScaling
from rendezvousd.core.status.explain import explain_spare
from rendezvousd.rpc.spec import check_shape
from tests.support.job_sim import JobSim, failure
from tests.support.work import work_with

MISSING = "FileNotFoundError: shard"


def reach(sim, follows_trainers=True, **recap):
    """Let all nodes report this recap for the running round."""
    for node in sim.nodes:
        node.work = work_with(recap=Recap(outage_timeout_s=0, **recap), answers=True, follows_trainers=follows_trainers)


def grown(max_restarts=3, **recap):
    """Return a job that has had two nodes until step 40, and now has three."""
    sim = JobSim("1:4", grow=Grow.NOW, max_restarts=max_restarts)
    sim.run("a", "b")
    reach(sim, **recap or {"counted_step": 40})
    sim.exchange()
    sim.start("c")
    reach(sim, **recap or {"counted_step": 40})
    sim.exchange()
    sim.wait(10)
    sim.exchange()
    assert sim.roster() == ["a", "b", "c"]
    return sim


def fail(sim, text=MISSING, **recap):
    reach(sim, **recap)
    for rank, seat in enumerate(sim.round.seats):
        sim.node(seat.uid).fail(sim.now, replace(failure(rank), text=text))
    sim.exchange()


def alerts(sim):
    return [alert.kind for alert in sim.job.diagnosis.alerts]


@pytest.mark.parametrize("recap", [{}, {"counted_step": 1, "counts_from_round": True}], ids=["plain", "trial update"])
@pytest.mark.parametrize("max_restarts", [0, 3])
def test_failed_growth_the_job_goes_back_after_two_equal_failures_that_use_no_restart(max_restarts, recap):
    sim = grown(max_restarts)
    fail(sim, **recap)
    assert sim.roster() == ["a", "b", "c"]
    fail(sim, **recap)
    sim.wait(600)
    assert (sim.roster(), sim.job.watermark.restarts_used, alerts(sim)) == (["a", "b"], 0, ["failed-growth"])
    assert "the script has failed on more than 2 nodes" in explain_spare(sim.job, sim.now)


def test_failed_growth_an_operator_lets_the_job_grow_again():
    sim = grown()
    fail(sim)
    fail(sim)
    sim.apply(OptionsChanged(by="alice", reason="", min_nodes=1, max_nodes=4, max_restarts=3, target_nodes=3))
    sim.wait(5)
    sim.exchange()
    assert sim.roster() == ["a", "b", "c"]


def test_failed_growth_is_not_the_reason_if_the_former_size_fails_alike():
    sim = grown()
    for _ in range(3):
        fail(sim)
    assert (sim.job.nodes_max, sim.job.watermark.restarts_used) == (0, 1)


def test_failures_after_a_step_and_different_ones_keep_the_size():
    sim = grown()
    fail(sim)
    fail(sim, "KeyError: other")
    fail(sim, counted_step=50)
    fail(sim)
    assert (sim.roster(), sim.job.watermark.restarts_used, alerts(sim)) == (["a", "b", "c"], 3, [])


def test_a_new_node_that_fails_alone_limits_no_size():
    sim = grown()
    for _ in range(2):
        reach(sim)
        sim.nodes[2].fail(sim.now, replace(failure(2), text=MISSING))
        sim.exchange()
    assert (sim.job.nodes_max, "failed-growth" in alerts(sim)) == (0, False)


@pytest.mark.parametrize("before", [{"ran_s": 0.0}, {"counted_step": 40, "follows_trainers": False}])
def test_a_job_without_steps_or_with_older_nodes_is_charged_as_usual(before):
    sim = grown(**before)
    for _ in range(2):
        fail(sim, follows_trainers=before.get("follows_trainers", True))
    assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "b", "c"], 2)


def finish(sim, **recap):
    reach(sim, **recap)
    for node in sim.nodes:
        node.finish()
    sim.exchange()


def test_a_larger_round_that_succeeds_without_a_step_ends_the_job_with_an_alert():
    finish(sim := grown())
    assert (sim.ending.exit_code, sim.job.watermark.round, alerts(sim)) == (0, 2, ["no-step-after-growth"])


def test_each_size_is_named_with_its_steps_also_by_the_next_daemon():
    sim = grown()
    assert sizes.describe(sim.job) == "the job has trained on 2 ranks to step 40, 3 ranks since then"
    fail(sim, counted_step=50)
    finish(sim, step=90)
    later = with_findings(replace(sim.job, scaling=JobScaling()), findings_of(sim.job))
    assert (sizes.describe(later), alerts(sim)) == ("the job has trained on 2 ranks to step 40, 3 ranks to step 90", [])


def test_steps_that_are_counted_in_each_round_add_up():
    sim = grown(counted_step=40, counts_from_round=True)
    fail(sim, counted_step=5, counts_from_round=True)
    finish(sim, counted_step=7, counts_from_round=True)
    assert sizes.describe(sim.job) == "the job has trained on 2 ranks for 40 steps, 3 ranks for 12 steps"


def test_each_round_divides_the_dividend():
    sim = JobSim("1:6", grow=Grow.NOW, dividend=4)
    for name in "abc":
        sim.join(name)
    sim.wait(60)
    sim.exchange()
    assert len(sim.roster()) == 2
    assert "the script can keep its global batch only with 1, 2 or 4 nodes" in explain_spare(sim.job, sim.now)
    sim.join("d")
    sim.wait(60)
    sim.exchange()
    assert len(sim.roster()) == 4


def test_an_operator_cannot_choose_a_size_that_does_not_divide_it():
    check_shape(spec := JobSpec(min_nodes=3, max_nodes=6, dividend=4))
    with pytest.raises(BadRequest, match="must divide 4"):
        check_shape(replace(spec, target_nodes=3))
