"""Run the site's own health check."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterator, Mapping

from rdzv.node.output.failure_report import last_output
from rdzv.node.processes.facts import HelperEnded
from rdzv.node.processes.spawner_process import SpawnError
from rdzv.node.processes.supervisor import Supervisor
from rendezvousd.common import aio
from rendezvousd.common.text import cut

HELPER = "health command"
END_S = 1.0  # for the end of a killed command, which may hang in the driver
TAIL_BYTES = 4096
PIPE_BYTES = 1 << 20  # the most that a pipe holds
TEXT_BYTES = 200


class HealthCommand:
    """A command for `sh -c`. All calls belong to the event loop of the launcher."""

    def __init__(self, command: str, limit_s: float, environ: Mapping[str, str], supervisor: Supervisor) -> None:
        self._argv = ["/bin/sh", "-c", f"exec >&2\n{command}"]
        self._limit_s, self._environ, self._supervisor = limit_s, environ, supervisor
        self._end: asyncio.Future[HelperEnded] | None = None

    def ended(self, fact: HelperEnded) -> None:
        if fact.name == HELPER and self._end is not None and not self._end.done():
            self._end.set_result(fact)

    async def run(self) -> str:
        """Return why the command has failed. Empty: it has passed. If the call is cancelled, the command is killed."""
        try:
            with _output() as (output, tail):
                end = await self._run(output)
        except TimeoutError:
            return f"--health-command takes longer than {self._limit_s:g} s"
        except (OSError, SpawnError) as error:
            return f"--health-command cannot be started: {error}"
        if not end.exit_code and not end.signal:
            return ""
        how = f"was killed by signal {end.signal}" if end.signal else f"exited with code {end.exit_code}"
        line = cut(last_output(bytes(tail)).rpartition("\n")[2].strip(), TEXT_BYTES).replace("\n", " ")
        return f"--health-command {how}" + (f": {line}" if line else "")

    async def _run(self, output: int) -> HelperEnded:
        """Raises TimeoutError and SpawnError."""
        try:
            async with aio.timeout(self._limit_s):
                await self._supervisor.stop_helper(HELPER)  # an earlier run may still hang
                self._end = asyncio.get_running_loop().create_future()
                await self._supervisor.start_helper(HELPER, self._argv, self._environ, stderr=output)
                return await self._end
        finally:
            with contextlib.suppress(TimeoutError):
                async with aio.timeout(END_S):
                    await self._supervisor.stop_helper(HELPER)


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
