"""The console of the command."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from rdzv.node import messages
from rdzv.node.agent.orders import LogLine, Topic
from rdzv.node.output.console import Console
from rdzv.node.output.losses import Losses
from rdzv.node.output.marks import Marked
from rdzv.node.output.writer import StreamWriter, same_file, stdout_is_data
from rdzv.node.ssh.merging import JOB, LauncherLine, Merger, Piece
from rdzv.node.ssh.plan import SshPlan
from rdzv.node.ssh.protocol import WorkerBytes
from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN

if TYPE_CHECKING:
    from rdzv.node.output.terminal import Terminal


class Screen:
    """`close` must be called to write the last lines."""

    def __init__(self, plan: SshPlan, terminal: Callable[[], Terminal] | None) -> None:
        self.last_line = ""  # follows the outcome
        self.is_merged = same_file(1, 2)
        may_drop = plan.outlives_command  # such a job must not wait for a command
        stderr = StreamWriter(2, JOB, may_drop=may_drop)
        self.is_terminal = stderr.is_terminal
        stdout = stderr if self.is_merged else StreamWriter(1, JOB, may_drop=may_drop)
        self._is_data = stdout_is_data()
        self._losses = Losses(self.warn)
        self._on_loss = {fd: self._losses.watch(is_stdout=fd == 1).console for fd in (1, 2)}
        self._writers = {1: stdout, 2: stderr}
        names = (JOB, *(node.name for node in plan.nodes))
        self._consoles = {
            name: Console(name, stderr, log_time=plan.options.log_time, terminal=terminal) for name in names
        }
        self.console = self._consoles[JOB]
        self._merger = Merger()
        self._sources: dict[tuple[str, int], object] = {}  # by which a writer knows who continues a line

    @property
    def has_outcome(self) -> bool:
        """Return whether a launcher has sent the last line of the job."""
        return bool(self._merger.outcome())

    def inform(self, text: str) -> None:
        self._print(LauncherLine(JOB, text))

    def warn(self, text: str) -> None:
        self._print(LauncherLine(JOB, text, is_warning=True))

    def show(self, node: str, piece: Marked | WorkerBytes) -> None:
        """Show a line of a launcher, or output of its workers."""
        self._write(self._merger.feed(node, piece, time.monotonic()))

    def tick(self) -> None:
        """Show what was held back, if it is due."""
        self._write(self._merger.tick(time.monotonic()))

    def note_stop(self) -> None:
        """Note that all launchers have got a signal."""
        self._merger.is_stopping = True

    def forget(self, node: str) -> None:
        """Note that the output of the node's launcher has ended."""
        self._sources = {key: source for key, source in self._sources.items() if key[0] != node}

    def is_full(self) -> bool:
        """Return whether the hosts must wait for the reader."""
        return any(writer.is_full for writer in self._writers.values())

    def hurry(self) -> None:
        """See StreamWriter.hurry."""
        for writer in self._writers.values():
            writer.hurry()

    async def close(self, code: int) -> int:
        """Print the outcome of the job, and return the command's exit code when all is written."""
        self._write(self._merger.tick(math.inf))
        await self._writers[1].flush()
        if (loss := self._losses.of_stdout) and not code:
            self.inform(messages.succeeded_without_output(loss))
            code = DO_NOT_RUN_AGAIN
        else:
            self._write(self._merger.outcome())
        if self.last_line:
            self.inform(self.last_line)
        for writer in self._writers.values():
            await writer.flush()
            writer.close()
        return code

    def _write(self, pieces: Iterable[Piece]) -> None:
        for piece in pieces:
            if isinstance(piece, LauncherLine):
                self._print(piece)
                continue
            fd, data = piece.output.fd, piece.output.text.encode("latin-1")
            source = None if fd == 1 and self._is_data else self._sources.setdefault((piece.node, fd), object())
            self._writers[fd].put(data, source, prefix=f"[{piece.node}] ".encode(), on_loss=self._on_loss[fd])

    def _print(self, line: LauncherLine) -> None:
        topic = Topic.WARN if line.is_warning else Topic.NEWS
        self._consoles[line.name].log(LogLine(topic, line.text), time.monotonic())
