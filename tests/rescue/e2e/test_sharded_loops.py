"""`rdzv.batches()` with more kinds of sharded models."""

import pytest

from tests.support.e2e.sharded_jobs import DEEPSPEED, SLOW, run_loop

WITH_DEEPSPEED = ("accelerate:zero2:fp16", "accelerate:zero3:bf16")


@SLOW
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "word", ["two", "accelerate:fsdp2", *(pytest.param(it, marks=DEEPSPEED) for it in WITH_DEEPSPEED)]
)
def test_kills_change_no_training(jobs, word):
    jobs.daemon()
    result, _ = run_loop(jobs, "plain", 2, word, options=())
    after, steps = run_loop(jobs, "killed", 2, word, "update-2", "evaluation-8")
    assert after == result
    assert len(steps) <= 18 + 2 * 2
