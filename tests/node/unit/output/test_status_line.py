"""The line at the bottom of a terminal that says what a node waits for."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator

import pytest

from rdzv.node.agent.model import Cause
from rdzv.node.agent.orders import Exit, LogLine, Topic
from rdzv.node.output.console import Console
from rdzv.node.output.terminal import Terminal
from rdzv.node.output.wait import QUIET_S, Wait
from rdzv.node.output.writer import StreamWriter
from tests.support.screen import Screen

PATIENCE_S = 60.0  # for the thread that writes


class Foreground(Terminal):
    """A terminal of 80 columns that nothing else uses."""

    columns = 79
    width = 80
    can_pin = True


class Node:
    """A launcher's console, and the screen that it writes to."""

    def __init__(self) -> None:
        ours, self._theirs = os.pipe()
        self.terminal = Foreground()
        self.screen = Screen(ours)
        self.console = Console("node", StreamWriter(self._theirs, "node"), terminal=lambda: self.terminal)

    def waits(self, text: str, now: float) -> None:
        self.console.log(LogLine(Topic.WAIT, text), now)

    def sees(self, *lines: str) -> None:
        """Wait until the screen shows exactly these lines."""
        give_up_at = time.monotonic() + PATIENCE_S
        while self.screen.lines != list(lines):
            assert time.monotonic() < give_up_at, self.screen.lines
            time.sleep(0.005)

    def close(self) -> None:
        self.console.close()
        os.close(self._theirs)
        self.screen.end()


@pytest.fixture
def node() -> Iterator[Node]:
    node = Node()
    yield node
    node.close()


def test_one_line_counts_down_below_all_others_and_is_gone_when_the_wait_is_over(node: Node) -> None:
    node.console.log(LogLine(Topic.NEWS, "run id train"), 0)
    node.waits("waiting: 1 of 2 nodes joined, 600 s left", 0)
    node.console.tick(QUIET_S)
    node.sees("[node] run id train", "[node] waiting: 1 of 2 nodes joined, 599 s left")
    assert node.console.wakes_at() == QUIET_S + 1
    node.console.tick(38)
    node.console.log(LogLine(Topic.WARN, "a warning"), 38)
    above = ("[node] run id train", "[node] warning: a warning")
    node.sees(*above, "[node] waiting: 1 of 2 nodes joined, 562 s left")
    node.console.log(LogLine(Topic.NEWS, "round 1: 2 nodes"), 39)
    assert node.console.wakes_at() is None
    node.sees(*above, "[node] round 1: 2 nodes")


def test_a_short_wait_is_not_shown(node: Node) -> None:
    node.waits("waiting: 1 of 2 nodes joined, 600 s left", 0)
    node.console.log(LogLine(Topic.NEWS, "round 1: 2 nodes"), QUIET_S / 2)
    node.sees("[node] round 1: 2 nodes")


def test_output_of_workers_stays_above_the_line_and_whole(node: Node) -> None:
    put, source = node.console.writer.put, object()
    node.waits("waiting for the workers to stop, SIGKILL in 30 s", 0)
    node.console.tick(QUIET_S)
    put(b"saving\n", source)
    node.sees("saving", "[node] waiting for the workers to stop, SIGKILL in 29 s")
    put(b"50 %", source)
    node.sees("saving", "50 %")
    node.console.tick(QUIET_S + 1)
    put(b"\r100 %\n", source)
    node.sees("saving", "100 %", "[node] waiting for the workers to stop, SIGKILL in 28 s")


def test_the_line_is_there_before_the_cause_of_the_break_is_known(node: Node) -> None:
    cause = Cause(kind="NODE_LOST", text="node b was lost")
    node.console.log(LogLine(Topic.CAUSE, "round 1 is over: node b was lost", cause, after_s=5), 0)
    node.waits("waiting for workers to stop on b", 0)
    node.console.tick(3)
    node.sees("[node] waiting for workers to stop on b, 3 s so far")
    node.console.tick(5)
    node.sees("[node] round 1 is over: node b was lost", "[node] waiting for workers to stop on b, 5 s so far")


def test_a_reason_that_does_not_fit_is_printed_once_and_cut_in_the_line(node: Node) -> None:
    text = f"waiting for a daemon, 590 s left: {'x' * 30}\n  start rendezvousd on head"
    node.waits(text, 0)
    node.console.tick(QUIET_S)
    node.console.tick(QUIET_S + 30)
    whole = (f"[node] waiting for a daemon, 590 s left: {'x' * 30}", "[node]   start rendezvousd on head")
    node.sees(*whole, f"[node] waiting for a daemon, 559 s left: {'x' * 30}")
    other = "1 other job with the same --nnodes waits here with 1 of 2 nodes: job-tpyo"
    node.waits(f"1 of 2 nodes joined, 9 s left; {other}", 40)
    node.console.tick(41)
    node.sees(
        *whole,
        "[node] 1 of 2 nodes joined, 9 s left;",
        "[node]   1 other job with the same --nnodes waits here with 1 of 2 nodes:",
        "[node]   job-tpyo",
        "[node] 1 of 2 nodes joined, 8 s left; 1 other job with the same --nnodes waits…",
    )


def test_the_end_of_the_launcher_removes_the_line(node: Node) -> None:
    node.waits("waiting: 1 of 2 nodes joined, 600 s left", 0)
    node.console.tick(QUIET_S)
    node.console.finish(Exit(code=130, text="left the job: got SIGINT"))
    node.console.close()
    node.sees("[node] left the job: got SIGINT")


def test_in_the_background_the_reason_is_an_ordinary_line(node: Node) -> None:
    node.terminal.can_pin = False
    for second in range(3):
        node.waits(f"1 of 2 nodes joined, {600 - second} s left", second)
    node.sees("[node] 1 of 2 nodes joined, 599 s left")
    node.terminal.can_pin = True
    node.waits("1 of 2 nodes joined, 597 s left", 3)
    node.console.tick(4)
    node.sees("[node] 1 of 2 nodes joined, 599 s left", "[node] 1 of 2 nodes joined, 596 s left")


@pytest.mark.parametrize(
    ("text", "after_10_s"),
    [
        ("2 of 4 ready, starting in 30 s unless more arrive", "2 of 4 ready, starting in 20 s unless more arrive"),
        ("workers may be alive on b for 12 s more", "workers may be alive on b for 2 s more"),
        ("1 of 2 nodes joined, 4 s left", "1 of 2 nodes joined, 0 s left"),
        ("node b was silent for 5 s", "node b was silent for 5 s, 10 s so far"),
    ],
)
def test_only_the_time_that_is_left_counts_down(text: str, after_10_s: str) -> None:
    assert Wait.begin(LogLine(Topic.WAIT, text), 100).clocked(110) == after_10_s
