"""What the launcher prints."""

from __future__ import annotations

import os
import time

import pytest

from rdzv.node.agent.model import WORKER_FAILED, Cause, Failure
from rdzv.node.agent.orders import Exit, LogLine, Topic
from rdzv.node.output.console import NEAR_LINES, Console
from rdzv.node.output.terminal import Terminal
from rdzv.node.output.writer import OWN_MAX, StreamWriter
from tests.node.unit.output.printed import read


class PlainTerminal(Terminal):
    width = 80
    can_pin = False

    def styled(self, text: str, style: str) -> str:
        return text


def wait(text: str) -> LogLine:
    return LogLine(Topic.WAIT, text)


def test_a_reason_to_wait_is_printed_when_it_lasts_and_again_when_it_changes() -> None:
    def story(console: Console) -> None:
        console.log(wait("1 of 2 nodes, 600 s left"), 0)
        console.log(wait("1 of 2 nodes, 599.5 s left"), 0.5)
        console.tick(1)
        for second in range(2, 29):
            console.log(wait(f"1 of 2 nodes, {600 - second} s left"), second)
        console.log(wait("2 of 3 nodes, 9 s left"), 29)
        console.tick(600)
        assert console.wakes_at() is None

    expected = ["1 of 2 nodes, 599.5 s left", "2 of 3 nodes, 9 s left"]
    assert read(story) == [f"[node] {text}" for text in expected]


def test_a_short_wait_prints_no_line() -> None:
    def story(console: Console) -> None:
        console.log(wait("0 of 1 nodes"), 0)
        assert console.wakes_at() is not None
        console.log(LogLine(Topic.NEWS, "round 1"), 0.5)
        assert console.wakes_at() is None
        console.tick(100)

    assert read(story) == ["[node] round 1"]


def broken(rank: int, text: str, *, victim: bool = False) -> Failure:
    return Failure(
        rank=rank, local_rank=1, exit_code=1, signal=0, text=text, ended_at=0, victim=victim, pid=47, ended_unix_s=1e9
    )


def broke(failure: Failure, *, after_s: float = 1.0, more: str = "") -> LogLine:
    text = f"rank {failure.rank} failed{more}"
    cause = Cause(kind=WORKER_FAILED, node_name="b", failure=failure, text=text)
    return LogLine(Topic.CAUSE, f"round 1 is over: {text}", cause, after_s)


def test_a_cause_that_ends_the_job_is_printed_once_with_the_outcome() -> None:
    def story(console: Console) -> None:
        expected = broke(broken(3, "Traceback\nValueError: x"), after_s=10)
        console.log(expected, 0)
        console.log(wait("waiting for b to stop"), 0)
        console.tick(5)
        assert expected.cause is not None
        console.finish(Exit(code=1, text=f"job failed: {expected.cause.text}", cause=expected.cause))

    lines = read(story)
    assert lines[0] == "[node] job failed: rank 3 failed"
    assert lines[2:] == ["[node]   Traceback", "[node]   ValueError: x"]


def test_only_the_final_cause_of_a_broken_round_is_printed_before_the_next_one() -> None:
    def story(console: Console) -> None:
        console.log(broke(broken(0, "Connection closed by peer", victim=True), after_s=5), 0)
        console.log(broke(broken(3, "Traceback\nValueError: x")), 0.1)
        console.log(broke(broken(3, "")), 0.2)  # a daemon sends the text once
        console.log(LogLine(Topic.NEWS, "round 2"), 0.3)
        console.log(broke(broken(3, "")), 9)
        console.tick(10)
        console.log(broke(broken(3, ""), more="; b sits out"), 11)
        console.tick(12)

    assert read(story) == [
        "[node] round 1 is over: rank 3 failed",
        "[node]   ValueError: x",
        "[node] round 2",
        "[node] round 1 is over: rank 3 failed",
        "[node] b sits out",
    ]


def test_recent_output_of_a_worker_is_not_quoted_unless_much_output_followed() -> None:
    failure = broken(3, "Traceback (most recent call last):\nValueError: x")
    end = Exit(code=1, text="job failed", cause=Cause(kind=WORKER_FAILED, failure=failure))

    def story(console: Console) -> None:
        console.quoted(3, 47)
        console.finish(end)
        for number in range(NEAR_LINES):
            console.log(LogLine(Topic.NEWS, str(number)), 0)
        console.finish(end)

    lines = read(story)
    assert lines[1].endswith(", output above: ValueError: x")
    assert lines[2:4] == ["[node] 0", "[node] 1"]
    assert lines[-2:] == ["[node]   Traceback (most recent call last):", "[node]   ValueError: x"]


