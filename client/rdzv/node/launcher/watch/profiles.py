"""Reply to the daemon's requests for a profile of this node's workers. See `rdzvctl profile`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import tempfile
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
from rendezvousd.v1 import rendezvous_pb2 as pb

RATE_HZ = 20
START_S = 10.0  # for py-spy to attach, and to write its result
SEND_S = 3.0
REPLIES_MAX = 2  # at one time; further requests get none
SUMMARY_BYTES = 512  # of one rank without its stacks
PROBLEM_CHARS = 200


class ProfileReplies:
    """Runs py-spy only while an operator waits for it. All calls belong to the event loop of the launcher."""

    def __init__(self, pids: Callable[[], Mapping[int, int]]) -> None:
        """`pids` returns those of the workers, by global rank."""
        self._pids = pids
        self._replies: set[asyncio.Task[None]] = set()

    def reply(self, channel: Any, wanted: pb.ProfileWanted) -> None:
        """Begin to reply on the channel of the node's stream."""
        if len(self._replies) < REPLIES_MAX:
            task = asyncio.create_task(self._send(channel, wanted))
            self._replies.add(task)
            task.add_done_callback(self._replies.discard)

    async def _send(self, channel: Any, wanted: pb.ProfileWanted) -> None:
        pids, asked = self._pids(), wanted.request
        room = wanted.bytes_max // max(1, len(pids)) - SUMMARY_BYTES if asked.with_stacks else 0
        seconds = min(max(1, asked.seconds), PROFILE_MAX_S)
        records = (partial(record, rank, pid, seconds, stack_bytes=room) for rank, pid in pids.items())
        ranks = await asyncio.gather(*(run_blocking(each, within_s=None) for each in records))
        request = pb.SendProfileRequest(run_id=asked.run_id, request_id=wanted.request_id, ranks=ranks)
        with suppress(grpc.aio.AioRpcError, grpc.aio.UsageError, credentials.CredentialsError):
            await channel.unary_unary(SEND_PROFILE, serialize)(request, metadata=credentials.metadata(), timeout=SEND_S)


def record(rank: int, pid: int, seconds: int, *, stack_bytes: int) -> pb.RankProfile:
    """Sample a worker and its descendants without pausing them. Blocks.

    py-spy is a child of the launcher, which the workers allow to read their memory under Yama.
    """
    if (program := find_py_spy()) is None:
        return pb.RankProfile(rank=rank, problem=NOT_INSTALLED)
    command = [program, "record", "--nonblocking", "--idle", "--subprocesses", "--full-filenames"]
    command += ["--format=speedscope", f"--rate={RATE_HZ}", f"--duration={seconds}", f"--pid={pid}"]
    try:
        with tempfile.TemporaryDirectory(prefix="rdzv-profile-") as folder:
            path = Path(folder, "samples.json")
            errors = _run([*command, f"--output={path}"], seconds)
            if not path.exists() or not path.stat().st_size:
                return pb.RankProfile(rank=rank, problem=f"py-spy: {last_line(errors)}"[:PROBLEM_CHARS])
            processes = samples.main_threads(path.read_bytes())
    except (OSError, msgspec.DecodeError) as error:
        return pb.RankProfile(rank=rank, problem=f"py-spy: {error}"[:PROBLEM_CHARS])
    return samples.summary(rank, pid, processes, stack_bytes=stack_bytes)


def _run(command: list[str], seconds: int) -> bytes:
    """Return the stderr of py-spy. It counts samples instead of time, so on a busy host it must be interrupted."""
    variables = {**os.environ, "RUST_LIB_BACKTRACE": "0"}
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, stdin=quiet, stdout=quiet, stderr=subprocess.PIPE, env=variables) as process:
        with contextlib.suppress(subprocess.TimeoutExpired):
            return process.communicate(timeout=seconds + START_S / 2)[1]
        process.send_signal(signal.SIGINT)  # it then writes what it has
        with contextlib.suppress(subprocess.TimeoutExpired):
            return process.communicate(timeout=START_S / 2)[1]
        process.kill()
    return b"it takes too long"
