"""A node's part in a rescue, and the limit of a hang under --rescue."""

from __future__ import annotations

import pytest

from rdzv.node.agent.diagnosis import hangs
from rdzv.node.agent.diagnosis.hang_limits import TICK_S, HangLimits, WorkerReading
from rdzv.node.agent.diagnosis.pause_watch import HangWatch
from rdzv.node.agent.facts import (
    CollectiveFailed,
    DaemonAway,
    LeaveRequested,
    PausesLearnt,
    WorkerEnded,
    WorkersStarted,
)
from rdzv.node.agent.model import WORKER_FAILED, WORKER_HUNG, Cause, JobWork
from rdzv.node.agent.orders import AskHolders, LogLine, Stop, WriteRescue
from rdzv.node.agent.rescue import last_step, resumes, worker_news
from rdzv.node.agent.step import lease_ends, lease_ends_at, report, wakes_at
from rdzv.page.layout import Stage
from rendezvousd.common.model import NO_PROGRESS, Rescue, RescuePlan, RescueState, WorkerGroupPhase
from rendezvousd.common.pauses import NO_PAUSES, LongestPause, Pauses
from rendezvousd.common.text_tags import STEPPING_ASIDE
from tests.node.unit.agent.agent_node import GATHERING, AgentSim, none, only
from tests.node.unit.agent.rescuing_node import LOST, TRAINING, arm, armed, breaks, holding, says, wakes, writing

pytestmark = pytest.mark.smoke


def reported(sim):
    return report(sim.agent).work.rescuing.rescue


def test_workers_are_asked_then_one_writes_and_then_all_are_stopped():
    sim = armed()
    assert only(breaks(sim), AskHolders).local_ranks == {0, 1}
    says(sim, 0, "holds", 7)
    assert reported(sim).state is RescueState.ARMED
    assert report(sim.agent).work.at_stake.busy, "or the daemon gives up the node after a short grace"
    says(sim, 1, "holds", 8)
    assert reported(sim) == Rescue(state=RescueState.HOLDS, step=8)
    assert only(breaks(sim, writer="n"), WriteRescue).local_rank == 1
    assert none(sim.orders, Stop)
    assert only(says(sim, 1, "saved", text="step 8"), Stop).given_up == {0, 1}
    assert reported(sim) == Rescue(state=RescueState.SAVED, text="step 8")


def test_workers_that_are_not_armed_are_stopped_at_once():
    sim = armed()
    says(sim, 0, "disarmed")
    says(sim, 1, "disarmed")
    assert not only(breaks(sim), Stop).given_up


def test_a_node_without_a_step_prints_why():
    sim = armed()
    breaks(sim)
    says(sim, 0, "holds nothing", text="the optimizer's step was not finished")
    orders = says(sim, 1, "holds nothing")
    assert "the optimizer's step was not finished" in only(orders, LogLine).text
    assert only(orders, Stop)


@pytest.mark.parametrize(("kind", "waits_s"), [(LOST, last_step.ANSWER_S), (WORKER_HUNG, last_step.HUNG_ANSWER_S)])
def test_a_halted_worker_is_not_waited_for_and_the_other_one_is_rescued(kind, waits_s):
    sim = armed()
    breaks(sim, kind)
    says(sim, 0, "holds", 7)
    assert wakes_at(sim.agent) == sim.now + waits_s
    wakes(sim)
    assert only(breaks(sim, kind, writer="n"), WriteRescue).local_rank == 0
    sim.now += 30  # the grace after a hang is a second
    assert none(says(sim, 0, "writes", 1), Stop)


def test_a_holder_keeps_its_workers_until_another_node_has_an_outcome():
    sim = holding()
    breaks(sim, writer="other")
    assert wakes_at(sim.agent) is None
    assert none(sim.orders, Stop, WriteRescue)
    assert only(breaks(sim, writer="other", outcome="on other, step 8", saved=True), Stop)


def test_another_worker_of_the_node_takes_over():
    sim = writing()
    assert only(sim.ended(1, signal=9), WriteRescue).local_rank == 0
    sim.ended(0, signal=9)
    assert reported(sim).state is RescueState.NONE


