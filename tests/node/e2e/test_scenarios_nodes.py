"""Nodes arrive, leave and fail: whole jobs with real daemons, launchers and workers."""

from __future__ import annotations

import signal

import pytest

from rendezvousd.common.exit_codes import RUN_AGAIN
from tests.support.e2e.harness import HASTY, TOGETHER, JobHarness, TrainingRound, frozen
from tests.support.ports import free_port
from tests.support.proxy import threaded_proxy
from tests.support.slow import slow

pytestmark = pytest.mark.torch(False)


# ---------------------------------------------------------------------------------------------------- arriving


@pytest.mark.smoke
@pytest.mark.parametrize(("first", "second"), [("a", "b"), slow("b", "a")])
def test_grow_a_second_node_is_let_into_a_running_job_in_any_order_of_names(
    jobs: JobHarness, first: str, second: str
) -> None:
    jobs.daemon()
    early = jobs.launch(first, "1:2")
    alone = jobs.world(1)
    late = jobs.launch(second, "1:2")
    both = jobs.world(2, after=alone)
    assert both.nodes == (first, second)  # rank 0 stays with the survivor
    assert both.restart == 0
    early.prints("is over: 1 more node joins")
    early.prints(r"round \d+: 2 nodes, rank 0 of 2, master \S+$")
    late.prints(r"round \d+: 2 nodes, rank 1 of 2, master \S+$")
    jobs.order("finish")
    assert (early.ends(), late.ends()) == (0, 0)


# ---------------------------------------------------------------------------------------------------- spares


@pytest.mark.smoke
@pytest.mark.parametrize("rank", [0])
def test_a_spare_takes_the_seat_and_the_rank_of_a_killed_node(jobs: JobHarness, rank: int) -> None:
    jobs.daemon()
    nodes = {name: jobs.launch(name, "2") for name in ("a", "b")}
    before = jobs.world(2)
    spare = jobs.launch("spare", "2")
    spare.prints("waiting: .* spare")
    jobs.goes_on(before)
    nodes[before.nodes[rank]].kill()
    after = jobs.world(2, after=before)
    survivor = before.nodes[1 - rank]
    assert after.nodes == (survivor, "spare")  # rank 0 is always a survivor's
    assert after.restart == 0
    spare.prints("round 2: 2 nodes, rank 1 of 2")
    jobs.order("finish")
    assert (nodes[survivor].ends(), spare.ends()) == (0, 0)


# ---------------------------------------------------------------------------------------------------- losses


