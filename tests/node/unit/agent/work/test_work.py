"""What a node does to keep the work of its workers."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rdzv.node.agent.diagnosis.hang_limits import BusyWatch, HangLimits, ProgressWatch, WorkerReading, all_save
from rdzv.node.agent.facts import (
    CollectiveFailed,
    DaemonAway,
    LeaveRequested,
    LinkClosed,
    LoopChanged,
    TimePassed,
    WorkerEnded,
    WorkersBegan,
    WorkersGone,
    WorkersSeen,
)
from rdzv.node.agent.model import WORKER_HUNG, Cause, JobWork, LoopPhase, WatchReason
from rdzv.node.agent.orders import Exit, LeaveRound, LogLine, Stop
from rdzv.node.agent.step import report, wakes_at
from rdzv.node.agent.work.busy import watch
from rdzv.page.layout import Stage
from rendezvousd.common.model import COLLECTIVE, WENT_BACK
from tests.node.unit.agent.agent_node import GATHERING, AgentSim, none, only

pytestmark = pytest.mark.smoke

EVALUATES = ("rank 0 is in the phase 'evaluation'",)


def moves(sim, rank, word, **more):
    return sim.receive(LoopChanged(round_uid="r1", local_rank=rank, phase=LoopPhase(word), **more))


def sees(sim, *busy):
    return sim.receive(WorkersSeen(round_uid="r1", watch=watch(sim.agent), busy=busy))


def breaks(sim, kind="NODE_LOST", **job_work):
    return sim.desired_state(GATHERING, watermark=1, cause=Cause(kind=kind), work=JobWork(**job_work))


def overdue(kind="NODE_LOST", slots=1):
    sim = AgentSim(slots, in_process=True, watches_work=True).running()
    for rank in range(slots):
        moves(sim, rank, "in")
    breaks(sim, kind)
    sees(sim, *EVALUATES)
    sim.now = wakes_at(sim.agent)
    sim.receive(TimePassed())
    return sim


def test_the_last_holder_of_the_state_is_not_killed_while_it_is_busy():
    sim = overdue()
    assert "the next round waits for it" in only(sim.last, LogLine).text
    assert (report(sim.agent).work.at_stake.busy, wakes_at(sim.agent)) == (EVALUATES[0], None)
    sim.now += 3600
    assert only(moves(sim, 0, "out"), Stop).survivors == {0}
    assert report(sim.agent).work.at_stake.holds_state


@pytest.mark.parametrize("busy", [EVALUATES, ()])
def test_a_launcher_that_was_paused_looks_at_a_worker_before_it_kills_it(busy):
    sim = AgentSim(1, in_process=True, watches_work=True).running()
    moves(sim, 0, "in")
    breaks(sim)
    sim.now += 3600
    assert none(sim.receive(TimePassed()), Stop)
    assert wakes_at(sim.agent) is None
    assert [it.given_up for it in sees(sim, *busy) if isinstance(it, Stop)] == ([] if busy else [{0}])


@pytest.mark.parametrize(
    "ends",
    [
        sees,
        lambda sim: breaks(sim, state_is_held=True),
        lambda sim: breaks(sim, WORKER_HUNG),
        lambda sim: moves(sim, 1, "out"),
        lambda sim: sim.receive(LeaveRequested(signal=15, reason="")),
    ],
)
def test_it_is_killed_when_it_hangs_or_is_not_needed(ends):
    assert 0 in only(ends(overdue(slots=2)), Stop).given_up


def test_a_worker_without_the_whole_state_replaces_no_holder_and_a_join_kills_none():
    assert none(moves(overdue(slots=2), 1, "out", holds_state=False), Stop)
    assert none(breaks(overdue("GROWTH"), "GROWTH", state_is_held=True), Stop)


def test_a_node_answers_only_while_the_daemon_asks():
    sim = AgentSim(watches_work=True).running()
    assert watch(sim.agent) is None
    sim.seat(1, work=JobWork(asks=True))
    assert not report(sim.agent).work.at_stake.answers
    sees(sim, *EVALUATES)
    assert (report(sim.agent).work.at_stake.answers, report(sim.agent).work.at_stake.busy) == (True, EVALUATES[0])
    sim.seat(1)
    assert (report(sim.agent).work.at_stake.answers, report(sim.agent).work.at_stake.busy) == (False, "")


def test_no_node_joins_while_a_worker_is_beyond_its_loop():
    sim = AgentSim(watches_work=True, in_process=True).running()
    moves(sim, 0, "done")
    sim.seat(1, work=JobWork(asks=True))
    sees(sim)
    assert report(sim.agent).work.at_stake.busy == "a worker has left its loop"
    sim.receive(LinkClosed(local_rank=0))
    assert report(sim.agent).work.at_stake.busy


@pytest.mark.parametrize("ends", [True, False])
def test_a_phase_that_began_just_before_a_join_gets_half_of_the_grace(ends):
    sim = AgentSim(watches_work=True).running()
    assert none(breaks(sim, "GROWTH"), Stop)
    assert watch(sim.agent) is WatchReason.END_PHASES
    assert none(sees(sim, *EVALUATES), Stop)
    sim.now = sim.now + 5 if ends else wakes_at(sim.agent)
    assert only(sees(sim) if ends else sim.receive(TimePassed()), Stop).grace_s == (25 if ends else 15)


def test_a_survivor_waits_for_a_lost_daemon_as_long_as_its_launcher():
    sim = AgentSim(1, in_process=True, watches_work=True).running()
    moves(sim, 0, "in")
    sim.receive(DaemonAway(text="refused"))
    only(sim.receive(CollectiveFailed(round_uid="r1", local_rank=0, text="closed by peer")), LeaveRound)
    assert [(it.kind, it.victim) for it in sim.worker_group.failures] == [(COLLECTIVE, True)]
    assert only(moves(sim, 0, "out"), Stop).survivors == {0}
    sim.gone()
    assert wakes_at(sim.agent) == sim.now + 600
    sim.now += 600
    assert only(sim.receive(TimePassed()), Exit).last_stop is not None


@pytest.mark.parametrize(("after", "fails", "back"), [(80, False, True), (80, True, True), (89, True, False)])
def test_going_back_is_reported_and_may_end_the_job(after, fails, back):
    sim = AgentSim(watches_work=True, on_step_loss="fail" if fails else "warn").running()
    breaks(sim)
    sim.receive(WorkersGone(round_uid="r1", reached=90))
    assert report(sim.agent).work.at_stake.reached == (1, 90)
    sim.running(2).receive(WorkersBegan(round_uid="r2", local_rank=0, after_step=after))
    assert report(sim.agent).work.at_stake.went_back == ((90, after) if back else None)
    assert [it.kind for it in sim.worker_group.failures] == [WENT_BACK] * (fails and back)


@pytest.mark.parametrize(("unsaved", "back"), [(9, None), (8, (90, 80))])
def test_steps_within_the_interval_are_no_loss(unsaved, back):
    sim = AgentSim(watches_work=True).running()
    breaks(sim)
    sim.receive(WorkersGone(round_uid="r1", reached=90))
    sim.running(2).receive(WorkersBegan(round_uid="r2", local_rank=0, after_step=80, unsaved_steps=unsaved))
    assert report(sim.agent).work.at_stake.went_back == back


def test_a_new_node_learns_the_step_from_the_daemon_and_prints_its_line_once():
    sim = AgentSim(watches_work=True)
    sim.opened()
    told = JobWork(reached=(1, 90), went_back="round 2 went back")
    lines = [it.text for it in (*sim.seat(2, work=told), *sim.seat(2, work=told)) if isinstance(it, LogLine)]
    assert (sim.worker_group.after_step, lines.count(told.went_back)) == (90, 1)


def readings(idle_s=0.0, **values):
    return {0: WorkerReading(**{"changed": 1, "idle_s": idle_s, **values})}


@pytest.mark.parametrize(
    ("first", "later", "is_busy"),
    [
        ({}, {}, False),
        ({"phase": "save"}, {"idle_s": 9999.0}, True),
        ({"phase": "save", "phase_limit_s": 60.0}, {"idle_s": 61.0}, False),
        ({"phase": "save"}, {"is_halted": True}, False),
        ({"phase": "all of the training"}, {"step": 2}, False),
        ({"done": True}, {}, True),
        ({"in_loop": True, "checks": 5}, {"idle_s": 599.0}, True),
        ({"in_loop": True, "checks": 5}, {"idle_s": 601.0}, False),
        ({"in_loop": True, "checks": 5}, {"checks": 6}, False),
        ({"in_loop": True}, {}, False),
    ],
)
def test_which_workers_are_busy(first, later, is_busy):
    watch = BusyWatch(progress=ProgressWatch(HangLimits()), must_leave=False, patience_s=600)
    watch.update(readings(**first), 0.0)
    assert bool(watch.update(readings(**{**first, **later}), later.get("idle_s", 1.0))) == is_busy


@pytest.mark.parametrize(
    ("limits", "reading", "limit_s"),
    [
        (HangLimits(steps_s=4), {}, 4),
        (HangLimits(steps_s=300), {"stage": Stage.FIRST_STEPS}, 1500),
        (HangLimits(start_s=700), {"stage": Stage.STARTING}, 700),
        (HangLimits(learns=True), {}, 900),
        (HangLimits(learns=True), {"phase": "validation", "is_paced": True}, 900),
    ],
)
def test_a_silent_worker_is_busy_until_it_hangs(limits, reading, limit_s):
    progress = ProgressWatch(limits)
    watch = BusyWatch(progress=progress, must_leave=True, patience_s=600)
    assert progress.update(readings(**reading), 0.0)[0].limit_s == limit_s
    busy = [bool(watch.update(readings(it, in_loop=True, **reading), it)) for it in (limit_s - 1, limit_s + 1)]
    assert busy == [True, False]


def test_the_wait_for_a_busy_worker_follows_the_learnt_limit():
    progress = ProgressWatch(HangLimits(learns=True))
    for second in range(501):
        progress.update(readings(changed=1 + second // 500), second)
    watch = BusyWatch(progress=progress, must_leave=True, patience_s=600)
    assert [bool(watch.update(readings(it, in_loop=True), it)) for it in (1499, 1501)] == [True, False]


def test_workers_save_first_if_they_ask_in_a_loop_and_would_lose_their_state():
    assert [all_save(readings(**it)) for it in ({"calls": 2}, {"calls": 1}, {"calls": 2, "in_loop": True})] == [1, 0, 0]
    assert [all_save(readings(calls=calls), has_snapshots=True) for calls in (0, 1)] == [False, True]


@pytest.mark.parametrize(("step", "counted"), [(40, 0), (None, 40)])
def test_the_report_of_a_success_has_its_steps_before_other_processes_are_gone(step, counted):
    sim = AgentSim(slots=1, watches_work=True).running()
    ended = WorkerEnded(round_uid="r1", local_rank=0, exit_code=0, signal=0, at=sim.now)
    sim.receive(replace(ended, step=step, counted=(counted, False)))
    recap = report(sim.agent).work.recap
    assert (recap.step, recap.counted_step) == (step, counted)