def test_the_round_waits_while_the_file_grows_and_the_progress_is_shown():
    sim = writing()
    for minute in range(1, 30):
        sim.now += 59
        assert only(says(sim, 1, "writes", minute, f"{minute} GB"), LogLine).text == f"{minute} GB"
        assert report(sim.agent).work.at_stake.busy == f"{minute} GB"
    assert none(says(sim, 1, "writes", 30, "30 GB"), LogLine), "not five lines a second"
    assert report(sim.agent).work.at_stake.busy == "29 GB", "nor on the other nodes"
    assert none(sim.orders, Stop)


def test_a_stalled_writer_is_killed_and_no_other_node_writes_until_it_has_ended():
    sim = writing()
    says(sim, 1, "writes", int(10 * worker_news.FLUSH_BYTES_A_S))
    assert wakes_at(sim.agent) == sim.now + last_step.STALL_S + 10
    assert 1 in only(wakes(sim), Stop).given_up
    assert reported(sim).state is RescueState.WRITES
    sim.gone()
    assert reported(sim).state is RescueState.NONE


@pytest.mark.parametrize(
    "ends",
    [
        lambda sim: breaks(sim, writer="other"),
        lambda sim: sim.receive(LeaveRequested(signal=15, reason="SIGTERM")),
    ],
    ids=["another writer", "it leaves"],
)
def test_a_write_is_given_up(ends):
    assert 1 in only(ends(writing()), Stop).given_up


def test_a_writer_is_killed_when_a_later_round_runs():
    assert only(writing().desired_state(GATHERING, valid="r2", watermark=2), Stop).signal == 9


def test_a_daemon_that_cannot_name_a_writer_is_not_waited_for():
    sim = holding()
    breaks(sim, can_rescue=False)
    assert wakes_at(sim.agent) == sim.now + last_step.ANSWER_S + last_step.PLAN_S
    assert "no daemon has named a writer" in only(wakes(sim), LogLine).text
    assert only(sim.last, Stop)


def test_a_holder_waits_for_a_daemon_until_the_join_timeout():
    sim = holding()
    breaks(sim, writer="other")
    sim.receive(DaemonAway(text="refused"))
    assert wakes_at(sim.agent) == sim.now + 600
    assert only(wakes(sim), Stop)


def test_workers_that_were_asked_do_not_count_as_running_for_a_daemon_without_memory():
    sim = holding()
    assert report(sim.agent).worker_group.phase is WorkerGroupPhase.STOPPING
    sim.desired_state(sim.worker_group.assignment, valid="r1", watermark=1, term="new")
    assert only(wakes(sim), Stop)


def test_a_rescue_after_growth_does_not_wake_for_the_end_of_phases():
    sim = armed()
    breaks(sim, "GROWTH")
    assert only(wakes(sim), AskHolders)


def leased():
    sim = AgentSim(1, watches_work=True, has_worker_lease=True)
    sim.opened()
    sim.seat(1, sent_at=sim.now)
    sim.receive(WorkersStarted(round_uid="r1"))
    breaks(arm(sim), sent_at=sim.now)
    says(sim, 0, "holds", 8)
    return sim


def test_replies_renew_the_worker_lease_during_a_rescue_only():
    sim = leased()
    before = lease_ends_at(sim.agent)
    breaks(sim, writer="n", sent_at=sim.now + 2)
    assert lease_ends_at(sim.agent) == before + 2
    says(sim, 0, "saved")
    before = lease_ends_at(sim.agent)
    breaks(sim, writer="n", sent_at=sim.now + 3)
    assert lease_ends_at(sim.agent) == before


def test_the_end_of_the_worker_lease_ends_the_rescue():
    sim = leased()
    sim.now = lease_ends_at(sim.agent)
    assert only(sim.receive(lease_ends(sim.agent, sim.now)), Stop)
    assert (reported(sim).state, wakes_at(sim.agent)) == (RescueState.NONE, None)


# ------------------------------------------------------------------------------------ a rescue that does not help


def next_round(sim, kind=WORKER_FAILED, *, resumes=True, **plan):
    """Begin the next round, whose workers resume from the rescue."""
    group = sim.worker_group
    sim.gone()
    sim.opened()
    work = JobWork(rescue=RescuePlan(round_uid=group.round_uid, **plan) if plan else None)
    sim.seat(group.assignment.round + 1, cause=Cause(kind=kind), work=work)
    sim.receive(WorkersStarted(round_uid=sim.worker_group.round_uid))
    sim.now += 60
    if resumes:
        says(sim, 0, "resumes", text=TRAINING)


