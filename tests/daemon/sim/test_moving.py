"""Whole simulated clusters whose daemon moves, with each arbiter. MOVING_SEEDS sets the number of seeds."""

from __future__ import annotations

import contextlib
import os
from dataclasses import replace

import pytest

from rdzv.node.agent.membership import left_out
from rendezvousd.core.hosting import hand_over
from rendezvousd.core.membership import node_loss
from tests.daemon.sim.marks import KILLS_PROCESSES
from tests.sim.world import moving
from tests.sim.world.plan import Fault, Wide
from tests.sim.world.training import Training
from tests.support.mutations import mutated
from tests.support.slow import HUNT, slow

pytestmark = KILLS_PROCESSES

SEEDS = int(os.environ.get("MOVING_SEEDS", "150" if HUNT else "3"))
ARBITERS = pytest.mark.parametrize("arbiter", ["etcd", "folder"])
EITHER_ARBITER = pytest.mark.parametrize("arbiter", [slow("etcd"), "folder"])  # for rules that no arbiter affects


@ARBITERS
@pytest.mark.timeout(0 if SEEDS > 3 else 300)
def test_all_invariants_hold(arbiter):
    reports = (moving.run(seed, arbiter) for seed in range(SEEDS))
    assert {report.plan.seed: report.failure for report in reports if report.failure} == {}


def story(arbiter, size, *faults, nodes=3, changes=(), **wide):
    """Return the history of a job that trains when these faults happen. Each line begins with its time."""
    base = moving.plan(0)
    plan = replace(
        base, mode="safety", nodes=nodes, size=size, slots=1, grow="quiet", work_s=1000.0, stubborn=0.0, loss=0.0,
        delay_s=0.001, arrivals_s=(0.0,) * nodes, clocks=((0.0, 1.0),) * (nodes + base.daemons), faults=faults,
        wide=Wide(**wide),
    )  # fmt: skip
    report = moving.carry_out(replace(plan, **dict(changes)), arbiter)
    assert not report.failure, report.failure
    return [(float(line.split()[0]), line) for line in report.history]


def starts(history, after):
    """Return when the workers that start after this time do so, by node."""
    return {line.split()[-2]: at for at, line in reversed(history) if at > after and line.endswith(" starts")}


@ARBITERS
@pytest.mark.parametrize(("fault", "within_s"), [("host-kill", 8), ("daemon-power", 12)])
def test_the_others_train_again_in_time(arbiter, fault, within_s):
    again = starts(story(arbiter, "2:3", Fault(10.0, fault, "d0", for_s=1000.0)), 10.0)
    assert len(again) == 2
    assert max(again.values()) < 10.0 + within_s


@ARBITERS
@pytest.mark.parametrize("stop", [False, True])
def test_no_worker_restarts_if_only_the_daemon_dies(arbiter, stop):
    history = story(arbiter, "3", Fault(10.0, "daemon-kill", "d0"), Fault(25.0, "daemon-kill", "d0"), stop=stop)
    assert len(starts(history, 0.0)) == 3
    assert not starts(history, 10.0)


@EITHER_ARBITER
@pytest.mark.parametrize("has_rule", [True, False])
def test_a_leader_that_is_cut_off_from_its_peers_hands_over(arbiter, has_rule):
    bug = (hand_over.is_cut_off, "2 * sum(map(hears, members)) < len(members)", "False")
    with contextlib.nullcontext() if has_rule else mutated(*bug):
        history = story(arbiter, "2:3", Fault(10.0, "host-apart", "d0", for_s=1000.0), lease_s=5.0)
    again = starts(history, 10.0)
    assert len(again) == 2
    # without the rule, the leader gives up both peers before their calls arrive
    assert any(f"node {name} was lost" in line for name in again for _, line in history) != has_rule


@EITHER_ARBITER
@pytest.mark.parametrize("has_rule", [True, False])
def test_of_two_nodes_the_leader_stays_and_the_other_stops_its_workers(arbiter, has_rule):
    with contextlib.nullcontext() if has_rule else mutated(left_out.note, "desired_state is None or", "True or"):
        history = story(arbiter, "1:2", Fault(10.0, "host-apart", "d0", for_s=1000.0), nodes=2, lease_s=5.0)
    assert len(starts(history, 10.0)) == 1
    assert sum(line.endswith("as requested)") for _, line in history) == (2 if has_rule else 1)


