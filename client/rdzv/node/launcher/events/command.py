"""Run the command of `--on-event`, beside all other work of the launcher."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from rdzv.compat.swallowed import suppress
from rdzv.node.launcher.shell_command import ShellCommand
from rdzv.node.processes.supervisor import Supervisor
from rendezvousd.common import aio
from rendezvousd.common.notices import END, LIMIT_S, HookEvent, Queue, message
from rendezvousd.common.redaction import secret_values


class EventCommand:
    """Runs one command at a time. All calls belong to the event loop of the launcher."""

    def __init__(
        self, command: str, environ: Mapping[str, str], supervisor: Supervisor, warn: Callable[[str], None]
    ) -> None:
        self.shell = ShellCommand("--on-event", command, LIMIT_S, environ, supervisor)
        self.run_id = ""
        self._secrets = secret_values(environ)
        self._warn = warn
        self._queue = Queue()
        self._changed = asyncio.Event()
        self._ends_at: float | None = None  # after that, only the end of the job is still sent
        self._now = asyncio.get_running_loop().time

    def put(self, event: HookEvent) -> None:
        self._queue = self._queue.put(event)
        self._changed.set()

    def close(self) -> None:
        """Let `run` return, after it has sent the waiting events without pauses."""
        self._ends_at = self._now() + LIMIT_S / 2
        self._changed.set()

    async def run(self) -> None:
        while self._queue.waiting or self._ends_at is None:
            self._changed.clear()
            due_at = self._queue.due_at()
            if due_at is not None and (self._ends_at is not None or self._now() >= due_at):
                self._queue, event = self._queue.take(self._now())
                await self._send(event)
                continue
            with suppress(TimeoutError):
                await aio.wait_for(self._changed.wait(), None if due_at is None else due_at - self._now())

    async def _send(self, event: HookEvent) -> None:
        if event.kind != END and self._ends_at is not None and self._now() >= self._ends_at:
            self._warn(f"--on-event is too slow, so the event {event.kind} is dropped")
        elif failure := await self.shell.run(*message(event, self.run_id, self._secrets)):
            self._warn(f"{failure} (event {event.kind})")
