"""Which launchers are one job, from their command lines and environments (One command)."""

from __future__ import annotations

import shlex
from dataclasses import asdict

import pytest
from msgspec.structs import replace

from rdzv.node.cli import nesting
from rdzv.node.cli.options import UsageError, parse
from rdzv.node.cli.rdzv_conf import parse_rdzv_conf
from rendezvousd.common.model import WorkerGroupPhase
from rendezvousd.core.errors import NotServed
from rendezvousd.core.hosting.served_job import Hosting
from rendezvousd.core.membership.command import NOT_RUN, Command
from rendezvousd.core.membership.seating import is_stranger
from rendezvousd.core.status.explain import explain_spare
from tests.support.job_sim import JobSim

pytestmark = pytest.mark.smoke

SLURM = {"SLURM_JOB_ID": "7", "PET_RDZV_ENDPOINT": "head"}
STEP = {**SLURM, "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "2"}


def options(line, env):
    return parse(["--no-python", *shlex.split(line)], env)


def command(line, env=SLURM):
    return Command(**asdict(options(f"--nnodes=1:2 {line}", env).command))


@pytest.mark.parametrize(
    ("first", "second", "one_job"),
    [
        (command("a --lr 1"), command("./a --lr 1"), True),
        (command("a"), command("b"), False),
        (command("one/a"), command("two/a"), False),
        (command("a --lr 1"), command("a --lr 2"), False),
        (command("a --rank 8"), command("a --rank 16"), False),
        (command("a --node_rank 0 dist.machine_rank=0"), command("a --node_rank 1 dist.machine_rank=1"), True),
        (command("a n1", STEP), command("a n2", STEP), True),
        (command("a n1", STEP), command("a n1"), True),
        (command("a", STEP), command("b", STEP), False),
        (command("a 1", STEP), command("a 2", {**STEP, "SLURM_STEP_ID": "1"}), False),
        (command("--rdzv-id=x a"), command("--rdzv-id=x b"), True),
        (command("--role=actor a"), command("--role=learner b"), True),
        (command("a 1", {}), command("a 2", {}), False),
        (command("--node-rank=0 a 1", {}), command("--node-rank=1 a 2", {}), True),
        (command("--node-rank=0 a", {}), command("--node-rank=1 b", {}), False),
        (command("--rdzv-endpoint=head a 1", {}), command("--rdzv-endpoint=head a 2", {}), True),
    ],
)
def test_one_command_is_one_job(first, second, one_job):
    sim = JobSim("2")
    sim.join("a", command=first)
    (node,) = sim.start("b", command=second)
    sim.report(node)
    assert (node.uid in sim.job.nodes, node.refused) == (one_job, not one_job)
    assert bool(Hosting(command=first).refusal(second)) != one_job


def finish(sim, nodes):
    for node in nodes:
        node.finish()
        sim.report(node)


def test_another_command_does_not_get_the_outcome_of_a_job_that_ended_while_it_started():
    sim = JobSim("1")
    finish(sim, sim.run("a", command=command("a")))
    (late,) = sim.start("b", command=command("b"), age_s=5.0)
    sim.report(late)
    assert "then a new one starts" in sim.outside[late.uid]


@pytest.mark.parametrize(
    ("members", "spare", "succeeds"),
    [
        (("a", "a"), "elsewhere/a", True),
        (("a", "a"), "b", False),
        (("a 1", "a 1"), "a 2", False),
        (("a 1", "a 2"), "a 3", True),
        (("a", "b"), "b", True),
    ],
)
def test_a_spare_succeeds_only_if_a_node_ran_its_command(members, spare, succeeds):
    sim = JobSim("2")
    *nodes, last = (
        sim.join(f"n{i}", command=command(f"--rdzv-id=x {it}"))[0] for i, it in enumerate((*members, spare))
    )
    sim.exchange()
    finish(sim, nodes)
    end = sim.desired_state(last)
    assert end == sim.ending if succeeds else (end.exit_code, end.reason) == (2, NOT_RUN)


def test_several_nodes_meet_at_torchruns_default_unless_they_are_on_several_hosts():
    assert list(map(str, options("--nnodes=1:4 a", {}).endpoints)) == ["127.0.0.1:29500"]
    assert list(map(str, options("--nnodes=2 --master_port=5 a", {}).endpoints)) == ["127.0.0.1:5"]
    with pytest.raises(UsageError, match="on 4 hosts, so it needs an endpoint"):
        options("--nnodes=1:4 a", {"SLURM_STEP_NUM_NODES": "4"})


@pytest.mark.parametrize("text", ["'timeout=9,grow=now'", '"timeout=9","grow=now"', "timeout='9',grow='now'"])
def test_quotes_that_no_shell_has_removed_are_ignored(text):
    assert parse_rdzv_conf(text) == parse_rdzv_conf("timeout=9,grow=now")


def test_a_nested_launcher_keeps_only_the_variables_that_its_worker_has_changed():
    worker = {"RENDEZVOUSD_ROUND_UID": "r", "RENDEZVOUSD_RUN_ID": "outer", "RENDEZVOUSD_ENDPOINT": "head:29400"}
    job = {"PET_RDZV_ENDPOINT": "head", "PET_NNODES": "4", "MASTER_ADDR": "n", "RENDEZVOUSD_TOKEN": "worker.a.b"}
    env = {**nesting.marked(worker | job), "PET_NNODES": "2"}
    assert nesting.leave_outer_job(env) == "outer"
    assert env == {**worker, "PET_NNODES": "2"}
    nesting.check_own_job(options("--rdzv-endpoint=head --rdzv-id=inner a", env), "outer", env)
    with pytest.raises(UsageError, match="nested in a worker of job 'outer'"):
        nesting.check_own_job(options("--rdzv-endpoint=10.0.0.1 --rdzv-id=outer a", env), "outer", env)


def runs(line):
    return {"command": command(f"--rdzv-id=x {line}"), "entry": line}


def test_strangers_last_a_spare_with_another_command_is_told_and_gets_the_last_seat():
    sim = JobSim("2")
    a, b = sim.run("a", "b", **runs("train"))
    (stranger,), (spare,) = sim.join("stranger", **runs("eval")), sim.join("spare", **runs("train"))
    lines = [explain_spare(sim.job, sim.now, node=sim.job.nodes[it.uid]) for it in (stranger, spare)]
    assert ["comes last, because no member runs its script" in line for line in lines] == [True, False]
    for lost, members in ((b, {"a", "spare"}), (a, {"spare", "stranger"})):
        sim.kill(lost)
        sim.exchange()
        sim.wait(sim.spec.timing.last_call_s)
        sim.exchange()
        assert {seat.name for seat in sim.job.running.seats} == members


def test_a_spare_for_one_of_several_commands_is_no_stranger():
    sim = JobSim("2")
    sim.join("a", **runs("actor"))
    sim.run("b", **runs("learner"))
    (spare,) = sim.join("spare", **runs("learner"))
    assert not is_stranger(sim.job, sim.job.nodes[spare.uid])


def report_of_member(host_seat, phase=WorkerGroupPhase.RUNNING):
    sim = JobSim("1")
    (node,) = sim.run("b")
    report = node.state(sim.now)
    group = report.worker_group
    return replace(
        report, worker_group=replace(group, phase=phase, assignment=replace(group.assignment, host_seat=host_seat))
    )


def test_no_leftover_joins_the_daemon_of_another_command():
    old, report = Hosting(command=command("a lr=1")).command_digest, report_of_member(host_seat=1)
    assert Hosting(command=command("a lr=2")).is_leftover(old, report)
    assert not Hosting(command=command("./a lr=1")).is_leftover(old, report)
    assert not Hosting(command=command("a lr=2")).is_leftover("", report)
    assert not Hosting().is_leftover(old, report)
    assert not Hosting(command=command("a lr=2")).is_leftover(old, replace(report, command=command("a lr=2")))


@pytest.mark.parametrize(("host_seat", "phase"), [(0, WorkerGroupPhase.RUNNING), (1, WorkerGroupPhase.SUCCEEDED)])
def test_a_new_command_ends_no_workers_that_can_finish_without_their_host(host_seat, phase):
    with pytest.raises(NotServed, match="now runs another command"):
        Hosting(command=command("b")).is_leftover("other", report_of_member(host_seat, phase))
