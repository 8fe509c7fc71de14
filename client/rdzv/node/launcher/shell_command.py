"""Run a shell command of the user, with a time limit."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterator, Mapping

from rdzv.compat.swallowed import suppress
from rdzv.node.output.failure_report import last_output
from rdzv.node.processes.facts import HelperEnded
from rdzv.node.processes.spawner_process import SpawnError
from rdzv.node.processes.supervisor import Supervisor
from rendezvousd.common import aio
from rendezvousd.common.memory_file import memory_file
from rendezvousd.common.text import cut

END_S = 1.0  # for the end of a killed command, which may hang in the driver
TAIL_BYTES = 4096
PIPE_BYTES = 1 << 20  # the most that a pipe holds
TEXT_BYTES = 200


class ShellCommand:
    """A command for `sh -c`. All calls belong to the event loop of the launcher."""

    def __init__(
        self, option: str, command: str, limit_s: float, environ: Mapping[str, str], supervisor: Supervisor
    ) -> None:
        self._option = option
        self._command = command
        self._limit_s = limit_s
        self._environ = environ
        self._supervisor = supervisor
        self._end: asyncio.Future[HelperEnded] | None = None
        self.exit_code: int | None = None  # of the last run that has ended by itself

    def ended(self, fact: HelperEnded) -> None:
        if fact.name == self._option and self._end is not None and not self._end.done():
            self._end.set_result(fact)

    async def run(self, variables: Mapping[str, str] | None = None, stdin: bytes = b"") -> str:
        """Return why the command has failed. Empty: it has passed. If the call is cancelled, the command is killed."""
        try:
            with _output() as (output, tail), _input(stdin) as inputs:
                end = await self._run({**self._environ, **(variables or {})}, inputs, output)
        except TimeoutError:
            return f"{self._option} takes longer than {self._limit_s:g} s"
        except (OSError, SpawnError) as error:
            return f"{self._option} cannot be started: {error}"
        self.exit_code = end.exit_code
        if not end.exit_code and not end.signal:
            return ""
        how = f"was killed by signal {end.signal}" if end.signal else f"exited with code {end.exit_code}"
        line = cut(last_output(bytes(tail)).rpartition("\n")[2].strip(), TEXT_BYTES).replace("\n", " ")
        return f"{self._option} {how}" + (f": {line}" if line else "")

    async def _run(self, environ: Mapping[str, str], inputs: tuple[int, ...], output: int) -> HelperEnded:
        """Raises TimeoutError and SpawnError."""
        redirections = ">&2 <&3 3<&-" if inputs else ">&2"
        argv = ["/bin/sh", "-c", f"exec {redirections}\n{self._command}"]
        try:
            async with aio.timeout(self._limit_s):
                await self._supervisor.stop_helper(self._option)  # an earlier run may still hang
                self._end = asyncio.get_running_loop().create_future()
                await self._supervisor.start_helper(self._option, argv, environ, inputs, stderr=output)
                return await self._end
        finally:
            with suppress(TimeoutError):
                async with aio.timeout(END_S):
                    await self._supervisor.stop_helper(self._option)


@contextlib.contextmanager
def _input(data: bytes) -> Iterator[tuple[int, ...]]:
    """Yield a descriptor with these bytes, or none if there are none. Raises OSError."""
    if not data:
        yield ()
        return
    with open(memory_file("rdzv-input"), "w+b", buffering=0) as file:
        file.write(data)
        file.seek(0)
        yield (file.fileno(),)


@contextlib.contextmanager
def _output() -> Iterator[tuple[int, bytearray]]:
    """Yield a descriptor, and the last bytes that were written to it. It is a pipe, because a host may have no writable
    folder. Raises OSError."""
    loop, tail, (reader, writer) = asyncio.get_running_loop(), bytearray(), os.pipe()

    def read() -> None:
        with contextlib.suppress(BlockingIOError):
            tail[:] = (tail + os.read(reader, PIPE_BYTES))[-TAIL_BYTES:]

    os.set_blocking(reader, False)
    loop.add_reader(reader, read)
    try:
        yield writer, tail
        read()
    finally:
        loop.remove_reader(reader)
        os.close(reader)
        os.close(writer)
