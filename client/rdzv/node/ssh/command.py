"""Run or follow a job on hosts that ssh reaches, with one launcher on each host."""

from __future__ import annotations

import asyncio
import math
import os
import shlex
import signal
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from rdzv.net import credentials
from rdzv.net.arbiters import Rendezvous, format_place
from rdzv.net.endpoints import Endpoint, is_loopback
from rdzv.net.interfaces import addresses_by_interface, host_address
from rdzv.net.job_notes import HOSTS_MAX, Note, NoteFile
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import messages
from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.cli.rdzv_conf import DEFAULT_JOIN_S
from rdzv.node.cli.script_source import script_digest
from rdzv.node.hosting.record import script_text, why_line
from rdzv.node.output.marks import Marked
from rdzv.node.processes.exits import describe_exit
from rdzv.node.ssh import course, opening, own_machine
from rdzv.node.ssh.course import Again, Begin, CommandEnd, JobSighting
from rdzv.node.ssh.daemons import Asker, own_daemon
from rdzv.node.ssh.host_check import digests, program_files
from rdzv.node.ssh.link import SshLink
from rdzv.node.ssh.plan import NodePlan, SshPlan
from rdzv.node.ssh.protocol import Fitness, HostFacts, LauncherEnd, LinkCommand, TetherTask, WorkerBytes
from rdzv.node.ssh.screen import Screen
from rendezvousd.common import aio
from rendezvousd.common.exit_codes import RUN_AGAIN, USAGE
from rendezvousd.common.text import listed

LOOPBACK = "127.0.0.1"
LOGINS = 8  # at a time. The sshd of a jump host drops connections beyond ten
RETRY_S = 5.0  # between two attempts to reach a host
REBOOT_S = 60.0  # between two logins to a host that is out of the job, to see whether it has rebooted
SPARES_S = 60.0  # the longest time for which spares let the first hosts take the seats
ASK_S = 1.0  # between two calls to the daemon
LOOK_S = 0.2
STOPS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)


@dataclass(slots=True)
class _Node:
    plan: NodePlan
    link: SshLink  # the newest one
    host: HostFacts = field(default_factory=HostFacts)  # as its last check has found it
    again: Again = Again.SOON  # after its last launcher
    in_job_at: float = -math.inf  # when it was last known to be in the job
    given_back_at: float = -math.inf
    is_lost: bool = False  # its launcher may run without a link


