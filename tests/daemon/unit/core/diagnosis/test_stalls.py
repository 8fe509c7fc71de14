"""The mark on the faults of --chaos, and jobs in which nothing happens (Idle job)."""

from __future__ import annotations

import pytest

from rendezvousd.common.alert_kinds import STALL, STALL_OVER, WAIT
from rendezvousd.common.vitals import Stall
from rendezvousd.core.diagnosis import alerts
from tests.support.job_sim import JobSim, failure
from tests.support.vitals import measures, members

pytestmark = pytest.mark.smoke

WAITS = {"stack": ("all_reduce (/site-packages/distributed_c10d.py:1)", "main (/me/train.py:9)")}


def running():
    sim = JobSim("3")
    sim.run(*"abc")
    a, b, c = members(sim)
    a.does = b.does = WAITS
    c.does = {"stack": ("load (/me/data.py:3)",)}
    return sim


def stall(sim, nodes, *, seconds=180, has_steps=True, works=False):
    for node in nodes:
        measures(
            sim, node, stall=Stall(seconds=seconds, has_steps=has_steps, works=works, note="an option would restart it")
        )
        sim.exchange()


def go_on(sim):
    for node in members(sim):
        measures(sim, node)


def kinds(sim):
    return [alert.kind for alert in sim.job.diagnosis.alerts]


def test_idle_job_stall_of_all_nodes_is_named_once_by_line_and_breaks_nothing():
    sim = running()
    stall(sim, members(sim)[:2])
    assert kinds(sim) == [], "they may wait for the third node"
    stall(sim, members(sim)[2:])
    sim.wait(60)
    assert [alert.text for alert in alerts.standing(sim.job)] == [
        "no step, output or collective for 3 min: rank 2 on c at load (data.py:3); "
        "ranks 0, 1 on a, b at main (train.py:9); an option would restart it"
    ]
    go_on(sim)
    assert kinds(sim) == [STALL, STALL_OVER]
    assert sim.job.diagnosis.alerts[-1].text == "the job goes on after a stall of 4 min"
    assert (alerts.standing(sim.job), sim.job.running.number, sim.job.watermark.restarts_used) == ([], 1, 0)


@pytest.mark.parametrize(("has_steps", "count"), [(True, 2), (False, 1)])
def test_idle_job_stall_is_named_for_each_pause_but_once_in_a_round_without_steps(has_steps, count):
    sim = running()
    for seconds in (180, 900):
        stall(sim, members(sim), seconds=seconds, has_steps=has_steps)
        go_on(sim)
    assert kinds(sim) == [STALL, STALL_OVER] * count


def test_idle_job_stall_in_a_debugger_has_neither_alert():
    sim = running()
    members(sim)[2].does = {"process_state": "t"}
    stall(sim, members(sim))
    go_on(sim)
    assert kinds(sim) == []


def test_idle_job_stall_without_stacks_names_what_is_known():
    sim = running()
    for node in members(sim):
        node.does = {"no_stack": "no py-spy"}
    members(sim)[1].does = {"no_stack": "no py-spy", "process_state": "T"}
    stall(sim, members(sim))
    assert (
        "rank 1 on b at an unknown place (no py-spy), stopped by a signal; ranks 0, 2"
        in sim.job.diagnosis.alerts[0].text
    )


def test_only_the_round_with_a_fault_of_chaos_has_the_mark():
    sim = JobSim("2", max_restarts=2)
    sim.run("a", "b")
    marks = []
    for has_chaos in (True, False):
        node = members(sim)[1]
        measures(sim, node, has_chaos=has_chaos)
        node.fail(sim.now, failure())
        sim.exchange()
        marks.append(sim.job.last_cause.by_chaos)
    assert marks == [True, False]


def test_idle_job_ranks_at_one_line_of_the_script_get_the_frames_in_which_they_differ():
    sim = running()
    outer = ("fit (/site-packages/lib.py:15)", "<module> (/me/train.py:2)")
    reads = ("get (/usr/lib/python3.11/queue.py:9)", "read (/site-packages/io.py:4)", "batch (/site-packages/lib.py:6)")
    for node in members(sim):
        node.does = {"stack": (WAITS["stack"][0], *outer)}
    members(sim)[1].does = {"stack": (*reads, *outer)}
    stall(sim, members(sim))
    assert sim.job.diagnosis.alerts[0].text.split(": ", 1)[1].split("; ")[:2] == [
        "rank 1 on b at <module> (train.py:2) > batch (lib.py:6) > read (io.py:4)",
        "ranks 0, 2 on a, c at <module> (train.py:2) > all_reduce (distributed_c10d.py:1)",
    ]


@pytest.mark.parametrize("waits_for", ["terminal", "service", "compiler"])
def test_idle_job_wait_that_a_restart_does_not_end_gets_no_such_advice(waits_for):
    sim = running()
    members(sim)[2].does = {"stack": ("load (/me/data.py:3)",), "waits_for": waits_for}
    stall(sim, members(sim))
    (alert,) = alerts.standing(sim.job)
    assert (alert.kind, "(data.py:3), waiting for" in alert.text, "restart" in alert.text) == (WAIT, True, False)
    go_on(sim)
    assert (kinds(sim), alerts.standing(sim.job)) == ([WAIT], [])


def test_idle_job_stalls_once_its_last_worker_has_stopped_working():
    sim = running()
    stall(sim, members(sim), works=True)
    assert kinds(sim) == [WAIT]
    stall(sim, members(sim))
    assert [alert.kind for alert in alerts.standing(sim.job)] == [STALL]


@pytest.mark.parametrize(("has_steps", "all_wait"), [(False, True), (True, True), (False, False)])
def test_idle_job_stall_in_the_first_collective_points_to_the_self_test(has_steps, all_wait):
    sim = running()
    if all_wait:
        members(sim)[2].does = WAITS
    stall(sim, members(sim), has_steps=has_steps)
    assert ("rdzvrun --self-test" in sim.job.diagnosis.alerts[0].text) == (all_wait and not has_steps)
