"""The daemon of a job on hosts: the command's own one, and the calls to that or to the one at an endpoint."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
import subprocess
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import TypeVar

import grpc
from google.protobuf.message import Message

from rdzv.bare.prctl import SET_PDEATHSIG, prctl
from rdzv.compat.swallowed import suppress
from rdzv.net import credentials
from rdzv.net.arbiters import Rendezvous
from rdzv.net.channels import OPTIONS
from rdzv.net.endpoints import Endpoint
from rdzv.net.resolver import Resolver
from rdzv.net.run_blocking import run_blocking
from rdzv.node.cli.command import describe
from rdzv.node.hosting.daemon_log import DaemonLog
from rdzv.node.hosting.host_rule import ALL_ADDRESSES
from rdzv.node.hosting.own_daemon import CLOSED, DaemonCommand, NotServing, OwnDaemon
from rdzv.node.hosting.record import daemon_environ
from rdzv.node.ssh.course import JobSighting
from rdzv.node.ssh.plan import SshPlan
from rdzv.node.ssh.protocol import SILENT_S
from rdzv.node.ssh.screen import Screen
from rendezvousd.common import certificates, presence, token_lines
from rendezvousd.common.addresses import format_endpoint, split_endpoint
from rendezvousd.common.calls import OPERATOR, serialize
from rendezvousd.common.hints import job_tag
from rendezvousd.common.memory_file import memory_file
from rendezvousd.v1 import rendezvous_pb2 as pb

Reply = TypeVar("Reply", bound=Message)

ASK_S = 5.0
PAGE = "RENDEZVOUSD_HTTP"


@contextlib.asynccontextmanager
async def own_daemon(plan: SshPlan, screen: Screen, address: str) -> AsyncIterator[int]:
    """Run the command's daemon in this scope, with a fresh token and certificate, and yield its port. `address`: of
    this machine. Raises NotServing."""
    pem = await run_blocking(certificates.make_certificate, within_s=None)
    key = _in_memory("rdzvrun-key", pem)
    options = [*CLOSED, f"--tls-cert={key}", f"--tls-key={key}", f"--only-job={plan.job.run_id}"]
    reader = secrets.token_hex(16)
    if page := os.environ.get(PAGE):
        options.append(f"--token-file={_page_tokens(reader, screen.warn)}")
    os.environ.pop(credentials.TOKEN, None)
    credentials.use_own(digest=certificates.digest(pem))
    processes: list[subprocess.Popen[bytes]] = []
    log = DaemonLog(plan.options.log_dir, screen.warn)
    log.open()
    start = partial(_start, processes, plan)
    daemon = OwnDaemon(start, [Endpoint(ALL_ADDRESSES, plan.port)], options, log.put)
    port = (await daemon.start()).port
    if page:  # a file may have readers who must not see the job
        screen.inform(f"dashboard: {page_url(page, address, reader if screen.is_terminal else '')}")
    keeping = asyncio.create_task(daemon.keep())
    try:
        yield port
    finally:
        keeping.cancel()
        processes[-1].terminate()  # it would wait for the nodes that are cut off
        await daemon.end(asyncio.Event())
        log.close()


def page_url(listen: str, address: str, reader: str) -> str:
    """Return the address of the dashboard. With a reader's token, it logs in."""
    host, port = split_endpoint(listen.strip())
    return f"http://{format_endpoint(address if host in ('0.0.0.0', '::') else host, port)}/" + (
        f"login?token={reader}" if reader else ""
    )


def _page_tokens(reader: str, warn: Callable[[str], None]) -> str:
    """Return the path of a token file in memory, with this reader and the user's own token. No host gets either."""
    lines = [f"terminal:reader:*:{reader}"]
    try:
        if own := credentials.token():
            token_lines.parse(line := f"user:reader,operator:*:{own}")
            lines.append(line)
    except (OSError, ValueError) as error:
        warn(f"your token does not open the dashboard: {str(error).removeprefix('line 1: ')}")
    return _in_memory("rdzvrun-tokens", "\n".join(lines))


def _in_memory(name: str, text: str) -> str:
    """Return the path of a file with this text, which only this user can read, and which ends with this process."""
    fd = memory_file(name)
    os.fchmod(fd, 0o600)
    os.write(fd, text.encode())
    return f"/proc/{os.getpid()}/fd/{fd}"


