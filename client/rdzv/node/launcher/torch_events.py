"""Send the events that torchrun records to a handler of torch (--event-log-handler).

torch's own handlers are `null` and `console`. Others are added to torch.distributed.elastic.events by the user's code.
Only a thread of this module imports torch, and handlers may block it.
"""

from __future__ import annotations

import asyncio
import json
import queue
import threading
import time
from collections.abc import Callable
from typing import Any, Literal

from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent.model import Assignment
from rdzv.node.cli.options import Options
from rdzv.node.processes.facts import WorkerExited

NO_HANDLER = "null"
IMPORT_S = 120.0  # to import torch, which can take longer than a short job
CLOSE_S = 10.0  # for the last events

State = Literal["START", "SUCCEEDED", "FAILED", "TERMINATED"]


class TorchEvents:
    """The events of one node. Methods return at once, except for `close`."""

    def __init__(self, options: Options, warn: Callable[[str], None]) -> None:
        self._options = options
        self._warn = warn
        self._loop = asyncio.get_running_loop()
        self._began_at = time.monotonic()
        self._queue: queue.SimpleQueue[tuple[str, dict[str, Any]] | None] = queue.SimpleQueue()
        self._seat: Assignment | None = None
        self.stopping = False  # by this launcher
        self.has_outcome = False  # the node has stayed until the end of the job
        self._has_imported = threading.Event()
        self._thread: threading.Thread | None = None
        if options.event_log_handler != NO_HANDLER:
            self._thread = threading.Thread(target=self._send_all, daemon=True)
            self._thread.start()

    def started(self, seat: Assignment) -> None:
        """Record that the workers of a round run."""
        self._seat, self.stopping = seat, False
        for local_rank in range(seat.slots):
            self._record("START", local_rank=local_rank)

    def ended(self, fact: WorkerExited, text: str) -> None:
        """Record the end of a worker. `text`: its error."""
        failed = bool(fact.exit_code or fact.signal)
        self._record(
            "SUCCEEDED" if not failed else "TERMINATED" if self.stopping else "FAILED",
            local_rank=fact.local_rank,
            exit_code=-fact.signal or fact.exit_code,
            pid=fact.pid,
            error=text,
        )

    async def close(self) -> None:
        """Record the end of this node, and return when the handler has all events."""
        if self._thread is None:
            return
        self._record("SUCCEEDED" if self.has_outcome else "FAILED")
        self._queue.put(None)
        try:
            await run_blocking(self._has_imported.wait, within_s=IMPORT_S)
            await run_blocking(self._thread.join, within_s=CLOSE_S)
        except TimeoutError:
            self._warn(f"--event-log-handler={self._options.event_log_handler} takes too long: events are lost")

    def _record(
        self, state: State, local_rank: int | None = None, exit_code: int | None = None, pid: int = 0, error: str = ""
    ) -> None:
        """Queue an event with the fields that torch's agent gives it. Without a local rank it is about the node."""
        if self._thread is None:
            return
        seat, options = self._seat, self._options
        more: dict[str, object] = {
            "group_world_size": seat.group_size if seat is not None else None,
            "entry_point": options.training_script,
        }
        if local_rank is not None and seat is not None:
            more |= {
                "local_rank": [local_rank],
                "role_rank": [seat.role_first_rank + local_rank],
                "role_world_size": [seat.role_world_size],
                "exit_code": [exit_code],
                "worker_pid": [pid or None],
            }
        metadata = {
            "run_id": options.run_id,
            "global_rank": None if local_rank is None or seat is None else seat.first_rank + local_rank,
            "group_rank": seat.group_rank if seat is not None else None,
            "worker_id": str(pid) if pid else None,
            "role": options.role,
            "hostname": options.node_name,
            "state": state,
            "total_run_time": int(time.monotonic() - self._began_at),
            "rdzv_backend": "rendezvousd",
            "raw_error": error or None,
            "metadata": json.dumps(more),
            "agent_restarts": seat.restart_count if seat is not None else 0,
            "duration_ms": None,
        }
        self._queue.put(("AGENT" if local_rank is None else "WORKER", metadata))

    def _send_all(self) -> None:
        """Run in the thread: import torch, and send events until the end."""
        try:
            try:
                from torch.distributed.elastic import events
            finally:
                self._has_imported.set()
            while (event := self._queue.get()) is not None:
                source, metadata = event
                name = f"torchelastic.worker.status.{metadata['state']}"
                at_ms = int(time.time() * 1000)
                made = events.Event(name, source=events.EventSource[source], timestamp=at_ms, metadata=metadata)
                events.record(made, self._options.event_log_handler)
        except Exception as error:  # noqa: BLE001  a handler is the user's code
            text = f"--event-log-handler={self._options.event_log_handler} has failed: {type(error).__name__}: {error}"
            self._loop.call_soon_threadsafe(self._warn, text)
