"""No silent loss."""

import errno
import os
import pty

import pytest

from rdzv.node.output.losses import Losses
from rdzv.node.output.writer import StreamWriter


@pytest.mark.parametrize(
    ("stream", "failing", "is_fatal", "warned"),
    [
        ({"is_stdout": True}, ["console"], True, ["stdout"]),
        ({"is_stdout": False}, ["console"], False, ["stderr"]),
        ({"is_stdout": True, "is_shown": False, "is_logged": True}, ["log"], True, []),
        ({"is_stdout": False, "is_shown": False, "is_logged": True}, ["log"], False, []),
        ({"is_stdout": True, "is_logged": True}, ["log"], False, []),
        ({"is_stdout": True, "is_logged": True}, ["console", "console"], False, ["stdout"]),
        ({"is_stdout": True, "is_logged": True}, ["log", "console"], True, ["stdout"]),
    ],
)
def test_no_silent_loss_stdout_must_reach_one_place(stream, failing, is_fatal, warned) -> None:
    warnings = []
    losses = Losses(warnings.append)
    reporters = losses.watch(**stream)
    for place in failing:
        getattr(reporters, place)("full")
    assert losses.of_stdout == ("full" if is_fatal else "")
    assert warnings == [f"{name} lacks output of the workers: full" for name in warned]


def lost_at(fd: int, close_reader=lambda: None) -> set[str]:
    seen = set()
    writer = StreamWriter(fd, "host")
    close_reader()
    writer.put(b"line\n", on_loss=seen.add)
    writer.close()
    os.close(fd)
    return seen


def test_no_silent_loss_a_full_disk_is_one() -> None:
    assert lost_at(os.open("/dev/full", os.O_WRONLY)) == {os.strerror(errno.ENOSPC)}


@pytest.mark.parametrize("make", [os.pipe, pty.openpty])
def test_no_silent_loss_a_reader_that_has_left_is_none(make) -> None:
    ours, theirs = make()
    assert not lost_at(theirs, lambda: os.close(ours))


def test_no_silent_loss_lines_that_do_not_fit_a_terminal_are_one() -> None:
    ours, theirs = pty.openpty()
    seen = []
    writer = StreamWriter(theirs, "host", pending_max=10)
    writer.draw(b"more than ten bytes\n", object(), b"", seen.append)
    writer.close()
    os.close(ours)
    os.close(theirs)
    assert seen == ["its reader was too slow"]
