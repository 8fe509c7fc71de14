"""What a node does next. These tests use no event loop, no clock and no processes."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rdzv.node.agent.facts import (
    DaemonAway,
    DesiredStateReceived,
    MasterReached,
    MasterUnreachable,
    SpawnFailed,
    StoreFailed,
    StoreLost,
    TimePassed,
    WorkerEnded,
    WorkersStarted,
)
from rdzv.node.agent.model import Cause, Ended, Waiting
from rdzv.node.agent.orders import (
    DropStore,
    Exit,
    LogLine,
    OpenStore,
    Order,
    ReachMaster,
    SendReport,
    Spawn,
    Stop,
    Topic,
)
from rdzv.node.agent.step import report, wakes_at
from rendezvousd.common.exit_codes import RUN_AGAIN
from rendezvousd.common.model import Outcome, WaitReason, WorkerGroupPhase
from tests.node.unit.agent.agent_node import GATHERING, AgentSim, none, only

pytestmark = pytest.mark.smoke

# ------------------------------------------------------------------------------------------------ offers


def test_a_store_is_opened_before_the_daemon_replies_and_offered_when_it_is_bound() -> None:
    node = AgentSim()
    assert node.last == [OpenStore("n-1")]
    assert report(node.agent).offer is None
    sent = only(node.opened(), SendReport)
    assert sent.at_once
    assert (sent.report.offer.offer_id, sent.report.offer.after, sent.report.offer.port) == ("n-1", "", 4000)  # type: ignore[union-attr]


def test_a_latecomer_offers_again_when_it_learns_of_a_round_without_it() -> None:
    node = AgentSim()
    node.opened()
    orders = node.desired_state(Waiting(reason=WaitReason.SPARE), valid="r7", watermark=7)
    assert DropStore("n-1") in orders
    assert OpenStore("n-2") in orders
    assert report(node.agent).offer is None
    node.opened()
    assert report(node.agent).offer.after == "r7"  # type: ignore[union-attr]
    assert none(node.desired_state(Waiting(reason=WaitReason.SPARE), valid="", watermark=7), OpenStore, DropStore)
    assert OpenStore("n-3") in node.desired_state(Waiting(reason=WaitReason.SPARE), valid="r8", watermark=8)


def test_there_is_no_offer_while_a_process_of_the_last_round_is_alive() -> None:
    node = AgentSim().running()
    assert none(node.desired_state(GATHERING, watermark=1), OpenStore)
    node.ended(0, signal=15)
    assert none(node.ended(1, signal=15), OpenStore)
    assert only(node.gone(), OpenStore) == OpenStore("n-2")
    assert node.agent.offer is not None
    assert node.agent.offer.after == "r1"


def test_the_store_of_a_round_exists_until_the_round_is_over_and_the_workers_have_ended() -> None:
    node = AgentSim().running()
    node.ended(1, 3)
    assert none(node.gone(), DropStore), "peers may still use it"
    assert OpenStore("n-2") in node.orders
    assert only(node.desired_state(GATHERING, watermark=1), DropStore) == DropStore("n-1")


def test_nodes_that_do_not_host_the_round_drop_the_store_that_they_offered() -> None:
    node = AgentSim()
    node.opened()
    assert DropStore("n-1") in node.seat(1, master=False)
    assert report(node.agent).offer is None


def test_opening_a_store_is_retried_a_limited_number_of_times() -> None:
    node = AgentSim()
    assert node.agent.offer is not None
    node.receive(StoreFailed(offer_id=node.agent.offer.offer_id, text="no port free"))
    for _ in range(30):
        assert node.agent.offer is not None
        orders = node.receive(StoreFailed(offer_id=node.agent.offer.offer_id, text="no port free"))
        assert wakes_at(node.agent) == node.now + 1
        assert none(orders, OpenStore, Exit)
        node.now += 1
        node.receive(TimePassed())
    assert only(node.orders, LogLine).topic is Topic.WARN
    assert node.agent.offer is not None
    node.receive(StoreFailed(offer_id=node.agent.offer.offer_id, text="no port free"))
    assert only(node.orders, Exit).code == RUN_AGAIN
    assert "no port free" in only(node.orders, Exit).text


def test_a_store_that_dies_again_and_again_is_given_up_too() -> None:
    node = AgentSim()
    for _ in range(40):
        if node.agent.offer is not None:
            node.opened()
            node.receive(StoreLost(offer_id="", text="no torch"))
        node.now += 1
        node.receive(TimePassed())
    assert "no torch" in only(node.orders, Exit).text


def test_a_lost_store_is_replaced_and_offered_under_a_new_name() -> None:
    node = AgentSim()
    node.opened()
    orders = node.receive(StoreLost(offer_id="", text="killed"))
    assert only(orders, OpenStore) == OpenStore("n-2")
    assert only(orders, SendReport).report.offer is None


def test_a_store_that_a_lost_daemon_may_have_used_is_not_offered_to_another_one() -> None:
    node = AgentSim()
    node.opened()
    node.desired_state(GATHERING, daemon_id="one")
    only(node.receive(DaemonAway(text="it ended the stream")), SendReport)
    assert report(node.agent).offer is None, "until it is known which daemon replies"
    again = only(node.desired_state(GATHERING, daemon_id="one"), SendReport)
    assert again.report.offer is not None
    assert (again.at_once, again.report.offer.offer_id) == (True, "n-1")
    node.receive(DaemonAway(text="it ended the stream"))
    orders = node.desired_state(GATHERING, daemon_id="two", term="t2")
    assert [type(order) for order in orders if not isinstance(order, LogLine)] == [SendReport, DropStore, OpenStore]
    assert only(orders, DropStore).offer_id == "n-1"
    offered = only(node.opened(), SendReport).report.offer
    assert offered is not None
    assert offered.offer_id == "n-2"


def test_a_store_that_no_daemon_can_know_is_offered_to_the_first_that_replies() -> None:
    node = AgentSim()
    node.receive(DaemonAway(text="no connection"))
    node.opened()
    assert report(node.agent).offer is not None
    assert none(node.desired_state(GATHERING, daemon_id="one"), DropStore)


# ------------------------------------------------------------------------------------------------ a seat


def test_the_host_of_the_round_starts_at_once_and_the_others_check_the_store_first() -> None:
    host = AgentSim()
    host.opened()
    assert only(host.seat(1), Spawn).assignment.round_uid == "r1"
    peer = AgentSim()
    peer.opened()
    orders = peer.seat(1, master=False)
    assert only(orders, ReachMaster) == ReachMaster(round_uid="r1", addr="10.0.0.1", port=4000, own_port=4000)
    assert none(orders, Spawn)
    assert only(orders, SendReport).report.worker_group.alive == 0  # type: ignore[union-attr]
    assert only(peer.receive(MasterReached(round_uid="r1")), Spawn).assignment.first_rank == 2
    assert none(peer.receive(MasterReached(round_uid="r1")), Spawn)


def test_an_unreachable_store_is_reported_and_no_worker_starts() -> None:
    node = AgentSim()
    node.opened()
    node.seat(1, master=False)
    orders = node.receive(MasterUnreachable(round_uid="r1", text="cannot reach 10.0.0.1:4000"))
    worker_group = only(orders, SendReport).report.worker_group
    assert worker_group is not None
    assert (worker_group.phase, worker_group.alive, worker_group.master_unreachable) == (
        WorkerGroupPhase.STOPPED,
        0,
        True,
    )
    assert none(node.orders, Spawn)
    assert OpenStore("n-2") in orders


def test_a_host_that_has_lost_the_store_of_the_round_reports_it() -> None:
    node = AgentSim()
    node.opened()
    node.receive(StoreLost(offer_id="n-1", text="killed"))
    orders = node.seat(1, master=False, rank=0)
    assert only(orders, SendReport).report.worker_group.store_lost  # type: ignore[union-attr]
    assert none(node.orders, Spawn)


def test_a_repeated_assignment_changes_nothing() -> None:
    node = AgentSim().running()
    desired_state = node.agent.desired_state
    assert desired_state is not None
    assert node.receive(DesiredStateReceived(desired_state=desired_state)) == []
    assert node.receive(DesiredStateReceived(desired_state=replace(desired_state, explain="round 1 runs"))) == []


def test_an_older_message_of_the_same_term_is_ignored_and_a_new_term_is_not() -> None:
    node = AgentSim().running()
    desired_state = node.agent.desired_state
    assert desired_state is not None
    old = replace(desired_state, revision=desired_state.revision - 1, active_round_uid="", status=GATHERING)
    assert node.receive(DesiredStateReceived(desired_state=old)) == []
    assert (
        only(node.receive(DesiredStateReceived(desired_state=replace(old, term="t2", revision=1))), Stop).signal == 15
    )
    assert report(node.agent).resumed


def test_a_round_that_breaks_before_any_worker_started_starts_none() -> None:
    node = AgentSim()
    node.opened()
    node.seat(1, master=False)
    orders = node.desired_state(GATHERING, watermark=1)
    assert none(orders, Stop)
    assert node.worker_group.phase is WorkerGroupPhase.STOPPED
    assert node.receive(MasterReached(round_uid="r1")) == []


def test_the_next_round_waits_until_the_last_has_ended() -> None:
    node = AgentSim().running()
    assert none(node.seat(2, master=False), ReachMaster, Spawn)
    assert none(node.ended(0, signal=15), ReachMaster)
    assert only(node.gone(), ReachMaster).round_uid == "r2"


# ------------------------------------------------------------------------------------------------ the end of a round


def test_a_failure_is_reported_before_the_other_workers_stop_and_until_the_next_round() -> None:
    node = AgentSim().running()
    sent, stop = node.ended(1, 3)
    assert isinstance(sent, SendReport)
    assert sent.at_once
    worker_group = sent.report.worker_group
    assert worker_group is not None
    assert (
        worker_group.phase,
        worker_group.alive,
        worker_group.failures[0].rank,
        worker_group.failures[0].exit_code,
    ) == (WorkerGroupPhase.FAILED, 1, 1, 3)
    assert stop == Stop(round_uid="r1", signal=15, grace_s=30, next_round=True, save_s=30)
    node.ended(0, signal=15)
    assert len(node.worker_group.failures) == 1, "it was stopped on request"
    sent = only(node.gone(), SendReport)
    assert sent.report.worker_group.alive == 0  # type: ignore[union-attr]
    node.desired_state(GATHERING, watermark=1)
    node.opened()
    assert report(node.agent).worker_group.failures  # type: ignore[union-attr]
    node.seat(2)
    assert not report(node.agent).worker_group.failures  # type: ignore[union-attr]


def test_the_earliest_failure_comes_first_in_any_order_of_arrival() -> None:
    node = AgentSim().running()
    node.now = 110
    node.ended(0, 1, at=109.5)
    node.ended(1, 7, at=109.4)
    assert [f.exit_code for f in node.worker_group.failures] == [7, 1]


def test_a_failure_just_before_a_requested_stop_is_still_a_failure() -> None:
    node = AgentSim().running()
    node.now = 110
    node.desired_state(GATHERING, watermark=1)
    node.ended(0, 1, at=109.9)
    assert node.worker_group.phase is WorkerGroupPhase.FAILED
    node.ended(1, 1, at=110.1)
    assert len(node.worker_group.failures) == 1


def test_exit_code_0_after_a_requested_stop_is_no_success() -> None:
    node = AgentSim().running()
    node.desired_state(GATHERING, watermark=1)
    node.ended(0)
    node.ended(1)
    node.gone()
    assert node.worker_group.phase is WorkerGroupPhase.STOPPED


@pytest.mark.parametrize("finished", [True, False])
def test_a_worker_that_loses_a_peer_which_has_finished_is_alone(finished: bool) -> None:
    node = AgentSim().running()
    if finished:
        node.ended(1)
    node.receive(WorkerEnded(round_uid="r1", local_rank=0, exit_code=1, signal=0, at=node.now, victim=True))
    assert [failure.kind for failure in node.worker_group.failures] == ["alone" if finished else ""]


def test_long_texts_are_cut_between_characters_and_marked_as_cut() -> None:
    node = AgentSim().running()
    text = "first line\n" + "ü" * 1_000_000 + "\nValueError: last line"
    node.receive(WorkerEnded(round_uid="r1", local_rank=0, exit_code=1, signal=0, at=node.now, text=text))
    cut = node.worker_group.failures[0].text
    assert len(cut.encode()) <= 8192
    assert cut.startswith("first line")
    assert cut.endswith("ValueError: last line")
    assert "bytes cut" in cut


def test_only_the_first_failures_are_reported() -> None:
    node = AgentSim(slots=64).running()
    for rank in range(64):
        node.ended(rank, 1, at=99.0 + rank / 100)
    assert [f.local_rank for f in node.worker_group.failures] == list(range(8))


def test_a_worker_that_cannot_be_started_is_a_failure() -> None:
    node = AgentSim()
    node.opened()
    node.seat(1)
    orders = node.receive(SpawnFailed(round_uid="r1", local_rank=1, text="exec: no such file"))
    assert only(orders, Stop).round_uid == "r1"
    assert node.worker_group.failures[0].kind == "spawn"


def test_a_lost_store_stops_a_running_round_and_is_reported() -> None:
    node = AgentSim().running()
    orders = node.receive(StoreLost(offer_id="", text="killed"))
    assert only(orders, SendReport).report.worker_group.store_lost  # type: ignore[union-attr]
    only(orders, Stop)


def test_a_host_that_cannot_serve_any_store_leaves_the_job() -> None:
    node = AgentSim().running()
    only(node.receive(StoreLost(offer_id="", text="ImportError: no torch", unusable=True)), Stop)
    left = only(node.gone(), Exit)
    assert left.code == RUN_AGAIN
    assert left.text == "left the job: this host cannot serve a bootstrap store: ImportError: no torch"


def test_a_finished_node_keeps_its_store_and_runs_again_when_the_round_breaks() -> None:
    node = AgentSim().running()
    node.ended(0)
    orders = node.ended(1)
    assert only(orders, SendReport).report.worker_group.phase is WorkerGroupPhase.SUCCEEDED  # type: ignore[union-attr]
    assert none(node.gone(), DropStore, OpenStore, Exit)
    orders = node.desired_state(GATHERING, watermark=1)
    assert DropStore("n-1") in orders
    assert OpenStore("n-2") in orders
    node.opened()
    only(node.seat(2), Spawn)


# ------------------------------------------------------------------------------------------------ what people see


FAILED = Cause(kind="WORKER_FAILED", text="rank 0 exited with code 3")


def causes(orders: list[Order]) -> list[str]:
    return [order.text for order in orders if isinstance(order, LogLine) and order.topic is Topic.CAUSE]


def failed(*, waits: bool) -> AgentSim:
    """Return a node whose worker failed in round 1, with a store for the next one. `waits`: why the daemon lets it
    wait."""
    node = AgentSim().running()
    node.ended(0, 3)
    node.gone()
    if waits:
        assert causes(node.desired_state(GATHERING, watermark=1, cause=FAILED)) == [f"round 1 is over: {FAILED.text}"]
    node.opened()
    return node


def test_why_a_round_broke_is_printed_once_even_if_the_next_one_starts_at_once() -> None:
    printed = [f"round 1 is over: {FAILED.text}"]
    for waits in (True, False):
        node = failed(waits=waits)
        assert causes(node.seat(2, cause=FAILED)) == ([] if waits else printed)
        assert causes(node.seat(2, cause=FAILED)) == []
        assert causes(node.orders) == printed


def test_a_lost_node_that_returns_during_the_next_round_prints_that_it_was_lost() -> None:
    lost = Cause(kind="NODE_LOST", node_uid="n", text="node a was lost: silent for 5 s")
    spare = Waiting(reason=WaitReason.SPARE)
    node = AgentSim().running()
    assert causes(node.desired_state(spare, valid="r2", watermark=2, cause=lost)) == [f"round 1 is over: {lost.text}"]
    node = AgentSim().running()
    assert not causes(node.desired_state(spare, valid="r3", watermark=3, cause=FAILED)), "this is about round 2"


def test_why_a_round_broke_is_printed_again_when_the_next_one_breaks_for_the_same_reason() -> None:
    node = failed(waits=True)
    for number in (2, 3):
        assert causes(node.seat(number, cause=FAILED)) == []
        node.receive(WorkersStarted(round_uid=f"r{number}"))
        assert causes(node.seat(number, cause=FAILED)) == [], (
            "while the round runs, this is still the cause of the one before"
        )
        node.ended(0, signal=9)
        node.gone()
        waiting = node.desired_state(GATHERING, watermark=number, cause=FAILED)
        assert causes(waiting) == [f"round {number} is over: {FAILED.text}"]
        assert causes(node.desired_state(GATHERING, watermark=number, cause=FAILED)) == []
        node.opened()


def test_requests_that_were_not_met_are_printed_once_on_each_node() -> None:
    notice = "a, b asked for --node-rank=0; a has it"
    for master in (True, False):
        node = AgentSim()
        node.opened()
        printed = [order for order in node.seat(1, master=master, notice=notice) if isinstance(order, LogLine)]
        assert [(it.topic, it.text) for it in printed[:1]] == [(Topic.WARN, notice)]
        again = [order for order in node.seat(1, master=master, notice=notice) if isinstance(order, LogLine)]
        assert again == []


def test_a_cause_with_more_details_is_printed_again() -> None:
    node = failed(waits=True)
    more = replace(FAILED, text=f"{FAILED.text}; node a sits out for 5 s: its workers keep failing")
    assert causes(node.desired_state(GATHERING, watermark=1, cause=more)) == [f"round 1 is over: {more.text}"]
    assert causes(node.desired_state(GATHERING, watermark=1, cause=more)) == []


def test_a_node_that_has_succeeded_exits_with_0_after_the_exit_barrier_timeout() -> None:
    node = AgentSim(exit_barrier_timeout_s=7.0).running()
    node.ended(0)
    node.ended(1)
    node.gone()
    assert (node.agent.exited, wakes_at(node.agent)) == (False, node.now + 7)
    node.now += 7
    (end,) = [order for order in node.receive(TimePassed()) if isinstance(order, Exit)]
    assert (end.code, end.is_outcome) == (0, False)
    assert end.text.endswith("others still run after 7 s (--exit-barrier-timeout)")


def test_a_spare_leaves_when_no_seat_becomes_free_in_time() -> None:
    spare = Waiting(reason=WaitReason.SPARE)
    node = AgentSim()
    node.agent = replace(node.agent, config=replace(node.agent.config, spare_timeout_s=60.0))
    node.opened()
    node.desired_state(spare, valid="r1", watermark=1, explain="it runs")
    node.now += 50
    node.desired_state(GATHERING, watermark=1)  # a seat may become free ...
    node.desired_state(spare, valid="r2", watermark=2, explain="it runs")  # ... for another node
    node.now += 59
    node.desired_state(spare, valid="r2", watermark=2, explain="it runs")
    assert wakes_at(node.agent) == node.now + 1
    node.now += 1
    (end,) = [order for order in node.receive(TimePassed()) if isinstance(order, Exit)]
    assert (end.code, end.text) == (
        RUN_AGAIN,
        "left the job: no seat became free within 60 s (spare_timeout): it runs",
    )


@pytest.mark.parametrize("status", [GATHERING, Ended(outcome=Outcome.FAILED, exit_code=1)])
def test_a_node_that_waits_for_its_own_workers_prints_when_they_are_killed(status: Waiting | Ended) -> None:
    node = AgentSim().running()
    node.ended(0, 3)
    node.now += 10
    waits = [order.text for order in node.desired_state(status, watermark=1) if isinstance(order, LogLine)]
    assert waits == [f"waiting for the workers to stop, SIGKILL in {node.agent.config.stop_grace_s - 10:.0f} s"]


def test_a_node_warns_once_that_the_daemon_cannot_store_a_change() -> None:
    node = AgentSim().running()
    for trouble, count in (("full for 1 s", 1), ("full for 2 s", 0), ("", 0), ("full again", 1)):
        lines = [it.text for it in node.seat(1, write_trouble=trouble) if isinstance(it, LogLine)]
        assert lines == [f"the job waits until the daemon can store a change: {trouble}"] * count


@pytest.mark.parametrize(("exit_code", "own_code"), [(0, 91), (7, 7)])
def test_a_node_without_workers_does_not_wait_for_ever_for_a_daemon_that_cannot_store(exit_code, own_code) -> None:
    node, wait_s = AgentSim(slots=1).running(), 600
    node.ended(0, exit_code)
    node.gone()
    for passed_s in (0, wait_s - 1):
        node.now += passed_s
        assert none(node.seat(1, write_trouble="the folder is full"), Exit)
    node.now = wakes_at(node.agent)
    end = only(node.receive(TimePassed()), Exit)
    assert (end.code, f"has stored nothing for {wait_s} s: the folder is full" in end.text) == (own_code, True)
