"""Reply to the daemon's requests for the last lines of this node's workers. See `rdzvctl logs`."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import grpc

from rdzv.compat.swallowed import suppress
from rdzv.net import credentials
from rdzv.net.run_blocking import run_blocking
from rdzv.node.output.kept_lines import CUT, KeptLines, OutputMemory
from rendezvousd.common.calls import SEND_LOGS, serialize
from rendezvousd.common.redaction import SECRET_MIN, secret_values, without_divided_secret, without_secrets
from rendezvousd.v1 import rendezvous_pb2 as pb

SEND_S = 3.0  # the daemon waits no longer
REPLIES_MAX = 4  # at one time; further requests get none
LINE_CHARS = 1000
LAST_BYTES = 8 << 10


def _as_kept(secrets: list[str]) -> list[str]:
    """Return the secrets and each of their lines, the longest first. A private key is printed as several lines."""
    lines = {line.strip() for secret in secrets for line in secret.splitlines()}
    return sorted({*secrets, *(line for line in lines if len(line) >= SECRET_MIN)}, key=len, reverse=True)


class LogReplies:
    """All calls belong to the event loop of the launcher."""

    def __init__(self, output: OutputMemory, environ: Mapping[str, str]) -> None:
        self._output = output
        self._secrets = _as_kept(secret_values(environ))
        self._replies: set[asyncio.Task[None]] = set()

    def reply(self, channel: Any, wanted: pb.LogsWanted) -> None:
        """Begin to reply on the channel of the node's stream."""
        if len(self._replies) < REPLIES_MAX:
            task = asyncio.create_task(self._send(channel, wanted))
            self._replies.add(task)
            task.add_done_callback(self._replies.discard)

    async def finish(self) -> None:
        """Return when all replies are sent. The daemon asks for the lines of a failed worker just before the end."""
        if self._replies:
            await asyncio.wait(self._replies, timeout=SEND_S)

    async def _send(self, channel: Any, wanted: pb.LogsWanted) -> None:
        workers = await run_blocking(lambda: self.read(wanted), within_s=None)
        request = pb.SendLogsRequest(run_id=wanted.request.run_id, request_id=wanted.request_id, workers=workers)
        with suppress(grpc.aio.AioRpcError, grpc.aio.UsageError, credentials.CredentialsError):
            await channel.unary_unary(SEND_LOGS, serialize)(request, metadata=credentials.metadata(), timeout=SEND_S)

    def read(self, wanted: pb.LogsWanted) -> list[pb.WorkerLog]:
        """Return the lines that this request asks for. Any thread may call this."""
        request = wanted.request
        logs = [kept for kept in self._output.of_rounds() if not request.HasField("rank") or kept.rank == request.rank]
        after = {cursor.id: cursor.end for cursor in request.after}
        return [self._log(kept, after.get(kept.id, 0), wanted.bytes_max // len(logs)) for kept in logs]

    def last_lines(self) -> list[str]:
        """Return the last lines of the newest worker, without secrets."""
        newest = self._output.of_rounds()[-1:]
        return [self._shown(line) for kept in newest for line in (*kept.read(0, LAST_BYTES)[0], *kept.unfinished())]

    def _log(self, kept: KeptLines, after: int, bytes_max: int) -> pb.WorkerLog:
        lines, end = kept.read(after, bytes_max)
        return pb.WorkerLog(
            id=kept.id,
            round=kept.round,
            rank=kept.rank,
            lines=map(self._shown, lines),
            end=end,
            unfinished=map(self._shown, kept.unfinished()),
            lacks_stdout=self._output.lacks_stdout,
        )

    def _shown(self, line: str) -> str:
        is_cut = line.endswith(CUT)
        text: str = without_secrets(line.removesuffix(CUT), self._secrets)
        if is_cut:
            text = without_divided_secret(text, self._secrets)
        return text[:LINE_CHARS] + CUT * (is_cut or len(text) > LINE_CHARS)
