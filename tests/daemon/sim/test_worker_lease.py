"""No worker is alive when another has its seat (`--on-daemon-loss=stop`), whatever fails on nodes, daemons and the
network.

worker_lease/world.py describes the simulation, and which code in it is real. `.ci/run schedules` runs 200,000
schedules.
SCHEDULES=N SEED=N choose others. The seed is printed, and each schedule can be repeated by its number.
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from rdzv.node.agent.membership.lease import WorkerLease
from rendezvousd.core.membership import lease_math, waits, worker_lease
from rendezvousd.core.persistence import record_reader
from rendezvousd.engine.actor import Engine
from rendezvousd.rpc.render import Renderer
from tests.daemon.sim.worker_lease.node import LeasedNode
from tests.daemon.sim.worker_lease.plan import NEVER
from tests.daemon.sim.worker_lease.world import LeaseWorld
from tests.support.mutations import Mutation, mutated
from tests.support.slow import SEED

SCHEDULES = int(os.environ.get("SCHEDULES", "250"))
# Most rules are needed within a few hundred schedules, and the rarest in one of 2,000.
HUNT = 20000


@dataclass(frozen=True)
class Overlap:
    number: int  # of the schedule
    overlap_s: float


def overlaps(seed: int, schedules: int, first: int = 0) -> Iterator[Overlap]:
    """Run the schedules from `first` on. Yield those in which two workers were alive at the same time."""
    for number in range(first, first + schedules):
        overlap_s = play(seed, number).overlap_s
        if overlap_s:
            yield Overlap(number, overlap_s)


@dataclass(frozen=True)
class Played:
    world: LeaseWorld
    overlap_s: float


def play(seed: int, number: int) -> Played:
    world = LeaseWorld(random.Random(seed * 1_000_003 + number))
    return Played(world, world.play())


def test_no_worker_lives_beside_its_successor() -> None:
    print(f"SEED={SEED}")
    succeeded = 0
    for number in range(SCHEDULES):
        played = play(SEED, number)
        assert not played.overlap_s, f"SEED={SEED}, schedule {number}: {played.overlap_s:g} s"
        succeeded += played.world.successor_at < NEVER and played.world.node.worker_started
    print(f"{SCHEDULES} schedules, {succeeded} of them with a worker and its successor; no overlap")
    assert succeeded > SCHEDULES / 2, "most schedules reach the critical point"


# Rules of the node.
BY_NODE: dict[str, Mutation] = {
    "the lease counts from the receipt of the answer": (
        LeasedNode.answered,
        "sent_at = self.sendings.answered(seq)",
        "sent_at = self.now() if self.sendings.answered(seq) is not None else None",
    ),
    "an answer renews any round": (WorkerLease.renewed, "round_uid != self.round_uid or ", ""),
    "the watchdog does not kill while the launcher is stopped": (
        LeasedNode._watchdog,
        "if self.now() >= self.watched - 1e-9:",
        "if self.now() >= self.watched - 1e-9 and over(self.world.t, self.plan.launcher_pause) == self.world.t:",
    ),
    "workers are spawned after the end of the lease": (
        LeasedNode._start_worker,
        "if self.stopping or self.fired or self.now() >= self.lease.term_at(STOP_GRACE_S):",
        "if False:",
    ),
}
# How long the daemon waits. (The clocks differ by 9 ms here, which this test cannot see, because the daemon checks its
# timers ten times a second. tests/daemon/unit/core/membership/test_worker_lease.py checks it.)
BY_DAEMON: dict[str, Mutation] = {
    "a bare lease": (lease_math.worker_bound_s, "(lease_s / (1 - CLOCK_RATE) + kill_s) * (1 + CLOCK_RATE)", "lease_s"),
    "killed workers are gone at once": (lease_math.worker_bound_s, " + kill_s", ""),
    "no round waits for unreachable workers": (waits.wait_of, "elif job.unreachable_waits:", "elif False:"),
    "the silence of a lost node is counted twice": (
        worker_lease.wait_for_lost,
        "now - event.silent_s",
        "now - 2 * event.silent_s",
    ),
    "workers that a member has not reported do not live": (worker_lease.may_live, " or membership_open(job, node)", ""),
}
# Rules that matter when another daemon leads, or while the end of a round is written.
BY_LEADERS: dict[str, Mutation] = {
    "a daemon answers without looking whether it leads": (Renderer.desired_state, "self.engine.check_lead()", "pass"),
    "a new leader knows nothing that its predecessor read": (
        record_reader._read_unreachable_wait,
        "until_at=read_at + bound_s",
        "until_at=read_at",
    ),
    "a deposed leader is believed to know it at once": (
        worker_lease.wait_for_workers,
        "max(read_at, job.answered_until_at) + lasts_s",
        "read_at + lasts_s",
    ),
    "a daemon without memory begins at once": (
        worker_lease.wait_for_unknown,
        'wait_for_workers(job, UNKNOWN, "", NO_ROUND, 0.0)',
        "job",
    ),
    "a new leader does not know the longest lease that was sent": (
        record_reader._job,
        "lease_s=head.lease_s",
        "lease_s=0.0",
    ),
    "a lease is sent before it is on record": (
        Engine._commit,
        "stored = await",
        "if job_entry is not None:\n        job_entry.job = job\n    stored = await",
    ),
}
MUTATIONS = {**BY_NODE, **BY_DAEMON, **BY_LEADERS}
# Schedules that find the rare ones; when the code has changed, a later one may.
RARE = {
    "the lease counts from the receipt of the answer": 93,
    "workers are spawned after the end of the lease": 143,
    "workers that a member has not reported do not live": 202,
    "a deposed leader is believed to know it at once": 202,
    "a daemon without memory begins at once": 239,
    "a new leader knows nothing that its predecessor read": 303,
    "an answer renews any round": 513,
    "a daemon answers without looking whether it leads": 1345,
    "a new leader does not know the longest lease that was sent": 3102,
    "a lease is sent before it is on record": 688,
}


@pytest.mark.parametrize("name", MUTATIONS)
def test_without_any_one_of_the_rules_two_workers_live_at_the_same_time(name: str) -> None:
    with mutated(*MUTATIONS[name]):
        assert next(overlaps(7, HUNT, RARE.get(name, 0)), None) is not None
