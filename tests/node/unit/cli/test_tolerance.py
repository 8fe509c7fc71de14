"""What a launch line implies about other nodes and their commands."""

import time

import pytest

from rdzv.node.cli.arguments import broken_line
from rdzv.node.cli.command import describe, timeless_digest
from rdzv.node.cli.options import parse
from rdzv.node.cli.tolerance import with_tolerance

FOLDER = ["--rdzv-endpoint=file:///shared", "--rdzv-id=job"]
NOW = 1_800_000_000


@pytest.mark.parametrize(
    ("words", "environ", "ends"),
    [
        ([], {}, True),
        (FOLDER, {"SLURM_JOB_ID": "7"}, True),
        (FOLDER, {}, False),
        (["--nnodes=1:2"], {}, False),
        (["--max-restarts=1"], {}, False),
        (["--rdzv-conf=join_timeout=600"], {}, False),
        (["--rescue"], {}, False),
        (["--recovery=inprocess"], {}, False),
        (["--drain-grace=10"], {}, False),
        (["--checkpoint-dir=out", "--resume-args=--resume"], {}, False),
    ],
)
def test_which_lines_ask_for_no_fault_tolerance(words, environ, ends):
    options = parse(["--nnodes=2", "--rdzv-endpoint=head", *words, __file__], environ)
    assert with_tolerance(options, environ).ends_with_loss is ends


@pytest.mark.parametrize("form", ["%Y.%m.%d-%H.%M.%S", "%Y%m%d_%H%M", "%H-%M-%S", "%m%d_%H%M%S", "%FT%T", "%s"])
def test_a_word_with_the_time_of_the_start_is_the_same_at_each_start(form):
    def digest(started, stamped, rate="1"):
        return timeless_digest(["--logs", f"lr-{rate}-{time.strftime(form, time.localtime(stamped))}/tb"], started)

    assert digest(NOW, NOW - 5) == digest(NOW + 9000, NOW + 8999) != ""
    assert digest(NOW, NOW - 5) != digest(NOW, NOW - 5, rate="2")
    assert digest(NOW, NOW - 9000) == ""


def test_the_words_of_a_command_have_no_values():
    args = ["--token", "hunter2", "--key=hunter3", "model.key=hunter4", "hunter5==", "-hunter6"]
    words = describe("a.py", args, directory="/", step="", shared_run_id=None).words.split()
    assert [word.partition(":")[0] for word in words] == ["", "--token", "--token", "--key", "model.key", "", ""]


@pytest.mark.parametrize(("word", "named"), [(" ", "backslash"), ("out\r", "Windows")])
def test_a_broken_launch_file_is_named(word, named):
    assert named in broken_line(word)
    assert not broken_line("a b")
    assert not broken_line("")