class SshJob:
    """The process of `rdzvrun --hosts`."""

    def __init__(self, plan: SshPlan, screen: Screen) -> None:
        self._plan, self._options, self._screen = plan, plan.options, screen
        self._patience_s = plan.options.rdzv_conf.join_s or DEFAULT_JOIN_S
        self._loop = asyncio.get_running_loop()
        self._logins = asyncio.Semaphore(LOGINS)
        self._nodes: list[_Node] = []
        self._own_hosts: set[str] = set()  # the destinations that need no ssh
        self._files: dict[str, str] = {}
        self._script = ""  # the digest of the command's copy
        self._ready = 1  # hosts that have passed their first check
        self._port = 0  # of the command's daemon
        self._address = plan.options.local_addr or host_address() or LOOPBACK  # at which the hosts probably reach it
        self._seated = asyncio.Event()  # the job has had a round
        self._begin = Begin.START
        self._sight = JobSighting()  # the newest one of this job
        self._job_uid = ""  # once a daemon has shown the job
        self._earlier = ""  # the tag of a job with this run id that had ended before
        self._ended = ""  # the tag of this job, once it has ended
        self._outcome: int | None = None  # the exit code of the job
        self._codes: dict[str, int] = {}  # of the last launcher of each host, unless it has another one
        self._signal = 0  # that has stopped this command
        self._signals = 0
        self._is_over = False  # no further launcher starts
        self._is_detached = False

    @property
    def has_outcome(self) -> bool:
        """Return whether the job has ended, and was not only left."""
        return self._outcome is not None

    async def run(self) -> int:
        """Return the exit code. Raises NotServing."""
        for warning in self._plan.warnings:
            self._screen.warn(warning)
        if not self._plan.outlives_command:
            async with own_daemon(self._plan, self._screen, self._address) as self._port:
                code = await self._run_at((Endpoint(LOOPBACK, self._port),))
            if self._outcome and not self._options.is_trial:
                self._screen.last_line = await why_line(self._options.run_id, self._job_uid, os.environ)
            return code
        credentials.use(self._options.rdzv_conf.credentials)
        return await self._run_at(self._options.arbiter or self._options.endpoints)

    async def _run_at(self, place: Rendezvous) -> int:
        try:
            self._token = credentials.token()
        except credentials.CredentialsError as error:
            self._screen.warn(str(error))
            return USAGE
        self._place, self._asker = format_place(place), Asker(self._plan, place)
        is_own = not self._plan.outlives_command
        hosts = tuple(node.name for node in self._plan.nodes[:HOSTS_MAX])
        token = credentials.own_token()
        note = Note(run_id=self._options.run_id, endpoint=self._place, is_own=is_own, token=token, hosts=hosts)
        NoteFile().write(replace(note, script=script_text(self._options)))
        await run_blocking(self._look_around, within_s=None)
        self._nodes = [_Node(plan, self._link(plan)) for plan in self._plan.nodes]
        try:
            if (verdicts := await self._survey()) is None:
                self._screen.inform(f"the other command has started nothing within {self._patience_s:g} s")
                return RUN_AGAIN
            refusal = await self._decide(verdicts)
            return await self._run_hosts(list(verdicts.values())) if refusal is None else refusal
        finally:
            await self._close_links()

    async def _close_links(self) -> None:
        await asyncio.gather(*(node.link.close() for node in self._nodes))

    async def _survey(self) -> dict[str, Fitness] | None:
        """Check all hosts, and find what to do with the job. None: another command is about to start it, for good."""
        plan, ends_at = self._plan, math.inf
        while self._loop.time() < ends_at:
            found = await asyncio.gather(*(self._open(node) for node in self._nodes))
            verdicts = {node.name: verdict for node, verdict in zip(plan.nodes, found, strict=True)}
            if plan.outlives_command:
                self._sight = await self._asker.look()
                self._begin = course.begin(plan.job, [it.host for it in found], self._sight, self._script)
            if self._begin not in (Begin.START, Begin.SUCCEEDED) or course.is_owner(verdicts):
                return verdicts
            if ends_at == math.inf:
                self._screen.inform(opening.OTHER_COMMAND)
                ends_at = self._loop.time() + self._patience_s
            await self._close_links()
            await asyncio.sleep(ASK_S)
            self._nodes = [_Node(node, self._link(node)) for node in plan.nodes]
        return None

    def _look_around(self) -> None:
        """Find the hosts that are this machine, and read the project's files. It blocks."""
        names = own_machine.own_names()
        self._own_hosts = {node.destination for node in self._plan.nodes if own_machine.is_own(node.destination, names)}
        self._script = script_digest(self._options)
        self._files = digests(program_files(self._options, self._python_path()))

    def _python_path(self) -> list[str]:
        folders = filter(None, self._plan.variables.imposed.get("PYTHONPATH", "").split(os.pathsep))
        return [os.path.join(self._plan.folder, folder) for folder in folders]

    async def _decide(self, verdicts: dict[str, Fitness]) -> int | None:
        """Decide whether to start or to follow the job, and print that. Return the exit code if it is neither."""
        plan, least = self._plan, self._options.min_nodes
        hosts = {node.plan.name: node.host for node in self._nodes}
        if self._begin is Begin.SUCCEEDED:  # the hosts record that a command has had this result
            collect = LinkCommand(start=[], may_start=False)
            await asyncio.gather(*(node.link.run(collect) for node in self._nodes if node.host.ended is not None))
            self._outcome = 0
        if self._begin not in (Begin.START, Begin.FOLLOW):
            self._screen.inform(opening.refusal(self._begin, plan.job, hosts))
            return 0 if self._begin is Begin.SUCCEEDED else USAGE
        for text in course.problems(verdicts):
            self._screen.warn(text)
        ready = {name: verdict.host for name, verdict in verdicts.items() if verdict.kind == "ready"}
        if self._begin is Begin.START and len(ready) < least:
            self._screen.inform(f"the job does not start: {len(ready)} of {len(verdicts)} hosts can run it")
            return course.refusal_code(list(verdicts.values()), least)
        if self._begin is Begin.START and (objections := opening.objections(plan, ready, self._script, self._files)):
            for text in objections:
                self._screen.inform(f"the job does not start: {text}")
            return USAGE
        if self._begin is Begin.START and self._sight.has_ended:
            self._screen.inform("an earlier job with this run id has ended without a success; a new one starts")
            self._earlier, self._sight = self._sight.tag, JobSighting()
        self._address = next((host.address for host in ready.values() if not is_loopback(host.address)), LOOPBACK)
        self._screen.inform(messages.run_id(self._options.run_id))
        for text in opening.lasting(self._begin, plan.job, hosts) if plan.outlives_command else ():
            self._screen.inform(text)
        other_users = {node.plan.name: node.link.other_user for node in self._nodes if node.link.other_user}
        for text in opening.warnings(plan, hosts, other_users):
            self._screen.warn(text)
        return None

    async def _run_hosts(self, verdicts: list[Fitness]) -> int:
        self._handle_signals()
        is_new = self._begin is Begin.START and not self._sight.has_begun
        ready = [index for index, verdict in enumerate(verdicts) if verdict.kind == "ready"]
        self._ready = max(1, len(ready))
        ranks = {index: rank for rank, index in enumerate(ready[: self._options.max_nodes])} if is_new else {}
        if not is_new:
            self._seated.set()
        self._loop.call_later(SPARES_S, self._seated.set)
        async with aio.TaskGroup() as group:
            tasks = [group.create_task(self._watch())]
            for index, node in enumerate(self._nodes):
                if is_new:  # the record is of an earlier job
                    node.host = replace(node.host, ended=None)
                tasks.append(group.create_task(self._serve(node, verdicts[index], ranks.get(index))))
            end = await self._until_over()
            for task in tasks:
                task.cancel()
        return await self._finish(end)

    def _link(self, node: NodePlan) -> SshLink:
        plan = self._plan
        request = TetherTask(
            job=plan.job,
            node_name=node.name,
            claim=plan.claim,
            folder=plan.folder,
            argv=list(node.argv),
            imposed=dict(node.imposed),
            offered=plan.variables.offered,
            settings=list(plan.variables.settings),
            token=self._token,
            files=self._files,
            path=self._python_path(),
            programs=plan.programs,
            addresses=[] if self._options.local_addr else [address for _, address in addresses_by_interface()],
            address=self._address,
            port=self._port,
            daemons=list(plan.daemons),
            patience_s=self._patience_s,
            is_merged=self._screen.is_merged,
        )
        own_login = plan.variables.of_own_login if node.destination in self._own_hosts else None
        return SshLink(node.destination, request, partial(self._show, node.name), self._screen.is_full, own_login)

    def _link_again(self, node: _Node) -> None:
        receipt, node.link = node.link.receipt, self._link(node.plan)
        node.link.receipt = receipt

    def _show(self, name: str, piece: Marked | WorkerBytes) -> None:
        if isinstance(piece, Marked) and piece.kind is LineKind.ROUND:
            self._seated.set()
        self._screen.show(name, piece)

    async def _open(self, node: _Node) -> Fitness:
        verdict = await node.link.open(self._logins)
        if verdict.host.boot:
            node.host = verdict.host
        return verdict

    async def _serve(self, node: _Node, verdict: Fitness, rank: int | None) -> None:
        """Keep a launcher on one host, and a link to it, until the job is over. `rank`: None for a spare."""
        if rank is None:
            await self._seated.wait()
        while True:
            if verdict.kind == "ready":
                await self._attend(node, rank)
            await node.link.close()
            if self._is_over or node.again is Again.NEVER:
                return
            await (self._until_given_back(node) if node.again is Again.WHEN_GIVEN_BACK else asyncio.sleep(RETRY_S))
            self._link_again(node)
            before, verdict, rank = verdict, await self._open(node), None
            if verdict.kind == "unfit" and verdict != before:
                self._screen.warn(f"{node.plan.name}: {verdict.text}")
            if verdict.kind == "ready" and not self._is_over and not self._stays_out(node):
                self._screen.inform(f"{node.plan.name} is back")
                for text in verdict.host.warnings if verdict.host.warnings != before.host.warnings else ():
                    self._screen.warn(f"{node.plan.name}: {text}")

    def _stays_out(self, node: _Node) -> bool:
        is_given_back = self._loop.time() - node.host.ended_ago_s < node.given_back_at
        return not is_given_back and course.stays_out(node.host, self._sight.age_s)

    async def _attend(self, node: _Node, rank: int | None) -> None:
        """Follow or start one launcher. Return when the host needs a new link, or none."""
        name, host = node.plan.name, node.host
        if host.running is not None and host.running.job != self._plan.job:
            self._screen.warn(f"{name} runs another command with this run id")
            node.again = Again.NEVER
            return
        if host.ended is not None and host.ended.why:
            self._screen.warn(f"the last launcher of {name} was ended, because {host.ended.why}")
        if host.ended is not None and (self._stays_out(node) or (node.is_lost and host.ended.is_outcome)):
            node.in_job_at = self._loop.time() - host.ended_ago_s
            self._note_exit(node, host.ended)
            return
        if lacking := opening.lacking(self._plan, {name: host}):
            self._screen.warn(f"{name} stays out: {lacking}")
            node.again = Again.NEVER
            return
        if host.running is None and rank is None:
            await self._look()  # after its end, a launcher would begin the job again
        if host.running is None and self._is_over:
            return
        self._codes.pop(name, None)
        node.in_job_at, node.is_lost = self._loop.time(), False
        ended = await node.link.run(self._start_order(host, rank))
        self._screen.forget(name)
        if ended is None:
            node.is_lost = True
            why = (await node.link.failure()).text
            self._screen.warn(f"lost the connection to {name}: {why}" + ("" if self._is_over else "; trying again"))
            return
        await self._look()
        self._note_exit(node, ended)

    def _start_order(self, host: HostFacts, rank: int | None) -> LinkCommand:
        is_ranked = rank is not None and not self._options.service and not self._options.role
        # A launcher announces the address from which it reaches the daemon, so loopback would hide it from the others.
        address = self._address if is_loopback(host.address) else host.address
        return LinkCommand(
            start=[f"--node-rank={rank}"] if is_ranked else [],
            may_start=host.running is None,
            hosts=self._ready,
            daemon=None if self._plan.outlives_command else (address, self._port),
        )

    def _note_exit(self, node: _Node, ended: LauncherEnd) -> None:
        name = node.plan.name
        self._codes[name] = ended.code
        node.again, node.is_lost = course.again(ended), False
        if ended.is_outcome:
            self._is_over = True
            self._outcome = self._outcome or ended.code
        if self._is_over or not ended.code:
            return
        uncordon = shlex.join(["rdzvctl", "uncordon", f"--endpoint={self._place}", name])
        following = {
            Again.SOON: "it starts again",
            Again.WHEN_GIVEN_BACK: f"to give it a new one: {uncordon}",
            Again.NEVER: "it does not start again",
        }
        how = describe_exit(max(ended.code, 0), max(-ended.code, 0))
        self._screen.warn(f"the launcher of {name} has ended: {how}; {following[node.again]}")
        left = sum(other.again is not Again.NEVER for other in self._nodes)
        if left < self._options.min_nodes and not self._plan.outlives_command:
            self._screen.inform("too few hosts are left, so the other launchers are ended")
            self._stop(signal.SIGTERM)

    async def _until_given_back(self, node: _Node) -> None:
        """Return when an operator has uncordoned the host, or it has rebooted."""
        boot, log_in_at = node.host.boot, self._loop.time() + REBOOT_S
        while node.host.boot == boot:
            lifted = await self._asker.uncordoned()
            ago_s = min(lifted.get(name, math.inf) for name in (node.plan.name, node.host.machine))
            if self._loop.time() - ago_s > node.in_job_at:
                break
            await asyncio.sleep(ASK_S)
            if self._loop.time() >= log_in_at and not self._plan.outlives_command:
                self._link_again(node)
                await self._open(node)
                await node.link.close()
                log_in_at = self._loop.time() + REBOOT_S
        node.again, node.given_back_at = Again.SOON, self._loop.time()

    async def _watch(self) -> None:
        while True:
            await self._look()
            await asyncio.sleep(ASK_S)

    async def _look(self) -> None:
        """Ask the daemon about the job."""
        asked_at = self._loop.time()
        sight = await self._asker.look()
        self._sight = sight = JobSighting() if sight.tag == self._earlier else sight
        self._job_uid = sight.uid or self._job_uid
        if sight.has_begun:
            self._seated.set()
        if sight.has_ended and not self._ended:
            self._ended, self._is_over = sight.tag, True
            self._outcome = self._outcome if sight.code is None else sight.code
        for node in self._nodes:
            if node.plan.name in sight.nodes and node.link.is_running:
                node.in_job_at = asked_at

    async def _until_over(self) -> CommandEnd:
        busy_at = self._loop.time()
        while True:
            await asyncio.sleep(LOOK_S)
            self._screen.tick()
            links = [node.link for node in self._nodes if node.link.is_running]
            for link in links:
                link.confirm()
            if links or self._sight.nodes:
                busy_at = self._loop.time()
            situation = course.CommandState(
                running=len(links),
                silent=sum(link.is_silent for link in links),
                expected=sum(node.again is Again.SOON for node in self._nodes),
                has_nodes=bool(self._sight.nodes),
                finishing=sum(node.is_lost and node.plan.name in self._sight.connected for node in self._nodes),
                idle_s=self._loop.time() - busy_at,
                signals=self._signals,
                is_over=self._is_over,
                is_detached=self._is_detached,
                is_replaced=bool(self._ended) and self._sight.tag not in ("", self._ended),
            )
            if (end := course.end(situation, self._patience_s)) is not None:
                return end

    async def _finish(self, end: CommandEnd) -> int:
        """Print why the command ends, and return its exit code."""
        outlives = self._plan.outlives_command
        if end is CommandEnd.DETACHED:
            self._screen.inform(f"{messages.got(self._signal)}: the job goes on; the same command follows it again")
            return 128 + self._signal
        if end is CommandEnd.IMPATIENT:
            self._screen.inform("the launchers leave by themselves")
        elif end is CommandEnd.REPLACED and not outlives:
            self._screen.inform("a launcher has started during the end of the job, so it is ended")
            self._stop(signal.SIGTERM)
        elif end is CommandEnd.NONE_RETURNED:
            self._screen.inform(f"no host has returned within {self._patience_s:g} s (join_timeout)")
            self._codes = dict.fromkeys(self._codes, RUN_AGAIN)
        unreached = [node.plan.name for node in self._nodes if node.link.is_running or node.is_lost]
        if end is CommandEnd.SILENT and not outlives:
            self._screen.warn(f"no reply from {listed(unreached)}; launchers leave within {self._patience_s:g} s")
        if outlives and self._signal and self._outcome is None and not self._options.service:
            is_closed = await self._asker.close("Ctrl-C in the command that has started it")
            if unreached and not is_closed:
                close = course.how_to_close(self._plan.job)
                self._screen.warn(f"the job may go on on {listed(unreached)}; to cancel it: {close}")
        if self._sight.has_ended and self._sight.explain and not self._screen.has_outcome:
            self._screen.inform(self._sight.explain)  # no launcher had a link at its end
        has_own_result = self._options.is_trial
        return course.exit_code(None if has_own_result else self._outcome, list(self._codes.values()), self._signal)

    def _handle_signals(self) -> None:
        drains = {signal.Signals[name] for name in self._options.drain_signals}
        named = {signal.Signals[name] for name in self._options.signals_to_handle}
        for number in {*STOPS, signal.SIGUSR1, signal.SIGUSR2, *named, *drains}:
            if number == signal.SIGHUP and signal.getsignal(number) is signal.SIG_IGN:  # as under nohup
                continue
            is_for_workers = number in (signal.SIGUSR1, signal.SIGUSR2) and number not in drains
            self._loop.add_signal_handler(number, self._send if is_for_workers else self._signalled, number)

    def _signalled(self, number: int) -> None:
        self._screen.hurry()
        cancels = number == signal.SIGINT and self._begin is Begin.START
        if self._plan.outlives_command and not cancels:
            if not self._is_over:
                self._signal, self._is_detached = number, True
            else:
                self._signals = course.LAST_SIGNAL
            return
        self._signals += 1
        if not self._is_over:
            self._signal = number
            self._codes.clear()
        is_ignored = number == signal.SIGHUP and "SIGHUP" not in self._options.drain_signals  # see shim.main
        self._stop(signal.SIGTERM if is_ignored else number)

    def _stop(self, number: int) -> None:
        self._is_over = True
        self._screen.note_stop()
        self._send(number)

    def _send(self, number: int) -> None:
        for node in self._nodes:
            if node.link.is_running:
                node.link.send(LinkCommand(signal=int(number)))
