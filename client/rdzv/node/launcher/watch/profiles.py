"""Reply to the daemon's requests for a profile of this node's workers. See `rdzvctl profile`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import msgspec

from rdzv.compat.swallowed import suppress
from rdzv.net import credentials
from rdzv.net.run_blocking import run_blocking
from rdzv.node.launcher.watch import samples
from rdzv.node.launcher.watch.evidence import NOT_INSTALLED, find_py_spy, last_line
from rendezvousd.common.calls import PROFILE_MAX_S, SEND_PROFILE, serialize
from rendezvousd.common.text_files import read_or_empty
from rendezvousd.v1 import rendezvous_pb2 as pb

RATE_HZ = 20
START_S = 10.0  # for py-spy to attach, and to write its result
SEND_S = 3.0
REPLIES_MAX = 2  # at one time; further requests are refused
BUSY = f"{REPLIES_MAX} other profiles are running; try again when one has ended"
POLL_S = 0.2
_GPU_DRIVERS = ("/libcuda.so", "/libamdhip64.so")
SUMMARY_BYTES = 512  # of one rank without its stacks
PROBLEM_CHARS = 200


class ProfileReplies:
    """Runs py-spy only while an operator waits for it. All calls belong to the event loop of the launcher."""

    def __init__(self, pids: Callable[[], Mapping[int, int]]) -> None:
        """`pids` returns those of the workers, by global rank."""
        self._pids = pids
        self._replies: set[asyncio.Task[None]] = set()
        self._is_dropped: dict[str, threading.Event] = {}  # of the profiles that run, by request id

    def follow(self, channel: Any, message: pb.DesiredState) -> None:
        """Begin the replies that this message asks for, on the channel of the node's stream."""
        for request_id in message.profiles_dropped:
            if (is_dropped := self._is_dropped.pop(request_id, None)) is not None:
                is_dropped.set()
        for wanted in message.profiles_wanted:
            task = asyncio.create_task(self._send(channel, wanted))
            self._replies.add(task)
            task.add_done_callback(self._replies.discard)

    async def _sample(self, wanted: pb.ProfileWanted) -> list[pb.RankProfile]:
        pids, asked = self._pids(), wanted.request
        if len(self._is_dropped) >= REPLIES_MAX:
            return [pb.RankProfile(rank=rank, problem=BUSY) for rank in pids]
        room = wanted.bytes_max // max(1, len(pids)) - SUMMARY_BYTES if asked.with_stacks else 0
        seconds = min(max(1, asked.seconds), PROFILE_MAX_S)
        is_dropped = self._is_dropped[wanted.request_id] = threading.Event()
        records = (partial(record, rank, pid, seconds, is_dropped, stack_bytes=room) for rank, pid in pids.items())
        try:
            return await asyncio.gather(*(run_blocking(each, within_s=None) for each in records))
        finally:
            is_dropped.set()
            self._is_dropped.pop(wanted.request_id, None)

    async def _send(self, channel: Any, wanted: pb.ProfileWanted) -> None:
        asked, ranks = wanted.request, await self._sample(wanted)
        request = pb.SendProfileRequest(run_id=asked.run_id, request_id=wanted.request_id, ranks=ranks)
        with suppress(grpc.aio.AioRpcError, grpc.aio.UsageError, credentials.CredentialsError):
            await channel.unary_unary(SEND_PROFILE, serialize)(request, metadata=credentials.metadata(), timeout=SEND_S)


def record(rank: int, pid: int, seconds: int, is_dropped: threading.Event, *, stack_bytes: int) -> pb.RankProfile:
    """Sample a worker and its descendants without pausing them. Blocks.

    py-spy is a child of the launcher, which the workers allow to read their memory under Yama.
    """
    if (program := find_py_spy()) is None:
        return pb.RankProfile(rank=rank, problem=NOT_INSTALLED)
    command = [program, "record", "--nonblocking", "--idle", "--subprocesses", "--full-filenames"]
    command += ["--format=speedscope", f"--rate={RATE_HZ}", f"--duration={seconds}", f"--pid={pid}"]
    has_gpu = any(map(read_or_empty(f"/proc/{pid}/maps").__contains__, _GPU_DRIVERS))
    began_at = time.monotonic()
    try:
        with tempfile.TemporaryDirectory(prefix="rdzv-profile-") as folder:
            path = Path(folder, "samples.json")
            errors = _run([*command, f"--output={path}"], seconds, is_dropped)
            took_s = time.monotonic() - began_at
            # A process loses its command line at once, and becomes a zombie only when all its memory is free.
            has_ended = took_s < seconds and not read_or_empty(f"/proc/{pid}/cmdline")
            cut = f"the worker ended after {took_s:.0f} of {seconds} s, as in a restart" if has_ended else ""
            if not path.exists() or not path.stat().st_size:
                return pb.RankProfile(rank=rank, problem=cut or f"py-spy: {last_line(errors)}"[:PROBLEM_CHARS])
            processes = samples.main_threads(path.read_bytes())
    except (OSError, msgspec.DecodeError) as error:
        return pb.RankProfile(rank=rank, problem=f"py-spy: {error}"[:PROBLEM_CHARS])
    found = samples.summary(rank, pid, processes, stack_bytes=stack_bytes)
    found.problem = cut or found.problem
    found.has_gpu = has_gpu
    return found


def _run(command: list[str], seconds: int, is_dropped: threading.Event) -> bytes:
    """Return the stderr of py-spy. It counts samples instead of time, so on a busy host it must be interrupted."""
    variables = {**os.environ, "RUST_LIB_BACKTRACE": "0"}
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, stdin=quiet, stdout=quiet, stderr=subprocess.PIPE, env=variables) as process:
        until = time.monotonic() + seconds + START_S / 2
        while time.monotonic() < until and not is_dropped.is_set():
            with contextlib.suppress(subprocess.TimeoutExpired):
                return process.communicate(timeout=POLL_S)[1]
        process.send_signal(signal.SIGINT)  # it then writes what it has
        with contextlib.suppress(subprocess.TimeoutExpired):
            return process.communicate(timeout=START_S / 2)[1]
        process.kill()
    return b"it takes too long"
