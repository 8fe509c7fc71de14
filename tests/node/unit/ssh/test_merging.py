"""One console for all launchers."""

import pytest

from rdzv.node.ssh.merging import JOB, SAME_S, Line, Merger


def feed(merger, node, *texts, now=0.0):
    return merger.feed(node, 2, "".join(f"[{node}] {text}\n" for text in texts).encode(), now)


def test_a_line_of_the_job_is_shown_once_with_its_indented_lines():
    merger, cause = Merger(), "round 1 is over: rank 1 on b exited with code 1"
    assert feed(merger, "a", "round 1: 2 nodes, ranks 0-1 of 3, master h", cause, "  KeyError") == [
        Line(JOB, "round 1: 2 nodes, 3 ranks, master h"),
        Line(JOB, cause),
        Line(JOB, "  KeyError"),
    ]
    assert feed(merger, "b", "round 1: 2 nodes, rank 2 of 3, master h", cause, "  KeyError") == []


def test_a_line_is_shown_again_if_it_is_about_another_event_or_node():
    merger, text = Merger(), "got SIGTERM: stopping"
    assert feed(merger, "a", text, text) == [Line("a", text)] * 2
    assert feed(merger, "b", text, now=SAME_S) == [Line("b", text)]
    assert [feed(merger, node, "this host is slow") for node in "ab"] == [
        [Line(it, "this host is slow")] for it in "ab"
    ]


@pytest.mark.parametrize("size", [1, 3, 1000])
def test_the_output_of_workers_passes_unchanged_wherever_it_is_cut(size):
    merger, output = Merger(), b"[a:0] same\n[a:0] same\n[a:1] 10%\r[a] 20%\xff\n\n"
    data = output + b"[a] news\n[a:0] unfinished"
    pieces = [it for at in range(0, len(data), size) for it in merger.feed("a", 1, data[at : at + size], 0.0)]
    assert b"".join(it for it in pieces if isinstance(it, bytes)) == output + b"[a:0] unfinished"
    assert [it for it in pieces if isinstance(it, Line)] == [Line("a", "news")]


def test_the_outcome_comes_last_and_repeats_no_traceback():
    merger, failed = Merger(), "job failed: rank 1 on b"
    assert feed(merger, "a", failed, "  local rank 0", "  Traceback") == []
    assert feed(merger, "b", failed, "  local rank 0, output above") == []
    assert merger.outcome() == [Line(JOB, failed), Line(JOB, "  local rank 0, output above")]


def test_after_ctrl_c_the_nodes_leave_with_one_line():
    merger = Merger()
    merger.is_stopping = True
    texts = ("round 1 is over: node c left: got SIGINT", "got SIGINT: stopping", "left the job: got SIGINT")
    assert [*feed(merger, "a", *texts), *feed(merger, "b", *texts)] == [Line(JOB, texts[1])]
    assert merger.outcome() == [Line(JOB, texts[2])]
