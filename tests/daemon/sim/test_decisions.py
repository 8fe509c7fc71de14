"""What an operator has decided outlives a daemon without memory, and a launcher that undoes it says so."""

import pytest

from rendezvousd.core import machine
from rendezvousd.core.events import CloseRequested, NodeRemoved, OptionsChanged
from rendezvousd.core.scaling import decisions
from tests.daemon.sim.outage_job import KILL, OutageJob, any_of, once


def operate(job, event):
    job.job = machine.step(job.job, event, job.now)


def set_options(job, restarts, least=2, most=2):
    operate(job, OptionsChanged(by="ops", reason="", min_nodes=least, max_nodes=most, max_restarts=restarts))


def running(names="ab", nnodes=None):
    job = OutageJob(names, nnodes, restarts=0, rescue=False)
    job.pass_time(1)
    return job


@pytest.mark.parametrize("nodes", [1, 3])
def test_decisions_last_through_restarts_of_the_daemon(nodes):
    job = running("abc", (2, 2))
    set_options(job, 2, least=1, most=nodes)
    assert decisions.are_kept(job.job)
    job.pass_time(60)
    job.restart_daemon()
    job.between_rounds = job.restart_daemon
    assert job.run(any_of(once(10, KILL), once(20, KILL)))
    assert [len(round_.nodes) for round_ in job.rounds] == [nodes] * 3


def test_a_late_node_does_not_undo_a_later_decision():
    job = running()
    set_options(job, 5)
    job.pass_time(1)
    for restarts in (6, 7):
        set_options(job, restarts)
    first = job.nodes.pop(0)
    job.pass_time(1)
    job.nodes.insert(0, first)
    job.restart_daemon()
    job._report(first)
    set_options(job, 9)
    for _ in range(2):
        job.pass_time(1)
        assert job.job.spec.max_restarts == 9
        job.restart_daemon()


def test_a_launcher_says_that_its_node_was_removed():
    job = running("ab", (1, 2))
    operate(job, NodeRemoved(uid="b", by="ops", reason="a broken fan"))
    job.pass_time(1)
    job.nodes.pop()
    job.restart_daemon()
    job.add("b")
    job.pass_time(1)
    said = [node.name for node in job.nodes for line in node.lines if "although it was removed by ops: a" in line.text]
    assert said == ["b"]


def test_a_launcher_says_that_the_job_before_was_closed():
    old = running()
    operate(old, CloseRequested(by="ops", reason="wrong data", success=False))
    job = OutageJob()
    job._report(job.nodes[0])
    job.job = decisions.inherit(job.job, old.job)
    job.pass_time(1)
    assert job.nodes[0].lines[0].text == "this is a new job, after ops closed the job: wrong data"