async def _start(
    processes: list[subprocess.Popen[bytes]],
    plan: SshPlan,
    command: DaemonCommand,
    stderr: int,
    pass_fds: tuple[int, int],
) -> None:
    try:
        process = subprocess.Popen(  # noqa: ASYNC220  it returns after the exec
            command(*pass_fds),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=stderr,
            pass_fds=pass_fds,
            env=daemon_environ(plan.options),
            preexec_fn=partial(prctl, SET_PDEATHSIG, signal.SIGKILL),  # the launchers leave when its port refuses
            start_new_session=True,
        )
    except OSError as error:
        raise NotServing(f"cannot start the daemon: {error.strerror}") from error
    processes[:] = [process]


class Asker:
    """Calls the daemon of the job. It may be away, and the user's token may have only the role of a node."""

    def __init__(self, plan: SshPlan, place: Rendezvous) -> None:
        self._options, self._run_id = plan.options, plan.job.run_id
        self._endpoints = place if isinstance(place, tuple) else ()
        self._resolver = None if isinstance(place, tuple) else Resolver(place, self._run_id)
        self._served: set[Endpoint] = set()  # these have replied
        script, arguments = plan.options.training_script, plan.options.training_script_args
        self._command = describe(script, arguments, directory=plan.folder, step="", shared_run_id=None)

    async def look(self) -> JobSighting:
        """Return what is known of the job with this run id, also if it has ended."""
        if (view := await self._call("GetJob", pb.GetJobRequest(run_id=self._run_id), pb.JobView)) is not None:
            return self._sight(view)
        if self._resolver is None:
            reply = await self._call("GetAccounts", pb.GetAccountsRequest(run_id=self._run_id), pb.GetAccountsReply)
            return self._sight(reply.accounts[0].job) if reply is not None and reply.accounts else JobSighting()
        with suppress(OSError):
            hint = await run_blocking(self._resolver.hint, within_s=None)
            if hint.outcome:
                has_succeeded = hint.outcome == "succeeded"
                return JobSighting(
                    tag=hint.job, has_ended=True, has_succeeded=has_succeeded, code=0 if has_succeeded else None
                )
        return JobSighting()

    async def uncordoned(self) -> dict[str, float]:
        """Return how many seconds ago each host was uncordoned."""
        reply = await self._call("Cordon", pb.CordonRequest(), pb.CordonReply)
        return {} if reply is None else {host: ms / 1000 for host, ms in reply.lifted_ms.items()}

    async def close(self, reason: str) -> bool:
        """End the job. Return whether the daemon has done so."""
        return await self._call("Close", pb.CloseRequest(run_id=self._run_id, reason=reason), pb.CloseReply) is not None

    def _sight(self, view: pb.JobView) -> JobSighting:
        options, ours = self._options, self._command
        is_compared = bool(view.commands) and not options.service and not options.role  # their scripts may differ
        is_same = any(it.script == ours.script and it.arguments in ("", ours.arguments) for it in view.commands)
        alike = (node for node in view.nodes if node.service == options.service and options.role in ("", node.role))
        return JobSighting(
            uid=view.job_uid,
            tag=job_tag(view.job_uid),
            has_ended=view.HasField("ended"),
            has_succeeded=view.ended.outcome == pb.OUTCOME_SUCCEEDED,
            code=view.ended.exit_code if view.HasField("ended") else None,
            has_begun=bool(view.watermark.round),
            age_s=view.age_ms / 1000,
            nodes=frozenset(node.node_name for node in alike if node.state != "leaving"),
            connected=frozenset(node.node_name for node in view.nodes if node.silent_ms < 1000 * SILENT_S),
            explain=view.explain,
            runs_another=is_compared and not is_same,
        )

    async def _call(self, method: str, request: Message, reply: type[Reply]) -> Reply | None:
        """Return the reply of the daemon that leads. None: there is none."""
        endpoints, metadata = self._endpoints, credentials.metadata
        if self._resolver is not None:
            metadata = self._resolver.metadata
            with suppress(OSError):
                endpoints = (await run_blocking(self._resolver.leader, within_s=None),)
        for endpoint in endpoints:
            if endpoint not in self._served:
                await run_blocking(partial(credentials.finds_encryption, endpoint), within_s=None)
            with suppress(grpc.aio.AioRpcError, OSError):
                proof = (*await run_blocking(metadata, within_s=None), *presence.proof())
                options = (*OPTIONS, ("grpc.max_receive_message_length", -1))
                async with await credentials.aio_channel(endpoint, options) as channel:
                    call = channel.unary_unary(f"/{OPERATOR}/{method}", serialize, reply.FromString)
                    found: Reply = await call(request, timeout=ASK_S, metadata=proof)
                    self._served.add(endpoint)
                    return found
        return None
