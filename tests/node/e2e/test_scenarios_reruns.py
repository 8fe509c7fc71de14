"""The same run id again: launchers that are restarted, cut off or requeued, and other jobs with the same id."""

from __future__ import annotations

import re
from collections.abc import Mapping

import pytest

from rendezvousd.common.exit_codes import RUN_AGAIN
from tests.support.e2e.harness import STAND_IN, JobHarness, until

pytestmark = pytest.mark.torch(False)

BATCH = {"SLURM_JOB_ID": "4711"}


def test_a_launcher_that_is_restarted_after_its_lease_continues_its_job(jobs: JobHarness) -> None:
    jobs.daemon()
    old = jobs.launch("a", restarts=1)
    first = jobs.world(1)
    job = jobs.job()
    old.kill()
    until(lambda: [node.state for node in jobs.job().nodes] == ["silent"], "its lease has ended")
    new = jobs.launch("a", restarts=1)
    jobs.world(1, after=first)
    new.prints("^round 2: 1 node, rank 0")
    assert jobs.job().job_uid == job.job_uid
    jobs.order("finish")
    assert new.ends() == 0


@pytest.mark.parametrize("environ", [BATCH], ids=["slurm"])
def test_instance_two_programs_of_one_allocation_both_run(jobs: JobHarness, environ: Mapping[str, str]) -> None:
    jobs.daemon()
    uids = []
    seen = 0
    for name in ("a", "b"):
        node = jobs.launch(name, env=environ)
        world = jobs.world(1, after=seen)
        uids.append(jobs.job().job_uid)
        seen = world.round
        jobs.order(f"finish-{name}")
        assert node.ends() == 0
    assert uids[0] != uids[1]


def test_instance_a_requeued_job_does_not_receive_the_failure_of_the_last_attempt(jobs: JobHarness) -> None:
    jobs.daemon()
    old = jobs.launch("a", env=BATCH)
    first = jobs.world(1)
    jobs.order("rank-0", "exit 7")
    assert old.ends() == 7
    new = jobs.launch("a", env={**BATCH, "SLURM_RESTART_COUNT": "1"})
    jobs.world(1, after=first)
    jobs.order("finish")
    assert new.ends() == 0


def test_instance_nodes_of_two_allocations_share_the_job_that_both_name_and_all_are_warned(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = [
        jobs.launch("a", "2", env=BATCH),
        jobs.launch("b", "2", env={"SLURM_JOB_ID": "4712"}, worker=(*STAND_IN, "--report")),
    ]
    jobs.world(2)
    for node in nodes:
        node.prints(
            r"^warning: this job has nodes of 2 submissions: (4711 \(a\), 4712 \(b\)|4712 \(b\), 4711 \(a\)); if they"
        )
        node.prints(
            r"^warning: not all nodes run the same script and arguments: (b differs from a|a differs from b); arg"
        )
    assert "not all nodes run the same" in jobs.job().explain
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0, 0]
    assert all(len(re.findall("not all nodes run the same", node.text())) == 2 for node in nodes)
    for node in nodes:
        node.prints("job succeeded; warning: this job has nodes of 2 submissions")


def test_instance_a_job_with_another_submission_set_by_its_user_waits_and_prints_why(
    jobs: JobHarness,
) -> None:
    jobs.daemon()
    first = jobs.launch("a", "1:2", conf={"submission": "mon"})
    world = jobs.world(1)
    second = jobs.launch("b", "1:2", conf={"submission": "tue"})
    second.prints(r"^waiting: job 'job' belongs to submission mon, and this node to tue; this node waits until ")
    jobs.goes_on(world)
    jobs.order("finish-a")
    assert first.ends() == 0
    jobs.world(1, after=world)
    jobs.order("finish-b")
    assert second.ends() == 0


def test_instance_a_rerun_beside_the_live_job_prints_why_it_waits_and_ends_on_request(jobs: JobHarness) -> None:
    jobs.daemon()
    first = jobs.launch("a")
    world = jobs.world(1)
    second = jobs.launch("b", conf={"spare_timeout": "3"})
    why = r"job 'job' has been running for \d+ s and is full; it runs on a; this node waits as a spare"
    second.prints(rf"^waiting: {why}; a new job needs another --rdzv-id; to end that job: rdzvctl close .* job$")
    assert second.ends() == RUN_AGAIN
    assert second.printed(rf"^left the job: no seat became free within 3 s \(spare_timeout\): {why}")
    jobs.goes_on(world)
    jobs.order("finish")
    assert first.ends() == 0
