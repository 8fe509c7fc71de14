"""The benchmark of a failure checks where a job resumes, and keeps what it has measured."""

import json
from dataclasses import asdict

import pytest

from tests.bench import failure
from tests.bench.__main__ import main
from tests.bench.harness import BenchFailed

TRL = "{{'loss': '10.8', 'grad_norm': '0.6', 'learning_rate': '2e-05', 'epoch': '{}'}}".format
TITAN = "[titan] - root - INFO - step: {:2}  loss:  7.9  grad_norm:  1.4".format
SNAPSHOT = "rdzv: resuming from the snapshot of step {} in memory".format


def resume(lines, *, is_from_checkpoint):
    job = failure._Job(None, None)
    for line in lines:
        job._round.add(0, line)
    job._note_first_step(is_from_checkpoint=is_from_checkpoint)
    return job._step()


@pytest.mark.parametrize(
    ("lines", "is_from_checkpoint", "step"),
    [
        ([TRL(0.012), TRL(0.016)], True, 4),
        ([TITAN(3)], True, 3),
        ([SNAPSHOT(2501), TRL(10)], False, 2501),
        ([SNAPSHOT(2501), TITAN(2501), TITAN(2502)], False, 2502),
    ],
)
def test_steps_count_from_the_one_that_resumes(lines, is_from_checkpoint, step):
    assert resume(lines, is_from_checkpoint=is_from_checkpoint) == step


@pytest.mark.parametrize(
    ("lines", "is_from_checkpoint"),
    [
        ([TRL(0.004)], True),
        ([TITAN(1)], True),
        ([TITAN(3)], False),
        ([SNAPSHOT(2501), TRL(0.012)], False),
        ([SNAPSHOT(2501), TITAN(2500)], False),
    ],
)
def test_a_job_that_resumes_elsewhere_is_not_measured(lines, is_from_checkpoint):
    with pytest.raises(BenchFailed):
        resume(lines, is_from_checkpoint=is_from_checkpoint)


def test_the_newest_saved_result_of_the_period_counts(tmp_path, capsys):
    def line(side, period_s, each_s):
        seconds = dict.fromkeys(failure.PARTS, each_s)
        cost = failure.Cost("sft", failure.WORKER, side, period_s, seconds, 9, 3, 50.0, [], [], {})
        return json.dumps(asdict(cost)) + "\n"

    results = tmp_path / "failure.jsonl"
    results.write_text(line("ours", 300, 9) + line("torchrun", 300, 50) + line("ours", 300, 1) + line("ours", 20, 7))
    assert main(["saved", f"--results={results}"]) == 0
    assert "| 4.0 s | 0.020 |" in capsys.readouterr().out