@EITHER_ARBITER
def test_a_killed_host_is_lost_at_once_although_no_worker_notices_it(arbiter, monkeypatch):
    monkeypatch.setattr(Training, "_suffer", lambda *_: None)
    death = [Fault(10.0, fault, "d0", for_s=1000.0) for fault in ("daemon-kill", "host-kill")]
    again = starts(story(arbiter, "1:2", *death, nodes=2), 10.0)
    assert [at < 10.0 + 9 for at in again.values()] == [True]


@ARBITERS
def test_a_true_last_survivor_goes_on(arbiter):
    history = story(arbiter, "1:3", Fault(10.0, "guests-power", "d0", for_s=1000.0))
    assert len(starts(history, 10.0)) == 1


@EITHER_ARBITER
@pytest.mark.parametrize(
    ("faults", "max_restarts", "needs_rule"),
    [
        ("host-power", 0, True),
        slow("daemon-kill host-kill", 1, True),  # the keeper kills the daemon before it can resign
        slow("host-kill", 1, False),  # it resigns, so the next leader misses the host before the survivor fails
    ],
)
def test_the_death_of_the_host_is_not_blamed_on_a_survivor_with_an_unknown_error(
    arbiter, faults, max_restarts, needs_rule
):
    def run():
        death = [Fault(10.0, fault, "d0", for_s=1000.0) for fault in faults.split()]
        history = story(arbiter, "1:2", *death, nodes=2, changes={"max_restarts": max_restarts}, opaque=True)
        # the checker leaves this out in plans that kill a daemon
        assert not any("restarts 1" in line for _, line in history), "Charge: the death has used a restart"
        return history

    assert len(starts(run(), 10.0)) == 1
    if needs_rule:
        with mutated(node_loss._lost_at, " - LONG_AGO_S", ""), pytest.raises(AssertionError, match="Charge"):
            run()


@EITHER_ARBITER
@pytest.mark.parametrize("victim", ["n0", "n1"])
def test_a_failure_stays_the_cause_whichever_node_dies_while_its_workers_stop(arbiter, victim):
    faults = Fault(10.0, "fail", "n1" if victim == "n0" else "n0", number=3), Fault(12.0, "kill", victim, for_s=1000.0)
    changes = {"max_restarts": 0, "stubborn": 1.0, "grace_s": 8.0, "slots": 3, "mode": "safety"}
    history = story(arbiter, "1:2", *faults, nodes=2, changes=changes)
    assert any("exits with 3: job failed" in line for _, line in history)


def apart(arbiter, size, nodes):
    """Return the history of a job whose first node leads, and is not reached by any other."""
    cuts = [Fault(0.0, "unreachable", f"n{number}", "n0", 1000.0) for number in range(1, nodes)]
    return story(arbiter, size, *cuts, nodes=nodes, changes={"arrivals_s": (0.0, *[2.0] * (nodes - 1))})


@ARBITERS
@pytest.mark.parametrize("size", ["2:3", "1:3"])
def test_nodes_that_cannot_reach_the_first_leader_train_without_it(arbiter, size):
    history = apart(arbiter, size, 3)
    assert starts(history, 6.0).keys() == {"n1", "n2"}
    stopped_at = [at for at, line in history if line.endswith("as requested)") and " on n0 " in line]
    assert [at < min(starts(history, 6.0).values()) for at in stopped_at] == [True] * (size == "1:3")


@EITHER_ARBITER
def test_one_node_that_cannot_reach_the_leader_does_not_replace_a_round_of_one(arbiter):
    history = apart(arbiter, "1:2", 2)
    assert (starts(history, 0.0).keys(), starts(history, 6.0)) == ({"n0"}, {})


def test_a_failed_worker_is_restarted_although_each_fsync_takes_3_s():
    faults = Fault(5.0, "slow-sync", "d0", number=3), Fault(8.0, "fail", "n0", number=3)
    history = story("folder", "2", *faults, nodes=2, changes={"max_restarts": 1})
    assert len(starts(history, 8.0)) == 2
