"""Read the GPUs of the job through the probe, with a time limit."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from rdzv.compat.swallowed import log_swallowed
from rdzv.node.agent.hardware_readings import GpuReading, HardwareReading
from rdzv.node.processes.spawner_process import SpawnError
from rdzv.node.processes.supervisor import Supervisor
from rendezvousd.common import aio

# Without the persistence daemon, the driver initialises each GPU for its first client, which takes seconds.
START_S = 10.0
QUERY_S = 2.0  # without an answer. While answers come, a reading may take START_S
HELPER = "gpu probe"
_NO_DRIVER = (9, 12)  # NVML's errors on a host that only has the library: DRIVER_NOT_LOADED, LIBRARY_NOT_FOUND


class Gpus:
    """The first `count` GPUs of `visible`, a value of CUDA_VISIBLE_DEVICES. Without a count it is unknown which of them
    the job uses, and all are read. All calls belong to the event loop of the launcher."""

    def __init__(
        self,
        environ: Mapping[str, str],
        visible: str | None,
        count: int | None,
        supervisor: Supervisor,
        tasks: aio.TaskGroup,
    ) -> None:
        self._wanted = None if visible is None else [entry.strip() for entry in visible.split(",")]
        self._environ, self._count = environ, count
        self._supervisor, self._tasks = supervisor, tasks
        self._names: dict[int, str] = {}  # of the GPUs that have answered, by position
        self._troubles: dict[int, dict[str, Any]] = {}  # the last states of those that NVML cannot use
        self._probe: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._ending: asyncio.Task[None] | None = None  # of the last probe
        self._asking = asyncio.Lock()
        self._has_no_driver = False  # then no restart waits for another probe
        self._error = ""  # that NVML itself has returned in the last reading
        self.driver = ""  # its version

    async def listen(self) -> None:
        """Record Xids from now on, for the next `read`."""
        async with self._asking:
            has_probe = self._probe is not None
        if not has_probe:
            await self.read()

    async def release(self) -> None:
        """Record no more Xids. A GPU cannot be reset while a process uses NVML."""
        async with self._asking:
            self._end_probe()

    async def read_afresh(self) -> HardwareReading:
        """Return the reading of a new process, after workers have failed at their start. An error of NVML then proves
        that the GPUs which it has known are gone."""
        xids = (await self.read()).xids if self._probe is not None else ()
        await self.release()
        reading = await self.read()
        if self._error:
            trouble = f"can no longer be opened: {self._error}"
            gpus = {at: GpuReading(name=name, trouble=trouble) for at, name in self._names.items()}
            reading = HardwareReading(gpus=gpus) if gpus else reading
        return replace(reading, xids=(*xids, *reading.xids))

    async def read(self) -> HardwareReading:
        """Return the state of the GPUs, and their Xids since the last call."""
        xids: tuple[tuple[str, int], ...] = ()
        if self._has_no_driver:
            return HardwareReading()
        async with self._asking:
            if self._probe is not None and self._probe[0].at_eof():  # it was killed
                self._end_probe()
            limit_s = QUERY_S if self._probe is not None else START_S
            try:
                async with aio.timeout(START_S) as whole:
                    reader, writer = self._probe or await self._start()
                    writer.write(json.dumps({"gpus": self._wanted, "count": self._count}).encode() + b"\n")
                    xids = tuple((self._name(at), xid) for at, xid in (await _reply(reader, limit_s))["xids"])
                    reply = await _reply(reader, limit_s)
            except TimeoutError:
                reply = {"error": f"NVML does not answer within {START_S if whole.expired() else limit_s:g} s"}
            except (OSError, ValueError, SpawnError):
                log_swallowed()
                reply = {"error": "the process that queries NVML has failed; is nvidia-ml-py installed?"}
            self._error = reply["error"] if "code" in reply else ""
            if "error" in reply:
                self._end_probe()
                self._has_no_driver = reply.get("code") in _NO_DRIVER and not self._names
                unknown = "" if self._has_no_driver else f"the GPUs are not checked: {reply['error']}"
                return HardwareReading(xids=xids, unknown=unknown)
        self.driver = reply["driver"] or ""
        return HardwareReading(gpus=self._readings(reply["gpus"]), xids=xids)

    def _end_probe(self) -> None:
        if self._probe is not None:
            self._probe[1].close()
            self._probe = None
            self._ending = self._tasks.create_task(self._supervisor.stop_helper(HELPER))

    async def _start(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if self._ending is not None:
            await asyncio.shield(self._ending)  # a probe that hangs in the driver must not get company
        ours, theirs = socket.socketpair()
        with theirs, contextlib.ExitStack() as on_error:
            on_error.callback(ours.close)
            command = [sys.executable, str(Path(__file__).with_name("probe.py"))]
            self._probe = await asyncio.open_unix_connection(sock=ours)
            on_error.pop_all()
            await self._supervisor.start_helper(HELPER, command, self._environ, (theirs.fileno(),))
        return self._probe

    def _readings(self, states: list[dict[str, Any] | None]) -> dict[int, GpuReading]:
        """Return the readings, and ask for the same GPUs by UUID from now on: indices move if a GPU disappears."""
        wanted = self._wanted or [str(index) for index in range(len(states))]
        found = {}
        for at, reply in enumerate(states):
            # After its next start, NVML may only report an unknown error for a GPU that is still lost.
            earlier, is_silent = self._troubles.pop(at, None), reply is None or reply.pop("is_silent", False)
            state = (earlier if earlier and earlier.get("is_proof", True) else reply) if is_silent else reply
            if state is None or ("trouble" in state and at not in self._names and "disappeared" in state["trouble"]):
                continue  # a wrong entry of CUDA_VISIBLE_DEVICES is no fault of the host
            if "trouble" in state:
                self._troubles[at] = state
            uuid, index = state.pop("uuid", None), state.pop("index", None)
            if uuid:
                wanted[at] = uuid
                self._names.setdefault(at, f"GPU {at if index is None else index} ({uuid[:12]})")
            state.update({name: frozenset(state.get(name, ())) for name in ("links_up", "links_down")})
            is_proof = state.get("is_proof", True) and self._count is not None
            found[at] = GpuReading(name=self._name(at), **{**state, "is_proof": is_proof})
        self._wanted = wanted if states else self._wanted
        return found

    def _name(self, at: int) -> str:
        entry = self._wanted[at] if self._wanted is not None else str(at)
        return self._names.get(at, f"GPU {entry}")


async def _reply(reader: asyncio.StreamReader, silence_s: float) -> dict[str, Any]:
    """Return the probe's next message that is not empty. Raises TimeoutError and ValueError."""
    reply: dict[str, Any] = {}
    while not reply:
        async with aio.timeout(silence_s):
            reply = json.loads(await reader.readline())
    return reply
