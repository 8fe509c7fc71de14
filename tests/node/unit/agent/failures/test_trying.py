"""When a node tries again and when it does not: failures at start, permanent failures, and their kinds."""

from __future__ import annotations

import pytest

from rdzv.node.agent.facts import LeaveRequested, SpawnFailed, TimePassed, WorkerEnded
from rdzv.node.agent.failures.backoff import PAUSE_MAX_S
from rdzv.node.agent.orders import Exit, LogLine, OpenStore
from rdzv.node.agent.step import report, wakes_at
from rendezvousd.common.model import NO_RETRY, OOM
from tests.node.unit.agent.agent_node import GATHERING, AgentSim, none, only

pytestmark = pytest.mark.smoke


def fail(node: AgentSim, *, after_s: float = 0.2, code: int = 1, signal: int = 0, kind: str = "") -> None:
    """Let the running round fail `after_s` after its start."""
    node.now += after_s
    uid = node.worker_group.round_uid
    node.receive(WorkerEnded(round_uid=uid, local_rank=0, exit_code=code, signal=signal, at=node.now, kind=kind))
    node.gone()


def pauses(node: AgentSim, times: int, **how: object) -> list[float]:
    """Return how long the node waits before it offers again, after each of `failures` failures in a row."""
    waited = []
    for number in range(1, times + 1):
        node.running(number)
        fail(node, **how)  # type: ignore[arg-type]
        node.desired_state(GATHERING, watermark=number)
        began = node.now
        if node.agent.offer is None:
            at = wakes_at(node.agent)
            assert at is not None
            node.now = at - 0.01
            assert none(node.receive(TimePassed()), OpenStore)
            node.now = at
            assert len([order for order in node.receive(TimePassed()) if isinstance(order, OpenStore)]) == 1
            assert wakes_at(node.agent) is None or wakes_at(node.agent) > at  # type: ignore[operator]
        waited.append(node.now - began)
    return waited


def budget(node: AgentSim, left: int) -> AgentSim:
    node.max_restarts = 1 + left  # the node's assignments are of restart 1
    return node


def test_workers_that_fail_at_once_are_started_after_growing_pauses() -> None:
    node = budget(AgentSim(), 100)
    assert pauses(node, 8) == pytest.approx([0, 1, 2, 4, 8, 16, 16, 16])
    texts = [order.text for order in node.orders if isinstance(order, LogLine) and "in a row" in order.text]
    assert texts[1] == "waiting 2 s: the workers failed within a second, 3 times in a row"
    assert PAUSE_MAX_S < 30, "the daemon frees the seat of a node without an offer after this time"


def test_workers_that_cannot_be_started_count_too() -> None:
    node = budget(AgentSim(), 100)
    for number in (1, 2):
        node.running(number)
        node.receive(SpawnFailed(round_uid=node.worker_group.round_uid, local_rank=1, text="no such program"))
        node.gone()
    assert wakes_at(node.agent) == node.now + 1


@pytest.mark.parametrize("how", [{"after_s": 1.5}, {"signal": 9, "code": 0}])
def test_a_failure_during_training_or_from_outside_causes_no_pause(how: dict[str, float]) -> None:
    assert pauses(budget(AgentSim(), 100), 5, **how) == [0] * 5


def test_a_round_that_lasted_resets_the_count() -> None:
    node = budget(AgentSim(), 100)
    assert pauses(node, 2) == [0, 1]
    node.running(3)
    fail(node, after_s=50)
    node.desired_state(GATHERING, watermark=3)
    node.running(4)
    fail(node)
    assert node.agent.offer is not None


def test_there_is_no_pause_after_the_last_try_and_a_pause_delays_no_exit() -> None:
    node = budget(AgentSim(), 0)
    node.running(1)
    fail(node)
    node.running(2)
    fail(node)
    assert not [order for order in node.orders if isinstance(order, LogLine) and "in a row" in order.text]
    node = budget(AgentSim(), 100)
    for number in (1, 2):
        node.running(number)
        fail(node)
    assert node.agent.failures.pause_until > node.now
    assert only(node.receive(LeaveRequested(signal=15, reason="SIGTERM")), Exit).code == 143


@pytest.mark.parametrize(("kind", "code", "signal"), [(NO_RETRY, 2, 0), (OOM, 0, 9)])
def test_the_kind_of_a_failure_is_reported(kind: str, code: int, signal: int) -> None:
    node = AgentSim().running()
    fail(node, code=code, signal=signal, kind=kind)
    worker_group = report(node.agent).worker_group
    assert worker_group is not None
    assert worker_group.failures[0].kind == kind