def fails(sim, step=8):
    """Kill the only worker, and return the orders."""
    uid = sim.worker_group.round_uid
    orders = sim.receive(WorkerEnded(round_uid=uid, local_rank=0, exit_code=0, signal=9, at=sim.now, step=step))
    return orders + breaks(sim, WORKER_FAILED)


def rescued(**config):
    """Return a node with one worker, in the round after another node has rescued step 8."""
    sim = arm(AgentSim(1, watches_work=True, **config).running())
    sim.now += 60
    fails(sim)
    next_round(sim, outcome="step 8", saved=True)
    return sim


@pytest.mark.parametrize("has_given_up", [False, True])
def test_a_round_goes_back_after_a_training_that_has_given_up_its_rescue(has_given_up):
    sim = armed()
    says(sim, 0, "advanced")
    says(sim, 0, "disarmed", has_given_up)
    assert resumes.has_ended_training(sim.agent, is_done=True) is not has_given_up


def test_a_victim_that_stays_alive_breaks_the_round_and_is_asked():
    sim = armed()
    assert only(sim.receive(CollectiveFailed(round_uid="r1", local_rank=0, text="closed", kind="")), AskHolders)
    assert report(sim.agent).worker_group.failures[0].victim


@pytest.mark.parametrize("victims", [1, 2])
def test_only_a_worker_without_an_error_is_given_time_to_fail(victims):
    sim = armed(waits_for_first_failure=True)
    for rank in range(victims):
        sim.receive(CollectiveFailed(round_uid="r1", local_rank=rank, text="closed", kind=""))
    says(sim, 0, "holds nothing")
    assert none(says(sim, 1, "holds nothing"), Stop) == (victims == 1)


def is_stuck(sim):
    return sim.worker_group.failures[0].kind == NO_PROGRESS


@pytest.mark.parametrize(
    ("steps", "trainings", "ends"),
    [
        ((99, 99, 99), "aaa", True),
        ((99, 98, 99), "aaa", True),
        ((99, 100, 101), "aaa", False),
        ((99, 50, 60), "aaa", False),
        ((99, 99, 99), "abc", False),
    ],
)
def test_no_progress_snapshots_on_the_way_to_the_same_step_are_none(steps, trainings, ends):
    sim = AgentSim(1, watches_work=True, no_progress_restarts=2).running()
    sim.now += 60
    verdicts = []
    for step, training in zip(steps, trainings, strict=True):
        if verdicts:
            next_round(sim, resumes=False)  # a daemon without verdicts would excuse a resumed round
        says(sim, 0, "armed", text=training)
        says(sim, 0, "copied")
        fails(sim, step)
        verdicts.append(is_stuck(sim))
    assert verdicts == [False, False, ends]


@pytest.mark.parametrize(("steps", "ends"), [((99, 99, 99), True), ((99, 60, 50), False)])
def test_no_progress_a_script_that_steps_aside_and_repeats_its_bug_ends(steps, ends):
    sim = AgentSim(1, watches_work=True, no_progress_restarts=2).running()
    sim.now += 60
    verdicts = []
    for step, training in zip(steps, "abc", strict=True):
        if verdicts:
            sim.agent, _ = resumes._set_aside(sim.agent, f"{STEPPING_ASIDE}it changes best.pt", with_record=True)
            next_round(sim, resumes=False)
        says(sim, 0, "armed", text=training)
        says(sim, 0, "copied")
        fails(sim, step)
        verdicts.append(is_stuck(sim))
    assert verdicts == [False, False, ends]


def test_no_progress_a_rescue_of_a_later_training_counts_as_progress():
    sim = rescued(no_progress_restarts=2)
    for step in (5, 4, 3):
        fails(sim, step)
        assert not is_stuck(sim)
        next_round(sim, saved=True)


# ------------------------------------------------------------------------------------ the limit of a hang

FOR_RESCUE = HangLimits(learns=True, for_rescue=True)
STEP = WorkerReading(changed=1)


def watched(*steps):
    """Return the watch after these steps: pairs of seconds and fields of a Reading."""
    watch, now = HangWatch(FOR_RESCUE), 0.0
    for changed, (seconds, fields) in enumerate([*steps, (TICK_S, {})], start=1):
        for _ in range(int(seconds / TICK_S)):
            watch.update({0: WorkerReading(changed=changed, **fields)}, now)
            now += TICK_S
    return watch


