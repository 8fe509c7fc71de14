"""`--rescue` with a script that captures a CUDA graph."""

import re

import pytest

from tests.support.slow import slow


def train(jobs, host, words, *options, code=0):
    folder = jobs.directory / f"run-{len(jobs.launchers)}"
    folder.mkdir()
    node = jobs.run("a", *options, "-m", "tests.cuda.workers.graphs", str(folder), *words.split(), env=host.env)
    assert node.ends() == code
    return node.text()


def test_a_kill_changes_no_loop_that_replays_its_forward_and_backward_pass(jobs, stand_ins):
    host = stand_ins()
    wanted = re.search(r"weights .*", train(jobs, host, ""))[0]
    text = train(jobs, host, "kill", "--rescue", "--max-restarts=1")
    assert "resuming from the snapshot" in text
    assert "cannot save" not in text
    assert "differs" not in text
    assert wanted in text


@pytest.mark.parametrize("words", ["whole", *map(slow, ["whole early", "whole point", "whole early point"])])
def test_a_captured_update_is_named_and_the_job_trains(jobs, stand_ins, words):
    text = train(jobs, stand_ins(), words, "--rescue")
    assert text.count("rdzv: ") == 1
    assert "its optimizer steps inside a CUDA graph" in text


@pytest.mark.slow
def test_the_stand_ins_refuse_a_wait_inside_a_capture(jobs, stand_ins):
    assert "capture" in train(jobs, stand_ins(), "reads", code=1).partition("CUDA error")[2]
