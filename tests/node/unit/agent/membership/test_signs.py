"""What a node does while no daemon says that its round runs (Pause, Seat given away, Known success)."""

import math
import signal

import pytest

from rdzv.node.agent.facts import (
    DaemonAway,
    FirstNodeAnswered,
    MasterReached,
    MemberAsked,
    Signalled,
    TimePassed,
    WorkersLooked,
    WorkersStarted,
)
from rdzv.node.agent.membership import signs
from rdzv.node.agent.model import Ended, JobWork, Removed
from rdzv.node.agent.orders import AskFirstNode, Exit, LogLine, LookAtWorkers, PauseWorkers, Stop
from rdzv.node.agent.step import wakes_at
from rendezvousd.common.model import Outcome
from rendezvousd.common.paths import Paths
from tests.node.unit.agent.agent_node import GATHERING, AgentSim, none, only

pytestmark = pytest.mark.smoke
LINK = JobWork(link=Paths(node_name="first", key="key"))
AWAY = DaemonAway(text="no answer")


def without_daemon(*, is_first=False, work=LINK, **config):
    node = AgentSim(**config)
    node.opened()
    node.seat(1, master=is_first, work=work)
    node.receive(MasterReached(round_uid="r1"))
    node.receive(WorkersStarted(round_uid="r1"))
    assert none(node.orders, AskFirstNode, LookAtWorkers)
    node.receive(AWAY)
    return node


def wait(node, seconds, *, steps=lambda now: 0, saves=lambda now: False, each=lambda: None):
    """Let time pass, and answer the looks at the workers. Return all orders of that time."""
    before, end = len(node.orders), node.now + seconds
    while not node.agent.exited and node.now < end:
        node.now = max(node.now, min(wakes_at(node.agent) or end, node.now + 1, end))
        if LookAtWorkers("r1") in node.receive(TimePassed()):
            node.receive(WorkersLooked(round_uid="r1", steps=steps(node.now), is_saving=saves(node.now)))
        each()
    return node.orders[before:]


def answered(node, *, has_all=True, all_succeeded=False):
    at = node.now if has_all else None
    return node.receive(FirstNodeAnswered(round_uid="r1", all_asked_at=at, all_succeeded=all_succeeded))


def asked(node, *, has_succeeded=False):
    return node.receive(MemberAsked(round_uid="r1", group_rank=1, has_succeeded=has_succeeded))


def paused(**config):
    node = without_daemon(**config)
    assert none(wait(node, 44), PauseWorkers)
    assert only(wait(node, 2), PauseWorkers).is_on
    return node


def test_no_pause_without_a_link_or_while_there_are_signs():
    assert none(wait(without_daemon(work=JobWork()), 3600), PauseWorkers, AskFirstNode)
    assert none(wait(without_daemon(), 600, steps=lambda now: int(now / 40)), PauseWorkers)
    member, first = without_daemon(), without_daemon(is_first=True)
    assert none(wait(member, 3600, each=lambda: answered(member)), PauseWorkers)
    assert none(wait(first, 3600, each=lambda: asked(first)), PauseWorkers, AskFirstNode)


def test_an_answer_is_a_sign_only_if_all_members_lack_the_daemon():
    member = without_daemon()
    assert only(wait(member, 46, each=lambda: answered(member, has_all=False)), PauseWorkers).is_on
    first = without_daemon(is_first=True)
    asked(first)
    assert signs.answer(first.agent, "r1") == (first.now, False)
    assert signs.answer(first.agent, "r0") == (None, False)
    first.seat(1, work=LINK)
    assert signs.answer(first.agent, "r1") == (None, False)


def test_a_save_finishes_first():
    node = without_daemon()
    assert none(wait(node, 55, saves=lambda now: now > 140), PauseWorkers)
    assert only(wait(node, 1), PauseWorkers).is_on


@pytest.mark.parametrize("sign", [answered, lambda node: node.seat(1, master=False, work=LINK)])
def test_paused_workers_go_on_after_a_sign(sign):
    orders = sign(paused())
    assert not only(orders, PauseWorkers).is_on
    assert none(orders, Stop)


