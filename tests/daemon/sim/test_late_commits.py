"""etcd commits single requests late, in bursts that are too short to end the leader's term (Write order)."""

from __future__ import annotations

from dataclasses import replace

from rendezvousd.backends.etcd_order import OrderedWrites
from tests.daemon.sim.marks import KILLS_PROCESSES
from tests.sim.world.cluster import carry_out
from tests.sim.world.plan import Fault, Wide
from tests.sim.world.wide import plan
from tests.support.mutations import mutated

pytestmark = KILLS_PROCESSES


def test_a_late_commit_rolls_a_store_back_only_without_the_order_of_writes():
    bursts = tuple(Fault(4 + 0.7 * number, "etcd-late", "etcd", "", 0.1) for number in range(45))
    usual = (plan(seed, "safety") for seed in range(44, 200))  # the first one finds it, or a later one after a change
    plans = (replace(it, faults=bursts, work_s=35.0, loss=0.0, wide=Wide(calls=True)) for it in usual if it.members)
    with mutated(OrderedWrites._try, ", unchanged]", "]"):
        failed = next(report for report in map(carry_out, plans) if report.failure)
    assert "took effect after write" in failed.failure
    assert not carry_out(failed.plan).failure
