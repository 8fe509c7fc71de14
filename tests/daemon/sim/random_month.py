"""Thirty days of a job with random faults and flaky hosts, on the daemon's pure core.

    python -m tests.daemon.sim.random_month [JOBS]

The ends of all members are set at once, because their single reports would take a hundred times as long.
"""

import random
import sys
from collections import Counter

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.hosts import DAY_S
from rendezvousd.common.model import WorkerGroupPhase
from rendezvousd.common.verdicts import Recap
from rendezvousd.core import machine
from rendezvousd.core.events import TimePassed
from rendezvousd.core.failures import root_cause
from rendezvousd.core.job import Job
from rendezvousd.core.membership import member_ends
from rendezvousd.core.membership.counts import recompute
from rendezvousd.core.membership.node import Failure, Node, NodeSpec, Offer, WorkerGroupStatus
from rendezvousd.core.membership.state import MembershipEnd
from tests.support.job_sim import job_spec
from tests.support.work import work_with

MONTH_S = 30 * DAY_S
SPARES = 3
FAILURES = (
    Failure(rank=0, exit_code=0, signal=9),
    Failure(rank=0, exit_code=0, signal=11),
    Failure(rank=0, text="RuntimeError: CUDA error: unspecified launch failure"),
)


class RandomMonth:
    """`faults`: the mean number of random ones. Each flaky host fails on average once in 10 minutes to 6 hours."""

    def __init__(self, seed, nodes, faults, flaky=0):
        self._chance = random.Random(seed)
        self._rate = faults / MONTH_S
        self._now = 0.0
        names = [f"n{number}" for number in range(nodes + SPARES)]
        joined = {name: Node(uid=name, name=name, arrival=at, spec=NodeSpec()) for at, name in enumerate(names)}
        spec = job_spec(str(nodes), max_restarts=10**6)
        self.job = Job(run_id="run", uid="job", seed="", spec=spec, began_at=0.0, nodes=Map(joined))
        self._seal()
        self._failures = self._chance.sample(FAILURES, self._chance.randint(1, len(FAILURES)))
        self.flaky = {name: 1 / self._chance.uniform(600, 21600) for name in self._chance.sample(names[:nodes], flaky)}
        self.confirmed = set()
        self.suspected = set()
        self._faults = Counter()  # of each flaky host in its present seat
        self.most_faults = 0  # the maximum of those

    def play(self):
        while True:
            round_ = self.job.running
            rates = {name: rate for name, rate in self.flaky.items() if name in round_.index}
            self._faults = Counter({name: self._faults[name] for name in rates})
            rates[""] = self._rate
            self._now += 60 + self._chance.expovariate(sum(rates.values()))
            self._pass_time()
            if self._now >= MONTH_S:
                return self
            (name,) = self._chance.choices(list(rates), list(rates.values()))
            self._break(name or self._chance.choice(round_.seats).name)

    def _pass_time(self):
        while (at := machine.wakes_at(self.job)) is not None and at < self._now:
            self.job = machine.step(self.job, TimePassed(), at)
            self._look()

    def _look(self):
        for case in self.job.failures.hosts.cases:
            (self.confirmed if case.verdict.is_confirmed else self.suspected).add(case.verdict.node_name)

    def _break(self, name):
        if name in self.flaky:
            self._faults[name] += 1
            self.most_faults = max(self.most_faults, self._faults[name])
        job = self.job
        running = job.running
        group = WorkerGroupStatus(round_uid=running.uid, round=running.number, phase=WorkerGroupPhase.FAILED)
        node = replace(job.nodes[name], worker_group=group, work=work_with(recap=Recap(step=int(self._now))))
        cause = member_ends.worker_failed(node, self._chance.choice(self._failures), self._now)
        ends = Map(dict.fromkeys(running.index, MembershipEnd.STOPPED))
        broken = replace(running, causes=(cause,), broken_at=self._now, ends=ends)
        self.job = root_cause.fix_root_cause(replace(job, round=broken, nodes=job.nodes.set(name, node)), self._now)
        self._look()
        if self.job.round.given_up or any(
            case.verdict.node_name in running.index for case in self.job.failures.hosts.cases
        ):
            self._seal()
        else:  # sound members keep their seats
            again = replace(running, number=running.number + 1, sealed_at=self._now)
            self.job = replace(self.job, round=again, watermark=replace(self.job.watermark, round=again.number))

    def _seal(self):
        offer = Offer(offer_id="offer", after=self.job.watermark.round_uid, address="host", port=1)
        ready = Map({uid: replace(node, offer=offer, worker_group=None) for uid, node in self.job.nodes.items()})
        job = machine.step(recompute(replace(self.job, nodes=ready), self._now), TimePassed(), self._now)
        offer = replace(offer, after=job.running.uid)
        spares = {uid: replace(node, offer=offer) for uid, node in job.nodes.items() if not node.member}
        self.job = recompute(replace(job, nodes=job.nodes.update(spares)), self._now)


# Nodes, and random faults in a month. At the rate of Llama 3, 512 nodes with 8 GPUs each have 58, and 8 have one.
SIZES = ((8, 20), (8, 200), (512, 60))


def main(jobs=100):
    for nodes, faults in SIZES:
        sound = [RandomMonth(seed, nodes, faults).play() for seed in range(jobs)]
        most = Counter(RandomMonth(seed, nodes, faults, 1 + seed % 3).play().most_faults for seed in range(jobs))
        print(
            f"{nodes} nodes, {faults} random faults: {sum(bool(month.confirmed) for month in sound)} of {jobs} jobs "
            f"confirm a verdict, and each suspects {sum(len(month.suspected) for month in sound) / jobs:.1f} hosts; "
            f"jobs by the most faults of a flaky host in one seat: {dict(sorted(most.items()))}"
        )


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
