"""The line of a failure that a list of jobs shows."""

import pytest

from rendezvousd.common.text import TRACEBACK, cut, error_line, only_error

LONG = "MemoryError: out of memory. " + "More advice. " * 50


@pytest.mark.parametrize(
    ("text", "line"),
    [
        (f"{TRACEBACK}:\n  File x\nmy.Stop: 17\nmore", "my.Stop: 17"),
        (f"{TRACEBACK}:\n  File x\n{LONG}", f"{LONG[:300]} ..."),
        ("step 1\nsh: train: not found", "sh: train: not found"),
        ("global_step=1\nglobal_step=2", ""),
    ],
)
def test_a_summary_keeps_the_beginning_of_an_error_and_no_other_output(text, line):
    assert error_line(only_error(text, 300)) == line


def test_a_summary_of_0_13_shows_its_beginning():
    assert error_line(cut(LONG, 300)) == f"{LONG[:100]} ..."
