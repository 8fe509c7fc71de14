"""One console for all launchers."""

import math

import pytest

from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.output.marks import Marked, Splitter, encode
from rdzv.node.ssh.merging import GATHER_S, JOB, ORDER_S, SAME_S, LauncherLine, Merger, NodeOutput
from rdzv.node.ssh.protocol import WorkerBytes


def feed(merger, node, *pieces, now=0.0):
    return [shown for piece in pieces for shown in merger.feed(node, piece, now)]


def begins(number):
    return Marked(f"own ranks of {number}", LineKind.ROUND, number, f"start {number}")


def test_a_line_of_the_job_is_shown_once_with_its_details():
    merger, lines = Merger(), (begins(1), Marked("cause", LineKind.BREAK, 1), Marked("  KeyError", LineKind.DETAIL))
    assert feed(merger, "a", *lines) == [
        LauncherLine(JOB, "start 1"),
        LauncherLine(JOB, "cause"),
        LauncherLine(JOB, "  KeyError"),
    ]
    assert [*feed(merger, "b", *lines), *merger.tick(math.inf)] == []


def test_a_line_is_shown_again_if_it_is_about_another_event():
    merger, line = Merger(), Marked("stopping", LineKind.STOPS)
    assert feed(merger, "a", line, line) == [LauncherLine("a", "stopping")] * 2
    assert feed(merger, "b", line, now=SAME_S) == [LauncherLine("b", "stopping")]


def test_the_nodes_that_repeat_the_line_of_another_one_are_named():
    merger, line = Merger(), Marked("slow", is_warning=True)
    assert [feed(merger, node, line) for node in "abc"] == [[LauncherLine("a", "slow", is_warning=True)], [], []]
    assert merger.tick(GATHER_S) == [LauncherLine(JOB, "also on b, c: slow")]


def test_a_round_ends_before_a_spare_begins_the_next_one():
    merger, output = Merger(), WorkerBytes(1, "step 1\n")
    feed(merger, "a", begins(1))
    assert feed(merger, "spare", begins(2), output) == []
    shown = feed(merger, "a", Marked("end 1", LineKind.BREAK, 1), begins(2))
    assert shown == [LauncherLine(JOB, "end 1"), LauncherLine(JOB, "start 2"), NodeOutput("spare", output)]


def test_a_round_begins_also_if_no_node_reports_the_end_of_the_last_one():
    merger = Merger()
    feed(merger, "a", begins(1))
    assert [*feed(merger, "spare", begins(2)), *merger.tick(ORDER_S - 1)] == []
    assert merger.tick(ORDER_S) == [LauncherLine(JOB, "start 2")]


@pytest.mark.parametrize("size", [1, 3, 1000])
def test_the_output_of_workers_passes_unchanged_wherever_it_is_cut(size):
    splitter, output, line = Splitter(), b"[a] same\n\x1e10%\r\xff\n\nopen", Marked("news \udcff")
    data = output + encode(line) + b"unfinished"
    pieces = [piece for at in range(0, len(data), size) for piece in splitter.feed(data[at : at + size])]
    assert b"".join(piece for piece in pieces if isinstance(piece, bytes)) == output + b"unfinished"
    assert [piece for piece in pieces if isinstance(piece, Marked)] == [line]


def test_the_outcome_comes_last_and_repeats_no_traceback():
    merger, failed = Merger(), Marked("failed", LineKind.OUTCOME)
    assert feed(merger, "a", failed, Marked("  Traceback", LineKind.DETAIL)) == []
    assert feed(merger, "b", failed, Marked("  see above", LineKind.SHOWN_ABOVE)) == []
    assert merger.outcome() == [LauncherLine(JOB, "failed"), LauncherLine(JOB, "  see above")]


def test_after_ctrl_c_the_nodes_leave_with_one_line():
    merger = Merger()
    merger.is_stopping = True
    lines = (Marked("c left", LineKind.PEER_LEFT, 1), Marked("stopping", LineKind.STOPS), Marked("left", LineKind.LEFT))
    assert [*feed(merger, "a", *lines), *feed(merger, "b", *lines)] == [LauncherLine(JOB, "stopping")]
    assert merger.outcome() == [LauncherLine(JOB, "left")]
