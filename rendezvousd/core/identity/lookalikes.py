"""Jobs that wait for their first round and may be meant as one: their nodes have different run ids."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from rendezvousd.common.text import NAMES_MAX, listed
from rendezvousd.core.job import Job

# Jobs that are looked at, and how long the result is used (s). A look takes a millisecond or two.
LOOKED_AT_MAX = 4096
FRESH_S = 0.5


def waits_alone(job: Job) -> bool:
    """Return whether the job has never had a round and has too few nodes for one."""
    too_few = 0 < job.counts.usable < job.spec.min_nodes
    return too_few and job.gathering and job.watermark.round == 0 and job.recovering is None


class Lookalikes:
    """Finds other jobs with the same `--nnodes` that also lack nodes for their first round, to hint that their run ids
    may differ by mistake. One scan serves all callers within FRESH_S."""

    def __init__(self) -> None:
        self._found: dict[tuple[int, int], dict[str, int]] = {}  # number of nodes by run id, by --nnodes
        self._fresh_until = float("-inf")

    def explain(self, job: Job, jobs: Iterable[Job], now: float) -> str:
        """Return which other jobs with the same --nnodes wait too, for people. Empty: there are none, or this job does
        not wait alone."""
        if not waits_alone(job):
            return ""
        if now >= self._fresh_until:
            self._look(jobs)
            self._fresh_until = now + FRESH_S
        alike = self._found.get((job.spec.min_nodes, job.spec.max_nodes), {})
        others = len(alike) - (job.run_id in alike)
        if others <= 0:
            return ""
        named = list(islice((run_id for run_id in alike if run_id != job.run_id), NAMES_MAX))
        counts = sorted({alike[run_id] for run_id in named})
        nodes = " or ".join(map(str, counts)) + (" node" if counts == [1] else " nodes")
        jobs_wait = "1 other job with the same --nnodes waits"
        if others > 1:
            jobs_wait, nodes = f"{others} other jobs with the same --nnodes wait", f"{nodes} each"
        return f"{jobs_wait} here with {nodes} ({listed(named, total=others)}): do all nodes give the same --rdzv-id?"

    def _look(self, jobs: Iterable[Job]) -> None:
        self._found = {}
        for job in islice(jobs, LOOKED_AT_MAX):
            if waits_alone(job):
                size = (job.spec.min_nodes, job.spec.max_nodes)
                self._found.setdefault(size, {})[job.run_id] = job.counts.usable
