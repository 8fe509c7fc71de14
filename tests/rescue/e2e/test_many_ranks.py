"""Real ranks on the ways of a large job. tests/rescue/unit/worker/test_many_ranks.py counts their work."""

import pytest

from tests.support.e2e.rescue_plans import differences, plan_of
from tests.support.e2e.sharded_jobs import SLOW, run_loop


def repeated_steps(jobs, size, *words):
    jobs.daemon()
    result, _ = run_loop(jobs, "plain", size, *words, options=())
    after, steps = run_loop(jobs, "killed", size, *words, "update-7")
    assert after == result
    return len(steps) - 18


@pytest.mark.slow
def test_a_loop_with_hsdp_resumes_without_an_all_gather(jobs):
    assert repeated_steps(jobs, 4, "hsdp", "large") <= 2


@SLOW
@pytest.mark.timeout(1200)
def test_32_ranks_with_fsdp2_resume_bit_equal(jobs):
    assert repeated_steps(jobs, 32) <= 2


@SLOW
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("kind", "way"),
    [("trainer", "large_job"), ("lightning", "large_job"), ("batches", "large_job"), ("batches", "large_state")],
)
def test_replicas_that_divide_their_tensors_survive_a_worker_a_host_and_a_drain(jobs, kind, way):
    jobs.daemon()
    fixed = {"loaders": 0, "persistent": False, "calls": 1, "accumulation": 2, "samples": 160, "precision": "fp32"}
    fixed |= dict.fromkeys(("stream", "compile", "early", "lora", "resumes"), False)
    faults = {4: "kill", 8: "node", 12: "drain"}
    fixed["faults"] = [{"kind": it, "call": 0, "step": at, "place": "begin", "rank": 3} for at, it in faults.items()]
    assert differences(jobs, [plan_of(1, kind, (2, 2), **fixed, **{way: True})]) == []