def test_paused_workers_stop_as_usual_if_no_later_round_has_begun():
    orders = paused().desired_state(GATHERING, watermark=1)
    assert not only(orders, PauseWorkers).is_on
    assert (only(orders, Stop).signal, only(orders, Stop).grace_s) == (signal.SIGTERM, 30)
    assert orders.index(only(orders, PauseWorkers)) < orders.index(only(orders, Stop))


@pytest.mark.parametrize(
    "news",
    [
        lambda node: node.desired_state(GATHERING, valid="r2", watermark=2),
        lambda node: node.desired_state(Removed(by="alice", reason="", exit_code=92), watermark=1),
        lambda node: node.receive(DaemonAway(text="", later_round=2)),
        lambda node: node.receive(Signalled(signal=signal.SIGTERM)),
        lambda node: wait(node, 601),
    ],
)
def test_paused_workers_get_no_chance_to_save_unless_the_node_has_its_seat(news):
    orders = news(paused())
    assert only(orders, Stop).signal == signal.SIGKILL
    assert none(orders, PauseWorkers)


def test_a_node_that_is_paused_for_the_join_timeout_may_run_again():
    node = paused()
    wait(node, 601)
    assert only(node.gone(), Exit).code == 91


def test_workers_that_were_never_paused_are_killed_too_if_their_seat_is_given_away():
    assert only(without_daemon().desired_state(GATHERING, valid="r2", watermark=2), Stop).signal == signal.SIGKILL


def finished(**config):
    node = without_daemon(**config)
    node.ended(0)
    node.ended(1)
    node.gone()
    return node


def end_of(orders):
    end = only(orders, Exit)
    return end.code, end.is_outcome


def test_a_node_that_cannot_find_out_exits_with_91_and_without_an_outcome():
    node = finished()
    assert none(wait(node, 3000, each=lambda: answered(node)), Exit), "the others still work"
    assert none(wait(node, 599), Exit)
    assert end_of(wait(node, 2)) == (91, False)


def test_the_link_carries_the_success_to_all_members():
    member, first = finished(), finished(is_first=True)
    assert only(wait(member, 1), AskFirstNode).has_succeeded
    wait(first, 100, each=lambda: asked(first))
    assert not signs.answer(first.agent, "r1")[1]
    assert none(asked(first, has_succeeded=True), Exit), "the members must hear of it"
    assert signs.answer(first.agent, "r1")[1]
    assert end_of(wait(first, 5)) == (0, True)
    answered(member, all_succeeded=True)
    assert end_of(wait(member, 60)) == (0, True)


def test_the_exit_barrier_gives_0_and_no_outcome():
    assert end_of(wait(finished(work=JobWork(), exit_barrier_timeout_s=300.0), 61)) == (0, False)


def with_store(kept_s):
    return JobWork(link=LINK.link, store_kept_s=kept_s)


@pytest.mark.parametrize("barrier_s", [None, 5.0])
@pytest.mark.parametrize(("kept_s", "waits_s", "code"), [(665.0, 665, 0), (math.inf, 600, 92)])
def test_recorded_end_no_0_while_the_same_command_would_get_the_store(kept_s, waits_s, code, barrier_s):
    node = finished(work=with_store(kept_s), exit_barrier_timeout_s=barrier_s)
    answered(node, all_succeeded=True)
    assert "a daemon must record its end" in only(node.receive(AWAY), LogLine).text
    assert none(wait(node, waits_s - 1), Exit)
    assert end_of(wait(node, 2)) == (code, code == 0)


def test_recorded_end_a_daemon_that_returns_ends_the_wait():
    node = finished(work=with_store(math.inf))
    answered(node, all_succeeded=True)
    wait(node, 300)
    ended = Ended(outcome=Outcome.SUCCEEDED, exit_code=0, cause=None, may_exit=True)
    assert end_of(node.desired_state(ended, watermark=1)) == (0, True)


def test_recorded_end_an_outage_counts_from_its_beginning():
    node = without_daemon(work=with_store(665.0))
    wait(node, 3600, each=lambda: answered(node))
    node.ended(0)
    node.ended(1)
    node.gone()
    answered(node, all_succeeded=True)
    assert end_of(wait(node, 61)) == (0, True)


def test_recorded_end_a_failure_waits_too():
    node = without_daemon(work=with_store(665.0))
    node.ended(0, 7)
    node.ended(1)
    node.gone()
    assert none(wait(node, 664), Exit)
    assert end_of(wait(node, 2)) == (7, False)
