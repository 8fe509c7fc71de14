"""Nodes of one job with different run ids receive a hint."""

from __future__ import annotations

import pytest

from rendezvousd.common.model import JobUid
from rendezvousd.core.events import NodeReported
from rendezvousd.core.identity.founding import found
from rendezvousd.core.identity.lookalikes import FRESH_S, Lookalikes
from rendezvousd.core.job import Job
from tests.support.job_sim import JobSim

pytestmark = pytest.mark.smoke


def waiting(run_id: str, nnodes: str = "3", nodes: int = 1) -> Job:
    """Return a job of `nodes` nodes that never had a round."""
    sim = JobSim(nnodes)
    started = sim.start(*(f"{run_id}-{i}" for i in range(nodes)))
    report = started[0].state(sim.now)
    sim.job_or_none = found(run_id, report, uid=JobUid(run_id), seed="seed", now=sim.now)
    for node in started:
        sim.reported_at[node.uid] = sim.now
        sim.apply(NodeReported(node.state(sim.now)))
    return sim.job


def hint(job: Job, *others: Job) -> str:
    return Lookalikes().explain(job, [job, *others], 1000.0)


def test_other_waiting_jobs_of_the_same_size_are_named() -> None:
    jobs = [waiting(run_id) for run_id in ("1000", "1017", "1034")]
    assert hint(*jobs) == (
        "2 other jobs with the same --nnodes wait here with 1 node each (1017, 1034): do all nodes give the same "
        "--rdzv-id?"
    )
    assert hint(*jobs[:2]) == (
        "1 other job with the same --nnodes waits here with 1 node (1017): do all nodes give the same --rdzv-id?"
    )
    assert hint(jobs[0], waiting("x", "4", 2), waiting("y", "4", 3)) == ""
    assert "with 1 or 2 nodes each (x, y)" in hint(jobs[0], waiting("x", nodes=1), waiting("y", nodes=2))


def test_at_most_three_jobs_are_named() -> None:
    line = hint(*(waiting(f"r{i}") for i in range(9)))
    assert "8 other jobs with the same --nnodes wait here with 1 node each (r1, r2, r3 and 5 more)" in line


def test_a_job_with_enough_nodes_or_an_earlier_round_is_not_named() -> None:
    alone = waiting("alone")
    ran = JobSim("3")
    a, *_ = ran.run("a", "b", "c")
    ran.kill(a)
    ran.exchange()
    assert hint(alone, waiting("full", nodes=3), ran.job) == ""
    assert hint(ran.job, alone) == ""
    assert hint(waiting("full", nodes=3), alone) == ""


def test_one_search_serves_all_jobs_for_a_while() -> None:
    jobs = [waiting(f"r{i}") for i in range(5)]
    looked = 0

    def look() -> list[Job]:
        nonlocal looked
        looked += 1
        return jobs

    lookalikes = Lookalikes()

    class Counted:
        def __iter__(self):  # type: ignore[no-untyped-def]
            return iter(look())

    for job in jobs:
        assert "4 other jobs" in lookalikes.explain(job, Counted(), 1000.0)
    assert looked == 1
    jobs.pop()
    assert "3 other jobs" in lookalikes.explain(jobs[0], Counted(), 1000.0 + FRESH_S)
    assert looked == 2
