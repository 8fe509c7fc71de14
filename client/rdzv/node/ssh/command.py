"""Run a job on hosts that ssh reaches: its daemon here, and one launcher on each host."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
from dataclasses import dataclass
from functools import partial

import grpc

from rdzv.compat.swallowed import suppress
from rdzv.net import credentials
from rdzv.net.channels import OPTIONS
from rdzv.net.endpoints import Endpoint, grpc_target, is_loopback
from rdzv.net.interfaces import addresses_by_interface, host_address
from rdzv.net.job_notes import Note, NoteFile
from rdzv.node.agent import messages
from rdzv.node.cli.rdzv_conf import DEFAULT_JOIN_S
from rdzv.node.hosting.daemon_log import DaemonLog
from rdzv.node.hosting.host_rule import ALL_ADDRESSES
from rdzv.node.hosting.own_daemon import CLOSED, Command, NotServing, OwnDaemon
from rdzv.node.processes.exits import describe_exit
from rdzv.node.ssh import course
from rdzv.node.ssh.link import Link
from rdzv.node.ssh.plan import NodePlan, Plan
from rdzv.node.ssh.protocol import Notice, Order, Request
from rdzv.node.ssh.screen import Screen
from rendezvousd.common import aio
from rendezvousd.common.calls import OPERATOR, serialize
from rendezvousd.common.exit_codes import RUN_AGAIN
from rendezvousd.v1 import rendezvous_pb2 as pb

LOOPBACK = "127.0.0.1"
LOGINS = 8  # at a time. The sshd of a jump host drops connections beyond ten
RETRY_S = 5.0  # between two attempts to start a host's launcher again
SPARES_S = 60.0  # the longest time for which spares let the first hosts take the seats
LAST_SIGNAL = 3  # the first one stops the workers, the second kills them, and this one ends the wait for that
ASK_S = 5.0
LOOK_S = 0.2
STOPS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)


@dataclass(slots=True)
class _Node:
    plan: NodePlan
    link: Link  # the newest one
    again: course.Again = course.Again.SOON  # after its last launcher


class SshJob:
    """The process of `rdzvrun --hosts`."""

    def __init__(self, plan: Plan, screen: Screen) -> None:
        self._plan, self._options, self._screen = plan, plan.options, screen
        self._patience_s = plan.options.rdzv_conf.join_s or DEFAULT_JOIN_S
        self._loop = asyncio.get_running_loop()
        self._logins = asyncio.Semaphore(LOGINS)
        self._nodes: list[_Node] = []
        self._daemon_process: subprocess.Popen[bytes] | None = None
        self._port = 0
        self._address = LOOPBACK  # at which the hosts probably reach this machine
        self._codes: dict[str, int] = {}  # of the last launcher of each host, unless it has another one
        self._ended: pb.JobView | None = None  # the job, once it has an outcome
        self._signal = 0  # that has stopped this command
        self._signals = 0
        self._is_over = False  # no further launcher starts

    @property
    def has_outcome(self) -> bool:
        """Return whether the job has ended, and was not only left."""
        return self._ended is not None

    async def run(self) -> int:
        """Return the exit code. Raises NotServing."""
        for warning in self._plan.warnings:
            self._screen.warn(warning)
        os.environ.pop(credentials.TOKEN, None)
        credentials.use_own()
        log = DaemonLog(self._options.log_dir, self._screen.warn)
        log.open()
        listen = [Endpoint(ALL_ADDRESSES, self._plan.port)]
        daemon = OwnDaemon(self._start_daemon, listen, [*CLOSED, f"--only-job={self._options.run_id}"], log.put)
        self._port = (await daemon.start()).port
        endpoint = str(Endpoint(LOOPBACK, self._port))
        NoteFile().write(Note(run_id=self._options.run_id, endpoint=endpoint, is_own=True, token=credentials.token()))
        keeping = asyncio.create_task(daemon.keep())
        try:
            return await self._run_hosts()
        finally:
            keeping.cancel()
            await asyncio.gather(*(node.link.close() for node in self._nodes))
            if self._daemon_process is not None:
                self._daemon_process.terminate()  # it would wait for the nodes that are cut off
            await daemon.end(asyncio.Event())
            log.close()

    async def _start_daemon(self, command: Command, stderr: int, pass_fds: tuple[int, int]) -> None:
        try:
            self._daemon_process = subprocess.Popen(  # noqa: ASYNC220  it returns after the exec
                command(*pass_fds),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=stderr,
                pass_fds=pass_fds,
                start_new_session=True,
            )
        except OSError as error:
            raise NotServing(f"cannot start the daemon: {error.strerror}") from error

    async def _run_hosts(self) -> int:
        least = self._options.min_nodes
        self._address = self._options.local_addr or host_address() or LOOPBACK
        self._nodes = [_Node(plan, self._link(plan)) for plan in self._plan.nodes]
        verdicts = await asyncio.gather(*(node.link.open(self._logins) for node in self._nodes))
        for text in course.problems({node.plan.name: it for node, it in zip(self._nodes, verdicts, strict=True)}):
            self._screen.warn(text)
        ready = [index for index, verdict in enumerate(verdicts) if verdict.kind == "ready"]
        if len(ready) < least:
            self._screen.inform(f"the job does not start: {len(ready)} of {len(verdicts)} hosts can run it")
            return course.refusal_code(verdicts, least)
        self._address = next((verdicts[it].text for it in ready if not is_loopback(verdicts[it].text)), LOOPBACK)
        self._screen.inform(messages.run_id(self._options.run_id))
        self._handle_signals()
        ranks = {index: rank for rank, index in enumerate(ready[: self._options.max_nodes])}
        seated = asyncio.create_task(self._first_round())
        async with aio.TaskGroup() as group:
            tasks = [
                group.create_task(self._serve(node, verdicts[index], ranks.get(index), seated))
                for index, node in enumerate(self._nodes)
            ]
            await self._until_all_left()
            for task in (seated, *tasks):
                task.cancel()
        has_own_result = self._options.self_test or self._options.rehearse
        of_job = None if self._ended is None or has_own_result else self._ended.ended.exit_code
        return course.exit_code(of_job, list(self._codes.values()), self._signal)

    def _link(self, node: NodePlan) -> Link:
        plan = self._plan
        folders = filter(None, plan.variables.get("PYTHONPATH", "").split(os.pathsep))
        request = Request(
            run_id=self._options.run_id,
            node_name=node.name,
            folder=plan.folder,
            argv=list(node.argv),
            variables={**plan.variables, credentials.TOKEN: credentials.token()},
            path=[os.path.join(plan.folder, folder) for folder in folders],
            programs=plan.programs,
            addresses=[] if self._options.local_addr else [address for _, address in addresses_by_interface()],
            address=self._address,
            port=self._port,
            patience_s=self._patience_s,
            is_merged=self._screen.is_merged,
        )
        return Link(node.destination, request, partial(self._screen.show, node.name))

    async def _serve(self, node: _Node, verdict: Notice, rank: int | None, seated: asyncio.Task[None]) -> None:
        """Keep a launcher on one host until the job is over. `rank`: None for a spare."""
        if rank is None:
            await asyncio.wait([seated])
        while True:
            if verdict.kind == "ready":
                await self._launch(node, verdict.text, rank)
            await node.link.close()
            if self._is_over or node.again is course.Again.NEVER:
                return
            await asyncio.sleep(RETRY_S)
            node.link = self._link(node.plan)
            before, verdict, rank = verdict, await node.link.open(self._logins), None
            if verdict.kind == "ready" and not self._is_over:
                self._screen.inform(f"{node.plan.name} is back")
            elif verdict.kind == "unfit" and verdict != before:
                self._screen.warn(f"{node.plan.name}: {verdict.text}")

    async def _launch(self, node: _Node, address: str, rank: int | None) -> None:
        """Run one launcher. Return when the host needs a new link, or none."""
        if rank is None:
            await self._note_end()  # after its end, a launcher would begin the job again
        if self._is_over:
            return
        name = node.plan.name
        # A launcher announces the address from which it reaches the daemon, so loopback would hide it from the others.
        options = [f"--rdzv-endpoint={Endpoint(self._address if is_loopback(address) else address, self._port)}"]
        if rank is not None:
            options.append(f"--node-rank={rank}")
        self._codes.pop(name, None)
        code = await node.link.run(options)
        self._screen.forget(name)
        if code is None:
            why = (await node.link.failure()).text
            self._screen.warn(f"lost {name}: {why}" + ("" if self._is_over else "; it starts again when it returns"))
            return
        self._codes[name] = code
        await self._note_end()
        node.again = course.again(code)
        if not self._is_over and code:
            how = describe_exit(max(code, 0), max(-code, 0))
            self._screen.warn(f"the launcher of {name} has ended: {how}; {node.again.value}")
            if sum(it.again is not course.Again.NEVER for it in self._nodes) < self._options.min_nodes:
                self._screen.inform("too few hosts are left")
                self._stop(signal.SIGTERM)
        if node.again is course.Again.AFTER_REBOOT and not self._is_over:
            await node.link.ended()
            node.again = course.Again.SOON

    async def _first_round(self) -> None:
        """Return when the first hosts have their seats, or are late. The daemon gives seats by arrival."""
        with contextlib.suppress(TimeoutError):
            async with aio.timeout(SPARES_S):
                while not (await self._job()).watermark.round:  # noqa: ASYNC110  the daemon is another process
                    await asyncio.sleep(LOOK_S)

    async def _until_all_left(self) -> None:
        """Return when no launcher runs, and none will."""
        busy_at = self._loop.time()
        while True:
            await asyncio.sleep(LOOK_S)
            running = [node for node in self._nodes if node.link.is_running]
            if self._signals >= LAST_SIGNAL:
                self._screen.inform("the launchers leave by themselves")
                return
            if self._is_over and all(node.link.is_silent for node in running):
                for node in running:
                    self._screen.warn(f"{node.plan.name} is silent; its launcher leaves within {self._patience_s:g} s")
                return
            if self._ended is not None and (await self._job()).job_uid not in ("", self._ended.job_uid):
                self._stop(signal.SIGTERM)  # a launcher that has started during the end has begun another job
                return
            if running:
                busy_at = self._loop.time()
            elif all(node.again is not course.Again.SOON for node in self._nodes):
                return
            elif self._loop.time() > busy_at + self._patience_s:
                self._screen.inform(f"no host has returned within {self._patience_s:g} s (join_timeout)")
                self._codes = dict.fromkeys(self._codes, RUN_AGAIN)
                return

    async def _note_end(self) -> None:
        if self._ended is None and (job := await self._job()).HasField("ended"):
            self._ended, self._is_over = job, True

    async def _job(self) -> pb.JobView:
        """Return the daemon's view of the job. It is empty if there is no job, or no reply."""
        with suppress(grpc.aio.AioRpcError):
            async with credentials.aio_channel(grpc_target(Endpoint(LOOPBACK, self._port)), OPTIONS) as channel:
                call = channel.unary_unary(f"/{OPERATOR}/GetJob", serialize, pb.JobView.FromString)
                request = pb.GetJobRequest(run_id=self._options.run_id)
                view: pb.JobView = await call(request, timeout=ASK_S, metadata=credentials.metadata())
                return view
        return pb.JobView()

    def _handle_signals(self) -> None:
        drains = {signal.Signals[name] for name in self._options.drain_signals}
        named = {signal.Signals[name] for name in self._options.signals_to_handle}
        for number in {*STOPS, *named, *drains}:
            if number == signal.SIGHUP and signal.getsignal(number) is signal.SIG_IGN:  # as under nohup
                continue
            is_for_workers = number in (signal.SIGUSR1, signal.SIGUSR2) and number not in drains
            self._loop.add_signal_handler(number, self._send if is_for_workers else self._signalled, number)

    def _signalled(self, number: int) -> None:
        self._signals += 1
        if not self._is_over:
            self._signal = number
        self._stop(number)

    def _stop(self, number: int) -> None:
        self._is_over = True
        self._screen.note_stop()
        self._send(number)

    def _send(self, number: int) -> None:
        for node in self._nodes:
            if node.link.is_running:
                node.link.send(Order(signal=int(number)))
