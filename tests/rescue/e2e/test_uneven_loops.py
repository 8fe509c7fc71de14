"""`rdzv.batches()` on ranks that take different paths through their loop."""

from tests.support.e2e.sharded_jobs import SLOW, run_loop


@SLOW
def test_kills_change_no_training(jobs):
    jobs.daemon()
    result, _ = run_loop(jobs, "plain", 2, options=(), script="uneven_loop")
    kills = "log-3", "log-6", "evaluation-8", "begin-11"
    after, steps = run_loop(jobs, "killed", 2, *kills, script="uneven_loop")
    assert after == result
    assert len(steps) <= 12 + 2 * len(kills)


@SLOW
def test_a_rank_may_evaluate_alone_while_ddp_sorts_its_buckets_again(jobs):
    jobs.daemon()
    result, _ = run_loop(jobs, "plain", 2, options=(), script="lone_evaluation")
    after, steps = run_loop(jobs, "killed", 2, "6", script="lone_evaluation")
    assert after == result
    assert len(steps) <= 12
