"""A node of a job without fault tolerance that has lost another member, or its daemon with it (No tolerance)."""

import pytest
from msgspec.structs import replace

from rdzv.node.agent.facts import DaemonAway, TimePassed, WorkersStarted
from rdzv.node.agent.model import Cause, Ended, JobWork
from rdzv.node.agent.orders import Exit, Stop
from rendezvousd.common.decisions import Decisions, Steered
from rendezvousd.common.exit_codes import RUN_AGAIN
from rendezvousd.common.model import Outcome
from tests.node.unit.agent.agent_node import LEASE_S, AgentSim, none, only

pytestmark = pytest.mark.smoke


def without_daemon(*, ends_with_loss=True, host_seat=2, **more):
    node = AgentSim(slots=1, ends_with_loss=ends_with_loss)
    node.opened()
    seat = replace(node.assignment(1), host_seat=host_seat)
    node.desired_state(seat, valid="r1", watermark=1, hosted_by="head", **more)
    node.receive(WorkersStarted(round_uid="r1"))
    node.receive(DaemonAway(text="refused"))
    return node


def after_failure(node, seconds):
    node.ended(0, 1)
    orders = node.gone()
    node.now += seconds
    return orders + node.receive(TimePassed())


def test_a_node_whose_workers_have_failed_exits_within_a_lease():
    end = only(after_failure(without_daemon(), LEASE_S), Exit)
    assert (end.code, "--max-restarts" in end.text) == (RUN_AGAIN, True)


def test_its_workers_train_on_until_they_fail():
    node = without_daemon()
    node.now += 3600
    assert none(node.receive(TimePassed()), Exit)
    assert only(after_failure(node, 0), Exit).code == RUN_AGAIN


STEERED = JobWork(decisions=Decisions(number=1, steered=Steered(min_nodes=2, max_nodes=2, max_restarts=1)))


@pytest.mark.parametrize("job", [{"ends_with_loss": False}, {"host_seat": 0}, {"work": STEERED}])
def test_other_jobs_wait_for_the_daemon(job):
    assert none(after_failure(without_daemon(**job), 10 * LEASE_S), Exit)


@pytest.mark.parametrize(("ends_with_loss", "by_node", "seconds"), [(True, "b", 3), (False, "b", 0), (True, "", 0)])
def test_workers_may_fail_by_themselves_after_the_loss_of_a_peer(ends_with_loss, by_node, seconds):
    node = AgentSim(slots=1, ends_with_loss=ends_with_loss)
    node.opened()
    node.seat(1)
    node.receive(WorkersStarted(round_uid="r1"))
    ended = Ended(outcome=Outcome.FAILED, exit_code=RUN_AGAIN, cause=Cause(kind="", node_uid=by_node))
    assert only(node.desired_state(ended, watermark=1), Stop).own_end_s == seconds