def test_survivors_of_a_killed_launcher_continue_and_below_min_nodes_they_wait_for_another(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = {name: jobs.launch(name, "2:3") for name in ("a", "b", "c")}
    three = jobs.world(3)  # there is no collective, so only the launchers can notice
    first, second, third = (nodes[name] for name in three.nodes)
    third.kill()
    two = jobs.world(2, after=three)
    assert two.nodes == three.nodes[:2]
    assert two.restart == 0
    first.prints(rf"round \d+ is over: node {third.name} was lost: its connection broke")

    second.kill()
    first.prints(rf"round \d+ is over: node {second.name} was lost")
    left = first.prints(rf"(?s)node {second.name} was lost.*?waiting: 1 of 2 nodes joined, (\d+) s left$")
    assert 500 < int(left[1]) <= 600
    returned = jobs.launch(second.name, "2:3")
    again = jobs.world(2, after=two)
    assert again.nodes == two.nodes
    jobs.order("finish")
    assert (first.ends(), returned.ends()) == (0, 0)


def test_below_min_nodes_a_job_fails_at_the_join_timeout(jobs: JobHarness) -> None:
    jobs.daemon()
    conf = {"join_timeout": "3"}
    a, b = (jobs.launch(name, "2:3", conf=conf) for name in ("a", "b"))
    jobs.world(2)
    b.kill()
    assert a.ends() == RUN_AGAIN
    (last,) = a.summary()
    assert last.startswith(
        "job failed: 1 of 2 nodes for 3 s (join timeout); the last round broke because node b was lost"
    )


def test_a_stopped_launcher_is_lost_after_its_lease_and_let_in_again_when_it_continues(jobs: JobHarness) -> None:
    jobs.daemon()
    conf = {"lease": "2", "heartbeat": "0.4"}
    nodes = {name: jobs.launch(name, "1:2", conf=conf) for name in ("a", "b")}
    both = jobs.world(2)
    awake, stuck = (nodes[name] for name in both.nodes)
    with frozen(stuck):
        alone = jobs.world(1, after=both)
        awake.prints(rf"round \d+ is over: node {stuck.name} was lost: silent for 2 s")
        assert alone.nodes == (awake.name,)
    again = jobs.world(2, after=alone)
    assert (again.nodes, again.restart) == (both.nodes, 0)
    assert not any(e["pid"] in both.pids for e in jobs.progress(round=again.round))
    jobs.order("finish")
    assert (awake.ends(), stuck.ends()) == (0, 0)


def test_a_node_that_is_cut_off_trains_on_until_it_learns_that_the_others_continued_without_it(
    jobs: JobHarness,
) -> None:
    served, port = jobs.daemon(), free_port()
    conf = {"lease": "2", "heartbeat": "0.4"}
    with threaded_proxy(served.port, port) as cable:
        near = jobs.launch("near", "1:2", conf=conf)
        far = jobs.launch("far", "1:2", conf=conf, endpoint=f"127.0.0.1:{port}")
        both = jobs.world(2)
        cable.hold()
        alone = jobs.world(1, after=both)
        near.prints(r"round \d+ is over: node far was lost: silent for 2 s")
        far.prints("warning: no daemon, training continues")
        island = TrainingRound(both.round, both.restart, ("far",), (both.pids[both.nodes.index("far")],))
        jobs.goes_on(island)
        cable.release()
        again = jobs.world(2, after=alone)
        assert (again.nodes, again.restart) == (("near", "far"), 0)
        jobs.order("finish")
        assert (near.ends(), far.ends()) == (0, 0)


@pytest.mark.parametrize("number", [signal.SIGTERM])
def test_a_launcher_that_receives_a_signal_leaves_and_the_others_continue_without_it(
    jobs: JobHarness, number: signal.Signals
) -> None:
    jobs.daemon()
    nodes = {name: jobs.launch(name, "1:2") for name in ("a", "b")}
    both = jobs.world(2)
    leaver, stayer = (nodes[name] for name in both.nodes)
    leaver.send(number)
    assert leaver.ends() == 128 + number
    assert leaver.summary() == [f"left the job: got {number.name}"]
    alone = jobs.world(1, after=both)
    assert (alone.nodes, alone.restart) == ((stayer.name,), 0)
    stayer.prints(rf"round \d+ is over: node {leaver.name} left: got {number.name}")
    jobs.order("finish")
    assert stayer.ends() == 0


# ---------------------------------------------------------------------------------------------------- blame


@pytest.mark.torch(True)
@pytest.mark.slow
def test_root_cause_a_node_killed_in_a_collective_is_the_cause_and_uses_no_restart(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = {name: jobs.launch(name, "2", restarts=0, worker=HASTY) for name in ("a", "b")}
    before = jobs.world(2)
    survivor, victim = (nodes[name] for name in before.nodes)
    victim.kill()
    jobs.until(lambda: jobs.progress(event="fails", node=survivor.name), "the survivor fails in its collective")
    survivor.prints(r"(?s)round 1 is over.*waiting: 1 of 2 nodes joined, \d+ s left$")
    causes = [line for line in survivor.lines() if line.startswith("round 1 is over")]
    assert causes == [f"round 1 is over: node {victim.name} was lost: its connection broke"]
    returned = jobs.launch(victim.name, "2", restarts=0, worker=HASTY)
    after = jobs.world(2, after=before)
    assert (after.nodes, after.restart) == (before.nodes, 0)
    jobs.order("finish")
    assert (survivor.ends(), returned.ends()) == (0, 0)


@pytest.mark.smoke
@pytest.mark.torch(True)
def test_root_cause_the_first_failure_is_the_cause_and_not_those_that_follow_from_it(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = {name: jobs.launch(name, "2", restarts=0, worker=TOGETHER) for name in ("a", "b")}
    culprit = jobs.world(2).nodes[1]
    jobs.order("rank-1", "exit 1")
    assert [node.ends() for node in nodes.values()] == [1, 1]
    for node in nodes.values():
        assert node.summary()[0] == f"job failed: rank 1 on {culprit} exited with code 1"
