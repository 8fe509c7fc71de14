"""What training scripts report and ask with `import rdzv`, in real jobs."""

from __future__ import annotations

import pytest

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.e2e.harness import JobHarness, ask

REPORTER = ("-m", "tests.support.e2e.workers.reporter")


@pytest.mark.smoke
@pytest.mark.torch(False)
def test_the_daemon_shows_the_progress_of_the_workers(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = [jobs.launch(name, "2", worker=REPORTER) for name in ("a", "b")]

    for node in nodes:
        node.prints("round 1")

    def shown() -> pb.JobView | None:
        job = jobs.job()
        steps = [(node.progress.step, node.progress.phase) for node in job.nodes]
        return job if steps == [(29, "checkpoint"), (30, "checkpoint")] else None

    job = jobs.until(shown, "both nodes show their progress")
    assert (job.straggler.rank, job.straggler.ratio) == (1, 5.0)
    assert dict(job.nodes[0].progress.facts) == {"loss": "0.25"}
    assert job.steps_measured
    ask(jobs.daemons[0].endpoint, "Restart", pb.RestartRequest(run_id="job"), pb.RestartReply)
    jobs.until(
        lambda: any(spent.activity == pb.ACTIVITY_REPEATING for spent in jobs.job().time_spent),
        "the workers repeat their steps",
    )
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0, 0]