def test_the_outcome_is_one_line_with_the_root_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()
    failure = broken(3, "Traceback\nValueError: x")

    def story(console: Console) -> None:
        cause = Cause(kind=WORKER_FAILED, node_name="b", failure=failure)
        console.finish(Exit(code=1, text="job failed: rank 3 on b", cause=cause))

    assert read(story) == [
        "[node] job failed: rank 3 on b",
        "[node]   local rank 1, pid 47, 2001-09-09 01:46:40",
        "[node]   Traceback",
        "[node]   ValueError: x",
    ]


def test_a_stopped_terminal_blocks_no_process_and_lost_lines_are_counted() -> None:
    ours, theirs = os.pipe()
    console = Console("node", StreamWriter(theirs, "node", pending_max=0, may_drop=True))
    line = "x" * 1000
    for _ in range(2 * OWN_MAX // len(line)):  # a pipe takes 64 KiB; then the writer blocks, and the queue fills
        console.log(LogLine(Topic.NEWS, line), 0)
    got = b""
    while b"dropped here" not in got:
        got += os.read(ours, 1 << 20)
        console.log(LogLine(Topic.NEWS, "more"), 0)
    os.close(ours)
    console.close()
    os.close(theirs)


def test_a_long_line_is_wrapped_only_on_a_terminal_and_between_facts_if_possible() -> None:
    sits_out = "gpu-1 sits out for 5 s: its workers keep failing while others do not"

    def story(console: Console) -> None:
        console.log(LogLine(Topic.NEWS, f"round 3 runs: 1 node, 2 ranks; {sits_out}; 1 spare"), 0)
        console.log(LogLine(Topic.NEWS, "word " * 20 + "x" * 80), 0)

    assert len(read(story)) == 2
    assert read(story, PlainTerminal) == [
        "[node] round 3 runs: 1 node, 2 ranks; gpu-1 sits out for 5 s:",
        "[node]   its workers keep failing while others do not; 1 spare",
        "[node] " + " ".join(["word"] * 14),
        "[node]   " + " ".join(["word"] * 6),
        "[node]   " + "x" * 80,
    ]


def test_a_line_of_a_worker_is_not_wrapped() -> None:
    failure = Failure(rank=0, local_rank=0, exit_code=1, signal=0, text="x; " * 40, ended_at=0)
    cause = Cause(kind=WORKER_FAILED, text="rank 0 failed", failure=failure)
    lines = read(lambda console: console.log(LogLine(Topic.CAUSE, cause.text, cause), 0), PlainTerminal)
    assert lines[1] == "[node]   " + ("x; " * 40).strip()


class HeldBack:
    folded = 5
    interrupted = True
    repeated = False

    def __init__(self) -> None:
        self.shown = False

    def unfold_other_lines(self) -> None:
        """It has only a traceback."""

    def unfold(self) -> None:
        self.shown = True


def test_workers_that_were_interrupted_have_one_line_together() -> None:
    streams = [HeldBack(), HeldBack()]

    def story(console: Console) -> None:
        for rank, stream in enumerate(streams):
            console.fold(rank, stream)
        console.finish(Exit(code=130, text="left the job: got SIGINT"))

    assert read(story) == [
        "[node] the workers were interrupted, 10 lines hidden (see --console=all)",
        "[node] left the job: got SIGINT",
    ]
    assert not any(stream.shown for stream in streams)


def test_the_worker_whose_interruption_broke_the_round_is_shown() -> None:
    failure = Failure(rank=1, local_rank=1, exit_code=0, signal=2, text="KeyboardInterrupt", ended_at=0)
    cause = Cause(kind=WORKER_FAILED, text="rank 1 was killed by SIGINT", failure=failure)
    stream = HeldBack()

    def story(console: Console) -> None:
        console.fold(1, stream)
        console.log(LogLine(Topic.CAUSE, cause.text, cause), 0)

    read(story)
    assert stream.shown


def test_a_path_or_an_exception_in_a_line_does_not_control_the_terminal() -> None:
    assert read(lambda it: it.log(LogLine(Topic.NEWS, "to /a\x1b[2Jü"), 0)) == ["[node] to /a\\x1b[2Jü"]
