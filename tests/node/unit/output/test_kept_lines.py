"""What a launcher keeps for `rdzvctl logs`, and what it sends of it."""

from __future__ import annotations

import tracemalloc

import pytest

from rdzv.node.launcher.watch.logs import LogReplies
from rdzv.node.output.failure_report import last_words
from rdzv.node.output.kept_lines import CUT, LINE_BYTES, LINES_MAX, OutputMemory
from rdzv.node.output.tail import StreamTail
from rendezvousd.common.text import headline
from rendezvousd.v1 import rendezvous_pb2 as pb

OUT, ERR = 1, 2
STACK = b'Traceback (most recent call last):\n  File "train.py", line 7, in <module>\n    load()\n'
BYTES_MAX = 64 << 10


@pytest.fixture
def memory():
    made = OutputMemory()
    made.begin_round(1, first_rank=4, slots=2)
    return made


def read(memory, environ=None, **request):
    wanted = pb.LogsWanted(request=pb.GetLogsRequest(**request), bytes_max=BYTES_MAX)
    return LogReplies(memory, environ or {}).read(wanted)


def test_the_streams_of_a_worker_are_merged_by_whole_lines(memory):
    for stream, chunk in ((OUT, b"lo"), (ERR, b"warning\n"), (OUT, b"ss 3\r\n"), (ERR, b"\r 10%\r 20%")):
        memory.feed(1, stream, chunk)
    [log] = read(memory, rank=5)
    assert (list(log.lines), list(log.unfinished), log.end) == (["warning", "loss 3"], [" 20%"], 2)


def test_only_this_round_and_the_one_before_are_kept(memory):
    for number in (2, 3):
        memory.feed(0, OUT, b"of round %d\n" % (number - 1))
        memory.begin_round(number, first_rank=0, slots=1)
    assert [(log.round, log.rank, list(log.lines)) for log in read(memory)] == [(2, 0, ["of round 2"]), (3, 0, [])]


def test_a_reader_gets_each_line_once_and_learns_what_it_has_missed(memory):
    memory.feed(0, OUT, b"first\n")
    [log] = read(memory, rank=4)
    after = [pb.LogCursor(id=log.id, end=log.end)]
    assert not read(memory, rank=4, after=after)[0].lines
    memory.feed(0, OUT, b"".join(b"%d\n" % number for number in range(LINES_MAX + 7)))
    lines = read(memory, rank=4, after=after)[0].lines
    assert (lines[0], lines[1], lines[-1]) == ("... [7 lines left out] ...", "7", str(LINES_MAX + 6))


def test_secrets_and_escapes_are_removed(memory):
    memory.feed(0, OUT, b"\x1b[31mkey\x1b[0m s3cr3t-\x1b[1mvalue \x1b]0;title\x07--hf_token=hf_abcdefghijklmnop \xff\n")
    [log] = read(memory, {"DB_PASSWORD": "s3cr3t-value"}, rank=4)
    assert list(log.lines) == ["key [removed] --hf_token=[removed] \\xff"]


def test_a_secret_of_several_lines_is_removed(memory):
    secret = "{\n  first-line-of-it\n  second-line-of-it\n}"
    memory.feed(0, OUT, f"key {secret}\n".encode())
    [log] = read(memory, {"PRIVATE_KEY": secret}, rank=4)
    assert list(log.lines) == ["key {", "  [removed]", "  [removed]", "}"]


@pytest.mark.parametrize("piece", [b"x" * (1 << 18), b"a key\n" * 40_000], ids=["one line", "many lines"])
def test_a_huge_error_keeps_its_first_line_in_bounded_memory(memory, piece):
    tail = StreamTail()
    tracemalloc.start()
    try:
        for number, chunk in enumerate((b"noise\n" + STACK, b"ValueError: first ", *[piece] * 30, b"last\n")):
            memory.feed(0, ERR, chunk)
            tail.feed(chunk, number * 0.2)
        assert tracemalloc.get_traced_memory()[0] < 1 << 20
    finally:
        tracemalloc.stop()
    [log] = read(memory, rank=4)
    assert log.ByteSize() < BYTES_MAX
    assert any(line.startswith("ValueError: first ") for line in log.lines)
    assert headline(last_words(tail.with_traceback())).startswith("ValueError: first ")


@pytest.mark.parametrize("kept_bytes", [3, 11, 24, 300])
@pytest.mark.parametrize(
    ("secret", "is_known"),
    [("q7 Zx-9 with spaces " * 20, True), ("Jw" * 400, True), ("hf_" + "aB3" * 120, False), ("ä" * 200, True)],
)
def test_no_part_of_a_secret_is_shown_that_the_cut_of_a_line_divides(memory, secret, is_known, kept_bytes):
    wide = "字" * 500
    padding = " " * (LINE_BYTES - len(wide.encode()) - kept_bytes)
    memory.feed(0, OUT, f"{wide}{padding}{secret} and more\n".encode())
    [line] = read(memory, {"MY_API_KEY": secret} if is_known else {}, rank=4)[0].lines
    assert line.removesuffix(CUT).rstrip().removesuffix("[removed]").rstrip() == wide


@pytest.mark.parametrize("size", [7, 1000, 1 << 20])
def test_the_size_of_the_pieces_changes_nothing(memory, size):
    numbered = [b"line %d\n" % number for number in range(4 * LINES_MAX)]
    data = b"".join((*numbered[:LINES_MAX], STACK, b"ValueError: row 17\n", *numbered[LINES_MAX:]))
    for start in range(0, len(data), size):
        memory.feed(0, OUT, data[start : start + size])
    [log] = read(memory, rank=4)
    head = [*STACK.decode().splitlines(), "ValueError: row 17", f"... [{2 * LINES_MAX} lines left out] ..."]
    assert log.lines == [*head, *(line.decode().strip() for line in numbered[-LINES_MAX:])]
    assert log.end == len(numbered) + 4
