"""The console of the command."""

from __future__ import annotations

import time
from collections.abc import Callable
from itertools import groupby
from typing import TYPE_CHECKING

from rdzv.node.agent.orders import LogLine, Topic
from rdzv.node.output.console import Console
from rdzv.node.output.writer import Writer, same_file
from rdzv.node.ssh.merging import JOB, Line, Merger
from rdzv.node.ssh.plan import Plan

if TYPE_CHECKING:
    from rdzv.node.output.terminal import Terminal

_WARNING = "warning: "


class Screen:
    """`close` must be called to write the last lines."""

    def __init__(self, plan: Plan, terminal: Callable[[], Terminal] | None) -> None:
        self.is_merged = same_file(1, 2)
        stderr = Writer(2, JOB)
        self._writers = {1: stderr if self.is_merged else Writer(1, JOB), 2: stderr}
        names = (JOB, *(node.name for node in plan.nodes))
        self._consoles = {
            name: Console(name, stderr, log_time=plan.options.log_time, terminal=terminal) for name in names
        }
        self.console = self._consoles[JOB]
        self._merger = Merger()
        self._merges = plan.has_distinct_prefixes
        self._sources: dict[tuple[str, int], object] = {}  # by which a writer knows who continues a line

    def inform(self, text: str) -> None:
        self._print(Line(JOB, text))

    def warn(self, text: str) -> None:
        self._print(Line(JOB, _WARNING + text))

    def show(self, node: str, fd: int, data: bytes) -> None:
        """Show a piece of a launcher's output."""
        source = self._sources.setdefault((node, fd), object())
        pieces = self._merger.feed(node, fd, data, time.monotonic()) if self._merges else [data]
        for _, group in groupby(pieces, type):
            alike = list(group)
            if output := b"".join(piece for piece in alike if isinstance(piece, bytes)):
                self._writers[fd].put(output, source, prefix=f"[{node}] ".encode())
            for piece in alike:
                if isinstance(piece, Line):
                    self._print(piece)

    def note_stop(self) -> None:
        """Note that all launchers have got a signal."""
        self._merger.is_stopping = True

    def forget(self, node: str) -> None:
        """Note that the output of the node's launcher has ended."""
        self._merger.forget(node)
        self._sources = {key: source for key, source in self._sources.items() if key[0] != node}

    def close(self) -> None:
        """Print the outcome of the job, and return when all is written."""
        for line in self._merger.outcome():
            self._print(line)
        for writer in self._writers.values():
            writer.close()

    def _print(self, line: Line) -> None:
        topic = Topic.WARN if line.text.startswith(_WARNING) else Topic.NEWS
        self._consoles[line.name].log(LogLine(topic, line.text.removeprefix(_WARNING)), time.monotonic())
