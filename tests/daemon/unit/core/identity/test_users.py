"""Which users may join and control a job (Own jobs, Named job)."""

import pytest
from msgspec.structs import replace

from rendezvousd.core.errors import NotServed
from rendezvousd.core.events import NodeReported
from rendezvousd.core.hosting.served_job import Hosting
from rendezvousd.core.identity.founding import found
from rendezvousd.core.identity.instances import Instance, instance
from rendezvousd.core.identity.users import Caller
from rendezvousd.core.machine import step
from rendezvousd.core.membership.command import Command
from tests.support.job_sim import JobSim

ROOT, ALICE, BOB = 0, 1001, 1002


def with_user_of(report):
    """The name of a node is the uid of its user, or else it is on another host."""
    user = int(report.name) if report.name.isdecimal() else None
    return replace(report, user=user, is_admin=user == ROOT)


class UsersSim(JobSim):
    def deliver(self, report):
        super().deliver(with_user_of(report))


@pytest.mark.parametrize(("name", "joins"), [(f"0{ALICE}", True), (str(ROOT), True), ("far", True), (str(BOB), False)])
def test_own_jobs_admit_their_user_root_and_other_hosts(name, joins):
    sim = UsersSim("1:2")
    sim.run(str(ALICE))
    (node,) = sim.start(name)
    sim.report(node)
    assert (node.uid in sim.job.nodes, node.refused) == (joins, not joins)
    assert [Caller(uid).owns(sim.job.identity.users) for uid in (ALICE, BOB, None)] == [True, False, False]


@pytest.mark.parametrize("order", [1, -1])
def test_own_jobs_keep_their_nodes_whichever_returns_first_to_a_restarted_daemon(order):
    sim = UsersSim("2")
    nodes = sim.run(str(ALICE), str(ROOT))
    first, second = (with_user_of(node.state(sim.now)) for node in nodes[::order])
    job = step(found("run", first, uid="new", seed="", now=0.0, remembers=False), NodeReported(first), 0.0)
    assert instance(job, second, 0.0) is Instance.THIS
    assert set(step(job, NodeReported(second), 0.0).identity.users) == {ALICE, ROOT}


def test_own_jobs_leave_their_run_id_to_another_user_when_they_have_ended():
    sim = UsersSim("1")
    (node,) = sim.run(str(ALICE))
    first = sim.job.uid
    node.finish()
    sim.exchange(3)
    sim.wait(sim.spec.timing.lease_s)
    sim.join(str(BOB), age_s=3600.0)  # a launcher of the owner would get the outcome
    assert (sim.job.uid != first, sim.job.identity.users, sim.job.ending) == (True, (BOB,), None)


def test_a_named_job_needs_its_run_id_and_does_not_reveal_it():
    assert Hosting(run_id="node-a:29400", node="a").job_of("") == "node-a:29400"
    named = Hosting(run_id="private", node="a", is_named=True)
    assert named.job_of("private") == "private"
    with pytest.raises(NotServed, match="give its --rdzv-id") as refusal:
        named.job_of("")
    assert "private" not in str(refusal.value)


@pytest.mark.parametrize(
    ("own_run_id", "script", "gives_id", "joins"),
    [
        ("77-1a", "other", False, False),
        ("77-1a", "train", False, True),  # started through ssh
        ("77-1a", "other", True, True),
        ("", "other", False, True),  # no scheduler
    ],
)
def test_a_named_job_of_a_scheduler_refuses_another_script_without_its_id(own_run_id, script, gives_id, joins):
    hosting = Hosting(run_id="77", node="a", command=Command(script="train", own_run_id=own_run_id))
    assert (hosting.refusal(Command(script=script), gives_id=gives_id) == "") == joins