FIRST = {"stage": Stage.FIRST_STEPS}


@pytest.mark.parametrize(
    ("steps", "limit_s"),
    [
        ([(1, {}), (20, {})], 120),
        ([(1, {}), (50, {}), (1, {})], 250),
        ([(1, {}), (500, {"phase": "checkpoint"})], 120),
        ([(500, {"stage": Stage.STARTING}), (500, FIRST), (1, FIRST), (1, {})], 120),
        ([(200, FIRST), (200, FIRST)], 1000),
    ],
)
def test_a_step_may_take_five_times_the_longest_and_at_least_two_minutes(steps, limit_s):
    assert watched(*steps).limit_s(STEP) == limit_s


@pytest.mark.parametrize(
    ("fields", "limit_s"),
    [
        ({"phase": "checkpoint"}, 0),
        ({"phase": "compile", "phase_limit_s": 1800}, 1800),
        ({"stage": Stage.STARTING}, 0),
        (FIRST, 600),
    ],
)
def test_phases_and_first_steps_keep_their_own_limits(fields, limit_s):
    assert watched((1, {})).limit_s(WorkerReading(changed=1, **fields)) == limit_s


def test_a_node_keeps_the_pauses_of_its_job_and_reports_what_its_daemon_lacks():
    of_job = Pauses(longest=(LongestPause("", 50),))
    sim = AgentSim(1, watches_work=True)
    sim.opened()
    sim.seat(1, work=JobWork(pauses=of_job))
    assert sim.agent.remembered.pauses == of_job
    assert report(sim.agent).work.returned.pauses == NO_PAUSES
    sim.receive(PausesLearnt(Pauses(longest=(LongestPause("evaluation", 400),))))
    assert [pause.seconds for pause in report(sim.agent).work.returned.pauses.longest] == [400, 50]


def test_a_returned_restart_counts_in_the_running_round():
    sim = AgentSim()
    sim.max_restarts = 1
    sim.running()
    sim.max_restarts = 2
    sim.seat(1)
    assert not hangs.only_warns(FOR_RESCUE, hangs.latest_seat(sim.agent, sim.agent.worker_group), STEP)


@pytest.mark.parametrize(
    ("limits", "max_restarts", "reading", "only_warns"),
    [
        (FOR_RESCUE, 1, STEP, True),
        (FOR_RESCUE, 2, STEP, False),
        (HangLimits(steps_s=120), 1, STEP, False),
        (FOR_RESCUE, 1, WorkerReading(changed=0), False),  # --start-timeout
        (FOR_RESCUE, 1, WorkerReading(changed=1, stage=Stage.STARTING), False),
    ],
)
def test_without_a_restart_only_a_limit_of_the_user_stops_a_worker(limits, max_restarts, reading, only_warns):
    sim = AgentSim()
    sim.max_restarts = max_restarts  # one is used
    assert hangs.only_warns(limits, sim.running().worker_group.assignment, reading) is only_warns


@pytest.mark.parametrize(("number", "is_local"), [(0, True), (1, False)])
def test_a_failed_write_reports_whether_another_node_may_succeed(number, is_local):
    sim = writing()
    assert only(says(sim, 1, "failed", number, "why"), Stop)
    assert reported(sim) == Rescue(state=RescueState.FAILED, text="why", is_local=is_local)


@pytest.mark.parametrize(("has_option", "restarts", "warnings"), [(True, 0, 1), (True, 1, 0), (False, 0, 0)])
def test_round_1_warns_that_no_restart_follows_a_rescue(has_option, restarts, warnings):
    sim = AgentSim(rescue=has_option)
    sim.max_restarts = restarts
    assert sum("--max-restarts" in it.text for it in sim.running().orders if isinstance(it, LogLine)) == warnings


def test_the_console_does_not_claim_that_held_workers_train():
    sim = armed()

    def away():
        sim.receive(DaemonAway(text="gone"))
        sim.now += 3
        sim.receive(DaemonAway(text="gone"))
        return [it.text for it in sim.orders if isinstance(it, LogLine)][-1]

    assert "training continues" in away()
    sim.ended(0, 1)
    assert "the workers wait" in away()
