"""The report of a failure has the exception's type and place, and the right class, whatever is around them."""

from __future__ import annotations

import json

import pytest

from rdzv.api.secondary import looks_like_victim
from rdzv.node.output.failure_report import TRACEBACK_BYTES_MAX, last_words, read_error_file
from rdzv.node.output.tail import StreamTail
from rendezvousd.common.text import headline

RECORD = '  File "/lib/torch/distributed/elastic/multiprocessing/errors/__init__.py", line 3, in wrapper\n    f()\n'
PLACE = '  File "/home/nccl-tests/train.py", line 7, in load\n    read(gloo_group)\n'
STACK = f"Traceback (most recent call last):\n{RECORD * 100}{PLACE}"


@pytest.mark.parametrize("message", ["x" * 5000, "x" * 30_000, "key\n" * 100_000], ids=len)
@pytest.mark.parametrize("piece", [20, 1 << 20])
def test_a_long_message_keeps_its_type_its_place_and_its_end(message, piece):
    data, tail = f"noise\n{STACK}KeyError: first {message} last\n".encode(), StreamTail()
    for at in range(0, len(data), piece):
        tail.feed(data[at : at + piece], 0.0)
    text = last_words(tail.with_traceback())
    assert f"{PLACE}KeyError: first" in text
    assert headline(text).startswith("KeyError: first")
    assert text.endswith(" last")
    assert len(text) < TRACEBACK_BYTES_MAX + 100


def test_an_exception_that_was_caught_long_ago_is_not_reported():
    tail = StreamTail()
    tail.feed(f"{STACK}KeyError: caught\n".encode(), 0.0)
    tail.feed(b"step\n" * 10_000, 60.0)
    assert "KeyError" not in last_words(tail.with_traceback())


def test_a_report_is_classified_before_it_is_cut(tmp_path):
    stack = f"{STACK}RuntimeError: {'x' * 9000} ncclRemoteError {'x' * 9000}"
    (path := tmp_path / "error").write_text(json.dumps({"message": {"extraInfo": {"py_callstack": stack}}}))
    report = read_error_file(path)
    assert (report.is_secondary, looks_like_victim(report.traceback)) == (True, False)
    assert f"{PLACE}RuntimeError" in report.traceback


@pytest.mark.parametrize("prefix", ["", "[rank1]: "])
def test_a_connection_error_of_the_script_is_its_own_inside_frames_of_torch(prefix):
    text = (
        f"{STACK}ConnectionResetError: [Errno 104] Connection reset by peer\n[W ProcessGroupNCCL.cpp:1] not destroyed"
    )
    assert not looks_like_victim("".join(prefix + line for line in text.splitlines(keepends=True)))
