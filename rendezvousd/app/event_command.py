"""Run the command of --on-event. No job waits for it, and it gets the text of a job only as data."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import subprocess
from collections.abc import AsyncIterator, Iterator, Mapping

from rendezvousd.app.job_notices import JobNotices
from rendezvousd.common import aio
from rendezvousd.common.memory_file import memory_file
from rendezvousd.common.notices import LIMIT_S, HookEvent, Queue, message
from rendezvousd.common.redaction import secret_values, without_secrets
from rendezvousd.common.text import one_line
from rendezvousd.config.options import TOKEN_VARIABLE
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.leader_gate import LeaderGate

log = logging.getLogger("rendezvousd.on_event")

RUNNING_MAX = 8  # commands at a time, each for another job
JOBS_MAX, WAITING_MAX = 4096, 64  # with events that wait, and these events of one job; further ones are dropped
CLOSE_S = 3.0  # for the waiting events when the daemon ends
LOOK_S = 0.02
OUTPUT_BYTES, TAIL_BYTES = 16 << 20, 4096


class EventCommand:
    """Runs one command at a time for each run id, so that its messages keep their order."""

    def __init__(self, command: str, environ: Mapping[str, str], limit_s: float = LIMIT_S) -> None:
        self._command = command
        self._limit_s = limit_s
        self._environ = {name: value for name, value in environ.items() if name != TOKEN_VARIABLE}
        self._secrets = secret_values(environ)
        self._queues: dict[str, Queue] = {}  # by run id
        self._changed: dict[str, asyncio.Event] = {}  # the same
        self._tasks: set[asyncio.Task[None]] = set()
        self._running = asyncio.Semaphore(RUNNING_MAX)
        self._is_closing = False

    def put(self, run_id: str, event: HookEvent) -> None:
        queue = self._queues.get(run_id, Queue()).put(event)
        if len(queue.waiting) > WAITING_MAX or (run_id not in self._queues and len(self._queues) >= JOBS_MAX):
            log.warning("--on-event is too slow, so the event %s is dropped", event.kind, extra={"run_id": run_id})
            return
        if run_id not in self._queues:
            self._changed[run_id] = asyncio.Event()
            task = asyncio.create_task(self._send_all(run_id))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        self._queues[run_id] = queue
        self._changed[run_id].set()

    async def close(self) -> None:
        """Send the waiting events without pauses, and kill the commands that take too long for that."""
        self._is_closing = True
        for changed in self._changed.values():
            changed.set()
        if self._tasks and (late := (await asyncio.wait(self._tasks, timeout=CLOSE_S))[1]):
            log.warning("--on-event is too slow, so the last events of %s are dropped", ", ".join(self._queues))
            for task in late:
                task.cancel()
            await asyncio.wait(late)

    async def _send_all(self, run_id: str) -> None:
        """Return when no event waits, and the sent ones no longer delay the next."""
        now, changed = asyncio.get_running_loop().time, self._changed[run_id]
        while (queue := self._queues[run_id]).waiting or (now() < queue.spent_until and not self._is_closing):
            changed.clear()
            due_at = queue.due_at()
            if due_at is not None and (self._is_closing or now() >= due_at):
                async with self._running:
                    self._queues[run_id], event = self._queues[run_id].take(now())
                    if failure := await self._run(*message(event, run_id, self._secrets)):
                        log.warning("--on-event %s (event %s)", failure, event.kind, extra={"run_id": run_id})
                continue
            with contextlib.suppress(TimeoutError):
                await aio.wait_for(changed.wait(), (queue.spent_until if due_at is None else due_at) - now())
        del self._queues[run_id], self._changed[run_id]

    async def _run(self, variables: Mapping[str, str], data: bytes) -> str:
        """Return why the command has failed. Empty: it has passed. If the call is cancelled, the command is killed."""
        try:
            with _file(data) as stdin, _file(b"") as output:
                # Popen uses vfork. The event loop's own way forks, which is slow and unsafe beside gRPC's threads.
                process = subprocess.Popen(  # noqa: ASYNC220
                    ["/bin/sh", "-c", self._command],
                    env={**self._environ, **variables},
                    stdin=stdin,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                )
                if not await self._ends(process, output):
                    return f"takes longer than {self._limit_s:g} s, or prints too much"
                tail = os.pread(output, TAIL_BYTES, max(0, os.fstat(output).st_size - TAIL_BYTES))
        except OSError as error:
            return f"cannot be started: {error}"
        if not process.returncode:
            return ""
        line = one_line(without_secrets(tail.decode(errors="replace").strip().rpartition("\n")[2], self._secrets))[:200]
        how = (
            f"was killed by signal {-process.returncode}"
            if process.returncode < 0
            else f"exited with code {process.returncode}"
        )
        return f"{how}: {line}" if line else how

    async def _ends(self, process: subprocess.Popen[bytes], output: int) -> bool:
        """Return whether the command ends within its limits. Otherwise it is killed with its children."""
        try:
            with contextlib.suppress(TimeoutError):
                async with aio.timeout(self._limit_s):
                    while process.poll() is None and os.fstat(output).st_size < OUTPUT_BYTES:  # noqa: ASYNC110
                        await asyncio.sleep(LOOK_S)
            return process.returncode is not None
        finally:
            if process.returncode is None:
                with contextlib.suppress(OSError):
                    os.killpg(process.pid, signal.SIGKILL)
                await asyncio.sleep(LOOK_S)
                process.poll()


@contextlib.contextmanager
def _file(data: bytes) -> Iterator[int]:
    """Yield the descriptor of a file in memory, because the daemon may have no writable folder. Raises OSError."""
    with open(memory_file("rdzv-event"), "w+b", buffering=0) as file:
        file.write(data)
        file.seek(0)
        yield file.fileno()


@contextlib.asynccontextmanager
async def sending_events(command: str, leader_gate: LeaderGate) -> AsyncIterator[None]:
    """Run this command for the events of all jobs in this scope."""
    if not command:
        yield
        return
    runner = EventCommand(command, os.environ)

    def follow(engine: Engine) -> None:
        JobNotices(engine, runner.put)

    leader_gate.on_open.append(follow)
    try:
        yield
    finally:
        await runner.close()
