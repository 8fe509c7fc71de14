"""The lines that Lightning and Transformers get about their process and their process group."""

import re

import pytest


@pytest.mark.slow
@pytest.mark.parametrize(
    ("backends", "wanted"),
    [("xpu:xccl", ["serves neither the CPU nor CUDA"]), ("cpu:gloo", ["saved_at` is a reading", "steps write to"])],
)
def test_each_line_is_printed_once_and_both_trainers_finish(jobs, backends, wanted):
    (folder := jobs.directory / "work").mkdir()
    worker = "-m", "tests.support.e2e.workers.other_device", str(folder), backends
    node = jobs.run("a", "--rescue", "--nproc-per-node=2", *worker)
    assert node.process.wait(280) == 0
    assert node.text().count("made 6 and 6 steps") == 2
    for words, line in zip(wanted, re.findall("rdzv: .*", node.text()), strict=True):
        assert words in line
