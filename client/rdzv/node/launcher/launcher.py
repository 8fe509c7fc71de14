"""One node: execute the agent's orders and report their results as facts. The launcher makes no decisions itself.

    signals, clock, supervisor, stores, session ──facts──→ agent ──orders──→ supervisor, stores, session, console

Orders that take time become tasks. Orders for workers are executed one after the other, and so are orders for stores.
"""

from __future__ import annotations

import asyncio
import math
import os
import signal
import uuid
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from rdzv.bare import proc_tree
from rdzv.compat import debug_log
from rdzv.compat.swallowed import suppress
from rdzv.net import credentials
from rdzv.net.address import store_address
from rdzv.net.arbiters import format_place
from rdzv.net.channels import RESOLVER
from rdzv.net.endpoints import Endpoint, is_loopback
from rdzv.net.job_notes import Note, NoteFile, job_token
from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.node.agent import facts, model, orders
from rdzv.node.agent import messages as agent_messages
from rdzv.node.agent import step as agents
from rdzv.node.agent.diagnosis.vitals import lost_steps
from rdzv.node.agent.failures import bad_host
from rdzv.node.agent.work import checkpoints
from rdzv.node.cli.chaos import run_chaos
from rdzv.node.cli.job_size import size_warning
from rdzv.node.cli.options import Options
from rdzv.node.cli.services import MacroError
from rdzv.node.connection.agent_config import agent_config
from rdzv.node.connection.driver import CallbackFailed, NodeDriver, WorkerOrder
from rdzv.node.hosting.daemon_log import DaemonLog
from rdzv.node.hosting.host import Host, make_host
from rdzv.node.hosting.host_plan import host_hint, host_plan
from rdzv.node.hosting.host_rule import CannotHost
from rdzv.node.hosting.loopback import hosts_alone
from rdzv.node.hosting.moving import Meeting, watch_leader
from rdzv.node.hosting.own_daemon import Command, NotServing, OwnDaemon, alone
from rdzv.node.launcher import draining, file_timer
from rdzv.node.launcher.compile_cache.carrier import Carrier, make_carrier, warn_of_network
from rdzv.node.launcher.compile_cache.host import cache_hooks
from rdzv.node.launcher.cpu_wait import CpuWait
from rdzv.node.launcher.events.notifier import Notifier
from rdzv.node.launcher.health.checks import HealthChecks
from rdzv.node.launcher.health_check import serve_health_check
from rdzv.node.launcher.link import Link
from rdzv.node.launcher.notices import NOTICE_S
from rdzv.node.launcher.own_address import given_address, take_master_port
from rdzv.node.launcher.report.reporter import Reporter
from rdzv.node.launcher.rescues import make_rescues
from rdzv.node.launcher.script_watch import FRESH_S, OFFER_S, ScriptWatch
from rdzv.node.launcher.service_watch import ServiceWatch
from rdzv.node.launcher.start_checks import StartChecks
from rdzv.node.launcher.startup import StartupWatch
from rdzv.node.launcher.surroundings import Surroundings
from rdzv.node.launcher.survey import Survey
from rdzv.node.launcher.train_job import report_progress
from rdzv.node.launcher.watch.collector import EvidenceCollector
from rdzv.node.launcher.watch.leaks import watch_leaks
from rdzv.node.launcher.watch.pages import BASE
from rdzv.node.launcher.watch.set_up import watch_set_up
from rdzv.node.launcher.watch.watcher import WorkerWatcher
from rdzv.node.launcher.worker_env import can_seat_late, zygote_plan
from rdzv.node.output.console import Console
from rdzv.node.processes import facts as process_facts
from rdzv.node.processes import interpreter
from rdzv.node.processes import supervisor as processes
from rdzv.node.processes.ports import FreePorts, StoreError
from rdzv.node.processes.scratch import remove_stale
from rdzv.node.processes.spawner_process import SpawnError
from rdzv.node.processes.stores import StoreServer, StoresUnavailable
from rdzv.node.schedulers.slurm import started_nodes
from rdzv.page.layout import CHECKPOINT, Sigterm
from rendezvousd.common import aio
from rendezvousd.common.clock import boottime
from rendezvousd.common.model import MISTAKE, WaitReason
from rendezvousd.common.releases import MixedReleasesError
from rendezvousd.common.vitals import JOB_SIZE

if TYPE_CHECKING:
    from rdzv.node.connection.session import Session
    from rdzv.node.launcher.watch.logs import LogReplies
    from rdzv.node.launcher.watch.saves import Saves
    from rdzv.node.launcher.workers import Workers

TIDY_S = 2.0  # to remove temporary directories of killed launchers; the file system may hang
LONELY_S = 5.0  # a node that waits this long for others may be at the wrong endpoint
LATE_S = 20.0  # the launchers of one allocation have started by then
# Under --wrap, a signal to all processes of the node arrives once directly, and again from each parent.
SAME_SIGNAL_S = 1.0
ANNOUNCE_S = 1.0  # for the daemon to learn of a fault of --chaos before it happens
OWN_DAEMON = "daemon"  # name of the helper process
LOOPBACK = "127.0.0.1"
SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)


class _Finished(Exception):
    """Cancels all tasks of the node."""


class Launcher(NodeDriver):
    """The `rdzvrun` process of one node. `run` returns when the node has left the job."""

    _watcher: WorkerWatcher
    _saves: Saves
    _evidence: EvidenceCollector
    _session: Session
    _logs: LogReplies
    _claiming: asyncio.Task[None] | None = None
    _supervisor: processes.Supervisor
    _never_replaced = False  # see the agent's Config

    def __init__(
        self,
        options: Options,
        environ: Mapping[str, str],
        console: Console,
        began_at: float,
        meeting: Meeting | None = None,
        argv: Sequence[str] = (),
    ) -> None:
        """`meeting`: how this node takes part if the daemon moves. `argv`: the arguments of rdzvrun, for a report."""
        super().__init__()
        self._options = options
        self._early: list[facts.Fact] | None = []  # facts from before the agent existed
        self._endpoints = options.endpoints
        self._may_be_closed = options.has_peers and bool(options.endpoints)  # until it is checked
        self._daemon_log = DaemonLog(options.log_dir, self._warn)
        self._meeting, self._watch = meeting, watch_leader(meeting, self._left_out)
        plan, log = host_plan(options), self._daemon_log.put
        self._host = make_host(
            plan, meeting, self._watch, self._start_daemon, log=log, news=self._inform, serves=self._retry
        )
        self._environ = dict(environ)  # for the workers; later changes to this process's environment do not count
        if options.log_level == "debug":
            self._environ[debug_log.VARIABLE] = "1"
        self._console = console
        self._timers = file_timer.timers(self._environ, self._warn)
        self._began_at = began_at
        self._reporter = Reporter(options, self._environ, argv, began_at)
        self._node_uid = uuid.uuid4().hex
        self._stores: StoreServer | FreePorts = (
            StoreServer(fork=options.start_method == "zygote")
            if not options.service and interpreter.has_torch(options, environ)
            else FreePorts()
        )
        self._processing = asyncio.Lock()
        self._startup = StartupWatch(self._apply_soon, self._warn)
        self._link = Link(self._tasks, lambda: self._agent if self._early is None else None, self._apply)
        self._script = ScriptWatch(options, self._tasks, self._apply_soon)
        self._survey = Survey(options, self._environ, self._tasks, self._apply_soon, self._warn, self._link.answer)
        self._checks = StartChecks(options, self._environ, self._tasks, lambda: self._agent, self._apply, self._warn)
        self._cpu_wait = CpuWait()
        self._note = NoteFile()
        self._surroundings = Surroundings()
        self._reading: set[asyncio.Task[None]] = set()  # tasks that read error files, one per ended worker
        self._is_urgent = False  # the grace of the present stop is over
        self._log_dir_printed = ""
        self._signalled_at: dict[int, float] = {}
        self._workers: Workers | None = None
        self._cache: Carrier | None = None
        self._service = ServiceWatch(options, self._environ, self._apply)

    async def run(self) -> orders.Exit:
        """Return the end of this node."""
        self._handle_signals()
        has_hooks = bool(cache_hooks(self._options, self._environ))
        self._cache = make_carrier(
            self._options.compile_cache, self._environ, self._apply, self._warn, has_hooks=has_hooks
        )
        # A spare that a command submits with sbatch would inherit the private folder, and take it for the user's own.
        of_commands = dict(self._environ)
        self._environ.update({} if self._cache is None else self._cache.variables)
        # The spawner starts first, before this process has threads whose locks a child could inherit. The zygote starts
        # with it, because its imports take the longest.
        self._supervisor = await processes.Supervisor.start(
            self._process_fact,
            zygote=zygote_plan(self._options, self._environ),
            isolate=self._options.isolate == "pid",
            has_worker_lease=self._options.on_daemon_loss == "stop",
        )
        self._health = HealthChecks(self._options, of_commands, self._supervisor, self._tasks, self._apply)
        self._notifier = Notifier(self._options, of_commands, self._supervisor, self._tasks, self._warn)
        try:
            async with self._tasks:
                await self._prepare()
                await self._ended()
                await self._checks.end()
                await self._end_survivors()
                notes = await self._end_rescues()
                if self._exit.result().code:  # otherwise the last line has it
                    notes += [*lost_steps(self._agent), *self._saves.last_lines()]
                self._console.end_wait()
                if self._cache is not None:
                    await self._cache.end(has_succeeded=self._exit.result().is_outcome and not self._exit.result().code)
                await self._notifier.end(self._agent, self._last_line(), notes)
                if self._claiming is not None:
                    await self._claiming
                    notes += await self._reporter.write(self._agent, self._exit.result(), notes)
                if self._host is not None:
                    await self._host.end()
                raise _Finished  # it is how a task group's tasks are all cancelled
        except aio.BaseExceptionGroup as group:
            errors = [error for error in aio.leaves(group) if not isinstance(error, _Finished)]
            if not all(isinstance(error, NotServing | SpawnError | CallbackFailed) for error in errors):
                raise
            if errors:
                raise errors[0] from None
            end = self._last_line()
        finally:
            await self._close()
        if self._workers is not None and (loss := self._workers.stdio.loss) and not end.code:
            end = replace(end, text=messages.succeeded_without_output(loss), lacks_output=True)
        self._print_end(end, notes)
        return end

    async def _close(self) -> None:
        self._stop_timer()
        await self._survey.close()
        await self._stores.close()
        await self._supervisor.close()
        if self._workers is not None:
            self._workers.torch_events.has_outcome = self._end is not None and self._end.is_outcome
            await self._workers.stdio.close()
            await self._workers.close()
        if self._cache is not None:
            await self._cache.close()
        self._daemon_log.close()

    def _end_session(self) -> None:
        """Claim the report first, because a hosted daemon ends with its last session. Saving does not wait for it."""
        self._claiming = self._tasks.create_task(self._last_calls())
        self._claiming.add_done_callback(lambda _: self._running_session.cancel())

    async def _last_calls(self) -> None:
        await self._logs.finish()
        await self._reporter.claim(self._agent, self._exit.result(), self._session)

    def _print_end(self, end: orders.Exit, notes: list[str]) -> None:
        self._console.finish(end, notes)

    async def _prepare(self) -> None:
        """Start everything that takes time before importing grpc, because the import blocks the loop."""
        # Before any thread looks up a name: glibc's getenv can crash while another thread adds a variable.
        os.environ.setdefault(*RESOLVER)
        os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # otherwise gRPC logs every connection that is closed
        options = self._options
        if not options.isolate and not proc_tree.is_visible():
            self._warn(messages.FOREIGN_PROC)
        if (port := options.health_check_port) is not None:
            failed = partial(messages.no_health_check, port)
            self._tasks.create_task(serve_health_check(port, lambda why: self._warn(failed(why)), self._is_ready))
        self._tasks.create_task(file_timer.watch(self._timers))
        for note in interpreter.notes(options, self._environ):
            self._warn(note)
        await self._stores.start(self._supervisor)
        own = None
        if options.standalone:
            listen, lease = (Endpoint(LOOPBACK, 0),), alone(leases=options.on_daemon_loss == "stop")
            daemon = OwnDaemon(self._start_daemon, listen, lease, self._daemon_log.put)
            own = self._tasks.create_task(daemon.start())
            await asyncio.sleep(0)
        elif self._host is not None:
            self._tasks.create_task(self._host_daemon(self._host))
            await asyncio.sleep(0)
        from rdzv.node.connection.convert import identity
        from rdzv.node.connection.session import Session
        from rdzv.node.launcher.survivors import Survivors
        from rdzv.node.launcher.watch.logs import LogReplies
        from rdzv.node.launcher.watch.profiles import ProfileReplies
        from rdzv.node.launcher.workers import Workers

        rescues = make_rescues(options, self._node_uid, self._apply_soon, self._warn, self._inform)
        self._workers = Workers(
            options,
            self._environ,
            self._console.writer,
            self._warn,
            Survivors(self._survivor_fact),
            rescues,
            self._survey.variables,
            self._before_round,
        )
        self._saves = self._watch_saves(self._workers)
        if own is not None:
            self._endpoints = (await own,)
            self._tasks.create_task(daemon.keep())
        local_addr = await take_master_port(options, self._stores, self._warn)
        local_addr = local_addr or await given_address(options, self._endpoints, self._warn)
        local_addr = local_addr if self._meeting is None else self._meeting.address
        logs = self._logs = LogReplies(self._workers.output, self._environ)
        connect = partial(
            Session,
            self._endpoints,
            identity(options, self._node_uid),
            began_at=self._began_at,
            progress=partial(self._saves.with_unsaved, self._workers.progress),
            tally=self._workers.pages.tally,
            startup=partial(self._startup.report, self._workers.pages, rescues),
            on_logs_wanted=logs.reply,
            on_profiles=ProfileReplies(lambda: self._watcher.pids_by_rank()).follow,
            local_addr=local_addr,
            watch=self._watch,
            retry_max_s=options.rdzv_conf.retry_max_s,
        )
        earlier = await rescues.start(self._tasks, self._workers.pages, self._supervisor)
        config = replace(
            self._agent_config(), earlier_trainings=earlier, snapshot_nodes=await rescues.snapshot_nodes(earlier)
        )
        config = replace(config, listing=await self._notifier.start())
        program = None if self._never_replaced else await self._script.describe(self._environ)
        self._begin(replace(config, program=program), connect, partial(store_address, local_addr, self._endpoints))
        self._watcher = WorkerWatcher(
            options,
            self._workers.pages,
            self._supervisor,
            lambda: self._agent,
            self._apply,
            self._warn,
            output=self._workers.output,
            last_lines=logs.last_lines,
            on_crash=self._read_end,
            is_held=self._workers.stdio.holds_workers,
        )
        self._evidence = EvidenceCollector(
            self._watcher, self._workers, self._supervisor, lambda: self._agent.worker_group, self._apply
        )
        await self._has_workers()
        self._start()
        self._start_watching(self._workers)
        early, self._early = self._early or [], None
        for fact in early:
            self._apply(fact)

    def _watch_saves(self, workers: Workers) -> Saves:
        from rdzv.node.launcher.watch.saves import Saves

        def pids() -> dict[int, int]:
            return self._watcher.pids()

        return Saves(self._options, workers.pages, pids, lambda: self._agent, self._apply, self._inform)

    async def _before_round(self, seat: model.Assignment) -> tuple[str, ...]:
        """Take the compile cache, read the script, and return the words of --resume-args for these workers."""
        from rdzv.node.launcher.resume_args import ResumeArgs

        resume = ResumeArgs(self._options, lambda: self._agent, self._apply, self._inform, self._warn)
        words = await resume.for_round(seat)
        if self._cache is not None:
            await self._cache.before_round(self._agent)
        self._script.read(older_than_s=FRESH_S)
        await self._script.wait()
        return words

    def _is_ready(self) -> bool:
        return self._early is not None or bad_host.is_ready(self._agent)

    def _agent_config(self) -> agents.Config:
        """Return the settings of a node, with what only a launcher that has its own workers can do."""
        options = self._options
        return replace(
            agent_config(options, self._node_uid, self._endpoints),
            serves_stores=isinstance(self._stores, StoreServer),
            host_hint=host_hint(options),
            in_process=options.recovery == "inprocess",
            waits_for_first_failure=options.recovery != "inprocess",  # there, the victims wait for the stop
            late_seats=can_seat_late(options, self._environ),
            leave_round_s=options.inprocess_timeout_s,
            never_replaced=self._never_replaced,
            reads_hardware=self._health.reads_hardware,
            enforced_checks=options.enforced_checks,
            check_limit_s=self._health.limit_s,
            watches_work=True,
            # A member that leaves after its success could not ask, and the others would pause.
            has_link=options.has_peers and not self._never_replaced and options.exit_barrier_timeout_s is None,
            started_nodes=0 if options.service else started_nodes(self._environ),
        )

    def _start_watching(self, workers: Workers) -> None:
        """Start the tasks that run beside the agent."""
        options = self._options
        self._tasks.create_task(self._clear_up())
        self._tasks.create_task(warn_of_network(self._environ, self._warn))
        if self._cache is not None:
            self._tasks.create_task(self._cache.run(lambda: self._agent, workers.pages))
        self._tasks.create_task(self._cpu_wait.watch())
        self._tasks.create_task(self._checks.run())
        self._tasks.create_task(self._watch_for_drain())
        if options.has_peers and options.endpoints:
            self._tasks.create_task(self._warn_of_loopback())
        self._tasks.create_task(self._watcher.run())
        self._tasks.create_task(self._saves.run())
        if not options.service:
            self._tasks.create_task(watch_leaks(lambda: self._agent, workers.pages, self._watcher.pids, self._apply))
        if options.warns_of_size and not self._never_replaced and (text := size_warning(options, self._environ)):
            self._apply_soon(facts.Alerted(JOB_SIZE, text))
        pages, group = workers.pages, lambda: self._agent.worker_group
        self._tasks.create_task(report_progress(self._environ, pages.progress, group, self._exit, self._warn))
        if options.chaos is not None:
            self._tasks.create_task(run_chaos(options.chaos, self._supervisor, self._warn, self._announce_chaos))

    async def _announce_chaos(self) -> None:
        if (group := self._agent.worker_group) is not None:
            self._apply(facts.Measured(group.round_uid, facts.ChaosFault()))
            await self._session.flush(ANNOUNCE_S)

    def _write_note(self, run_id: str) -> None:
        endpoint = format_place(self._options.arbiter or self._endpoints)
        token, is_guess = credentials.own_token() or job_token(), self._options.is_default_endpoint
        is_own = self._options.standalone or bool(token)
        self._note.write(Note(run_id=run_id, endpoint=endpoint, is_own=is_own, token=token, is_guess=is_guess))

    async def _has_workers(self) -> None:
        """Return when this node may join the job. Here workers are started for each round."""

    async def _end_survivors(self) -> None:
        """End workers that wait for a round that will not come."""
        if self._workers is not None and (order := self._exit.result().last_stop) is not None:
            self._workers.survivors.dismiss()
            await self._stop_processes(order, order.grace_s)

    def _last_line(self) -> orders.Exit:
        end = self._exit.result()
        return end if self._workers is None else self._workers.rescues.last_line(end)

    async def _end_rescues(self) -> list[str]:
        return [] if self._workers is None else await self._workers.rescues.end(self._exit.result())

    async def _clear_up(self) -> None:
        """Remove directories that killed launchers left behind."""
        with suppress(TimeoutError):
            await run_blocking(lambda: (remove_stale(), remove_stale(BASE)), within_s=TIDY_S)

    # -------------------------------------------------------------------------------------------- the hosted daemon

    async def _warn_of_loopback(self) -> None:
        """Warn if this node waits for others that cannot reach the daemon."""
        for pause_s, is_late in ((LONELY_S, False), (LATE_S - LONELY_S, True)):
            await asyncio.sleep(pause_s)
            desired_state = self._agent.desired_state
            status = desired_state.status if desired_state is not None else None
            gathers = isinstance(status, model.Waiting) and status.reason is WaitReason.GATHERING
            if gathers and is_late:
                self._warn_if_closed()
            is_alone = gathers or (isinstance(status, model.Assignment) and not status.has_peers)
            hosts = self._host is not None and self._host.hosts
            if is_alone and hosts and (text := hosts_alone(self._options, self._environ, is_late=is_late)):
                self._warn(text)
                return

    def _apply(self, fact: facts.Fact) -> None:
        super()._apply(fact)
        if isinstance(fact, facts.DesiredStateReceived) and isinstance(fact.desired_state.status, model.Assignment):
            hosts = fact.desired_state.hosted_by == self._options.node_name
            if hosts and not fact.desired_state.status.has_peers and self._options.local_addr is None:
                self._warn_if_closed()  # with --nnodes=1:N it does not wait for the others
            self._may_be_closed = False

    def _warn_if_closed(self) -> None:
        if self._may_be_closed and all(is_loopback(endpoint.host) for endpoint in self._endpoints):
            plan = host_plan(self._options)
            if plan is None or not plan.rule.is_open:
                self._warn(messages.only_local(str(self._endpoints[0])))
        self._may_be_closed = False

    def _retry(self) -> None:
        if self._early is None:
            self._session.retry()

    async def _start_daemon(self, command: Command, stderr: int, pass_fds: tuple[int, int]) -> None:
        await self._supervisor.stop_helper(OWN_DAEMON)  # its end may not be known yet
        try:
            await self._supervisor.start_helper(OWN_DAEMON, command(3, 4), os.environ, pass_fds, stderr=stderr)
        except SpawnError as error:
            raise NotServing(str(error)) from error

    async def _host_daemon(self, host: Host) -> None:
        self._daemon_log.open()
        try:
            await host.run()
        except CannotHost as error:
            self._apply_soon(facts.CannotHost(text=str(error)))

    # -------------------------------------------------------------------------------------------- facts

    def _apply_soon(self, fact: facts.Fact) -> None:
        """Apply a fact, or keep it until there is an agent."""
        if self._early is not None:
            self._early.append(fact)
        else:
            self._apply(fact)

    def _warn(self, text: str) -> None:
        self._log(orders.LogLine(orders.Topic.WARN, text))

    def _inform(self, text: str) -> None:
        self._log(orders.LogLine(orders.Topic.NEWS, text))

    def _after_step(self) -> None:
        self._startup.follow(self._agent, self._supervisor, self._workers)
        self._saves.follow()
        self._watcher.follow()
        self._notifier.follow(self._agent)
        self._checks.follow()
        self._survey.follow(lambda: self._agent)
        self._script.follow(self._agent)
        if self._workers is not None:
            self._workers.rescues.follow(self._agent)
        if self._agent.config.has_worker_lease:
            self._supervisor.set_lease_end(agents.watchdog_ends_at(self._agent))
        desired_state = self._agent.desired_state
        if desired_state is not None:
            self._write_note(desired_state.run_id or self._options.run_id)
        if self._host is not None and desired_state is not None:
            self._host.served_by(desired_state.hosted_by)

    def _wakes_at(self) -> float | None:
        return self._console.wakes_at()

    def _time_passed(self) -> None:
        self._console.tick(self._loop.time())
        super()._time_passed()

    def _handle_signals(self) -> None:
        # the end of a child would go unnoticed if this were ignored or blocked
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        self._ignored = frozenset(n for n in SIGNALS if signal.getsignal(n) is signal.SIG_IGN)
        named = {signal.Signals[name] for name in self._options.signals_to_handle}
        drains = {signal.Signals[name] for name in self._options.drain_signals}
        for number in {*SIGNALS, *agents.PASSED_ON, *named, *drains}:
            if number in drains or number != signal.SIGHUP or number not in self._ignored:  # as under nohup
                self._loop.add_signal_handler(number, self._signalled, number)

    def _signalled(self, number: signal.Signals) -> None:
        now, before = self._loop.time(), self._signalled_at.get(number)
        if self._options.replaces and before is not None and now < before + SAME_SIGNAL_S:
            return
        self._signalled_at[number] = now
        path = self._options.drain_file
        if number in SIGNALS:
            self._console.writer.hurry()
            if self._workers is not None:
                self._workers.stdio.hurry()
        if self._exit.done():
            follows_notice = number == signal.SIGTERM and before is None and self._agent.drain is not None
            if self._workers is not None and number in SIGNALS and not follows_notice:
                self._workers.rescues.hurry()
                self._notifier.hurry()
            if self._host is not None and number in SIGNALS:
                self._host.hurry()  # the node has left, and only the daemon still runs
        elif path is not None and number == signal.SIGTERM and self._early is None:
            self._tasks.create_task(self._look_before_sigterm(path))
        else:
            self._apply_signal(number)

    async def _look_before_sigterm(self, path: str) -> None:
        """Apply the facts in their order: the file may have appeared since the last look."""
        if reason := await draining.file_reason(path):
            self._drain(reason)
        self._apply_signal(signal.SIGTERM)

    def _apply_signal(self, number: signal.Signals) -> None:
        was_member = self._early is None and self._agent.is_current and self._agent.leaving is None
        self._apply_soon(facts.Signalled(signal=int(number)))
        if self._early is not None and self._workers is not None and number in SIGNALS:
            self._workers.rescues.hurry()
        hosts = self._host is not None and self._host.hosts and self._options.has_peers
        if hosts and was_member and self._agent.leaving is not None:
            self._inform(messages.host_leaves(str(self._endpoints[0])))

    def _drain(self, reason: str) -> None:
        notice_s = NOTICE_S.get(reason, math.inf)
        self._apply_soon(facts.DrainRequested(reason=reason, grace_s=self._options.drain_grace_s, notice_s=notice_s))

    def _survivor_fact(self, fact: facts.Fact) -> None:
        self._apply_soon(fact)

    async def _watch_for_drain(self) -> None:
        if reason := await draining.asked_for(self._options.drain_file, self._options.drain_notices, self._warn):
            self._drain(reason)

    def _process_fact(self, fact: process_facts.ProcessFact) -> None:
        if isinstance(fact, process_facts.HelperEnded):
            self._notifier.helper_ended(fact)
            self._service.helper_ended(fact)
        if self._exit.done():
            return  # the launcher is shutting down
        match fact:
            case process_facts.WorkerExited():
                if (fact.round_uid, fact.local_rank) not in self._watcher.dumping:  # that end is reported already
                    self._read_end(fact)
            case process_facts.HelperEnded():
                self._health.helper_ended(fact)
                if fact.name == StoreServer.NAME and isinstance(self._stores, StoreServer):
                    self._store_server_ended(self._stores)
            case process_facts.LeftBehind():
                self._inform(messages.left_behind(fact.names, fact.kill_s))
            case process_facts.SpawnerEnded():
                text = f"{fact.text}; all processes of this node ended with it"
                self._warn(messages.lease_ended() if fact.by_lease else text)
            case _:
                self._startup.add(fact)

    def _store_server_ended(self, stores: StoreServer) -> None:
        stores.notice_end()
        if self._early is None:  # otherwise no store is open yet, and the first one starts a new server
            text = stores.problem or "its process died"
            self._apply(facts.StoreLost(offer_id="", text=text, unusable=stores.unusable))

    def _read_end(self, fact: process_facts.WorkerExited) -> None:
        reading = self._tasks.create_task(self._worker_ended(fact))
        self._reading.add(reading)
        reading.add_done_callback(self._reading.discard)

    async def _worker_ended(self, fact: process_facts.WorkerExited) -> None:
        assert self._workers is not None
        worker_group = self._agent.worker_group
        if fact.round_uid and fact.round_uid == self._agent.inprocess.set_up.uid:
            self._apply(await self._workers.ended(fact))
            return
        if worker_group is None or worker_group.round_uid != fact.round_uid:
            return  # it waited for the present round, and was replaced
        self._watcher.read_start()
        if self._cache is not None:
            self._cache.look(self._agent, self._workers.pages)
        pids = self._watcher.pids_by_rank()  # its peers may fail while its error is read
        ended = await self._workers.ended(fact)
        if ended.text and self._workers.has_shown(fact.local_rank, ended.text):
            self._console.quoted(worker_group.assignment.first_rank + fact.local_rank, fact.pid)
        is_failure = (ended.exit_code or ended.signal) and worker_group.stop_at is None
        if is_failure:
            ended = await self._saves.explain(ended)
            if (alert := self._workers.symptom(ended, worker_group.assignment, pids)) is not None:
                self._apply(alert)
            self._checks.worker_failed(ended)
        self._evidence.before_end(self._agent.desired_state, ended)
        self._apply(ended)

    # -------------------------------------------------------------------------------------------- orders

    def _execute_on_workers(self, order: WorkerOrder) -> None:  # noqa: C901  one case for each order
        assert self._workers is not None
        match order:
            case orders.KillNow():
                self._is_urgent = True
                self._supervisor.skip_grace()
            case orders.SignalWorkers():
                self._tasks.create_task(self._pass_on(order))
            case orders.SpareWorkers():
                self._workers.pages.answer_sigterm(Sigterm.GO_ON)
            case orders.Spawn():
                self._tasks.create_task(self._spawn(order) if order.assignment.is_seat else self._set_up(order))
            case orders.CollectEvidence():
                self._tasks.create_task(self._evidence.reply(order))
            case orders.Stop():
                self._is_urgent = False
                self._tasks.create_task(self._stop(order))
            case orders.LookAtWorkers() | orders.AskFirstNode() | orders.PauseWorkers():
                self._execute_for_signs(self._workers, order)
            case orders.ReadHardware() | orders.RunHealthCommand() | orders.EndChecks():
                self._health.execute(order)
            case orders.PrepareStop() | orders.StopAt() | orders.CheckStop() | orders.OpenGate():
                self._tasks.create_task(self._agree_on_stop(order))
            case orders.AskHolders() | orders.WriteRescue() | orders.DropRescue() | orders.TakeBackRescue():
                self._tasks.create_task(self._rescue(self._workers, order))
            case _:
                self._execute_on_survivors(self._workers, order)

    def _execute_for_signs(self, workers: Workers, order: orders.SignOrder) -> None:
        if isinstance(order, orders.AskFirstNode):
            self._link.ask(order)
        elif isinstance(order, orders.PauseWorkers):
            self._supervisor.pause(is_on=order.is_on)
        else:
            progress = workers.pages.progress()
            steps = 0 if progress is None else progress.step or progress.counted_steps
            is_saving = progress is not None and progress.phase == CHECKPOINT
            self._apply(facts.WorkersLooked(round_uid=order.round_uid, steps=steps, is_saving=is_saving))

    async def _rescue(self, workers: Workers, order: orders.RescueOrder) -> None:
        if isinstance(order, orders.AskHolders | orders.WriteRescue):
            workers.rescues.send(order)
            return
        async with self._processing:  # so the stop, and with it the next round, waits
            if isinstance(order, orders.DropRescue):
                await workers.rescues.drop(order)
            else:
                await workers.rescues.take_back()

    def _execute_on_survivors(self, workers: Workers, order: orders.SurvivorOrder) -> None:
        workers.survivors.execute(order)
        if isinstance(order, orders.LeaveRound):
            workers.withdraw()
            self._supervisor.withdraw()

    async def _pass_on(self, order: orders.SignalWorkers) -> None:
        await asyncio.sleep(order.after_s)
        number, pids = order.signal, self._watcher.own_pids()
        if number in agents.PASSED_ON and signal.Signals(number).name not in self._options.signals_to_handle:
            pids = {local_rank: pid for local_rank, pid in pids.items() if proc_tree.catches(pid, number)}
            if not pids:
                self._warn(
                    f"{agent_messages.got(number)}, which no worker handles; the job goes on (see --drain-signals)"
                )
                return
        for local_rank in pids:
            self._supervisor.signal(number, local_rank)
        self._inform(f"{agent_messages.got(number)}: passed on to {len(pids)} workers")

    async def _agree_on_stop(self, order: draining.StopOrder) -> None:
        group = self._agent.worker_group
        if self._workers is None or group is None or group.round_uid != order.round_uid:
            return
        has_rescue = self._agent.config.rescue
        reply = await draining.execute(order, self._workers.pages, group.assignment, has_rescue=has_rescue)
        if reply is not None:
            self._apply(reply)

    def _log(self, line: orders.LogLine) -> None:
        if line.topic is orders.Topic.WAIT and self._host is not None and self._host.may_start:
            return  # this node does not wait for a daemon that it is about to start
        self._console.log(self._cpu_wait.explained(line, self._node_uid), self._loop.time())

    async def _serve_store(self, offer_id: str, address: str) -> int:
        surveyed = self._survey.prepare_offer(address or self._session.address)
        self._script.read()
        port = await self._open_any_store(offer_id, address)
        await surveyed()
        await self._script.wait(OFFER_S)
        return port

    def _mover_port(self, address: str) -> int:
        return 0 if self._workers is None else self._workers.rescues.mover_port(address)

    async def _open_any_store(self, offer_id: str, address: str) -> int:
        ports = self._options.rdzv_conf.master_port_range
        try:
            return await self._stores.open(offer_id, ports, address)
        except StoresUnavailable:
            await self._supervisor.stop_helper(StoreServer.NAME)  # it closed its socket, but may still be running
            try:
                await self._stores.start(self._supervisor)
            except SpawnError as error:
                raise StoreError(str(error)) from error
            return await self._stores.open(offer_id, ports, address)

    async def _close_store(self, offer_id: str) -> None:
        await self._stores.drop(offer_id)

    async def _spawn(self, order: orders.Spawn) -> None:
        seat = order.assignment
        assert self._workers is not None
        async with self._processing:
            try:
                if seat.round > 1:
                    await self._surroundings.reopen(self._supervisor, cannot_start=bad_host.cannot_start(self._agent))
                commands = await self._commands(self._workers, order)
                if commands is None or not agents.may_start(self._agent, boottime()):
                    return  # the reason has its own fact
                self._stores.begin_round(seat.master_offer_id)
                self._watcher.prepare_round()
                self._saves.begin_round(is_guarded=self._workers.is_guarded)
                self._workers.continue_round(seat.round_uid)
                await self._supervisor.spawn(seat.round_uid, commands, order.survivors)
                self._workers.torch_events.started(seat)
                self._service.begin_round(seat, self._supervisor, self._logs.last_lines)
            except MacroError as error:
                self._apply(facts.SpawnFailed(round_uid=seat.round_uid, local_rank=0, text=str(error), kind=MISTAKE))
            except process_facts.SpawnFailed as failed:
                fact = facts.SpawnFailed(round_uid=seat.round_uid, local_rank=failed.local_rank, text=failed.text)
                self._apply(fact)
            except (OSError, ValueError) as error:
                text = f"cannot prepare the workers: {messages.problem(error)}"
                self._apply(facts.SpawnFailed(round_uid=seat.round_uid, local_rank=0, text=text))
            else:
                self._apply(facts.WorkersStarted(round_uid=seat.round_uid))
            finally:
                self._workers.started()

    async def _set_up(self, order: orders.Spawn) -> None:
        """Start workers without a round. Survivors of the last one wait on."""
        uid, workers = order.assignment.round_uid, self._workers
        assert workers is not None
        async with self._processing:
            try:
                commands = await self._commands(workers, order)
                if commands is None or self._agent.inprocess.set_up.is_stopping or self._exit.done():
                    return
                await self._supervisor.spawn(uid, commands, order.survivors)
            except (process_facts.SpawnFailed, OSError, ValueError) as error:
                why = error.text if isinstance(error, process_facts.SpawnFailed) else messages.problem(error)
                self._apply(facts.SpawnFailed(round_uid=uid, local_rank=-1, text=f"cannot start a worker: {why}"))
            finally:
                workers.started()
        await watch_set_up(uid, self._options.hang_limits, workers.pages, lambda: self._agent, self._apply)

    async def _commands(self, workers: Workers, order: orders.Spawn) -> list[process_facts.WorkerCommand] | None:
        desired_state = self._agent.desired_state
        if (group := self._agent.worker_group) is not None:
            workers.expect(group.verdict)
        workers.is_guarded = checkpoints.is_guarded(self._agent, order.assignment)
        try:
            commands = await workers.commands(
                order,
                run_id=(desired_state.run_id if desired_state is not None else "") or self._options.run_id,
                endpoint=format_place(self._options.arbiter or self._endpoints),
                job_uid=self._agent.watermark.job_uid,
                address=self._session.address,
                may_fork=not self._agent.remembered.late_round,
            )
        except MixedReleasesError as error:
            self._apply(facts.LeaveRequested(signal=0, reason=str(error)))
            return None
        self._print_log_dir(workers.log_dir)
        return commands

    def _print_log_dir(self, path: str) -> None:
        if path and path != self._log_dir_printed:
            self._log_dir_printed = path
            self._inform(f"log files: {path}")

    async def _stop(self, order: orders.Stop) -> None:
        assert self._workers is not None
        self._workers.withdraw()
        self._supervisor.withdraw()
        async with self._processing:
            if order.after_s:
                await asyncio.sleep(order.after_s)
            if self._options.service:
                await self._service.end_round(order.round_uid, self._logs.last_lines())
            if not self._is_urgent and order.round_uid != self._agent.inprocess.set_up.uid:
                await self._evidence.after_timeout(self._agent.desired_state, order.survivors)
            if order.given_up:  # only now, because the evidence must show where these workers are
                self._workers.survivors.give_up(order.given_up)
                for local_rank in sorted(order.given_up):
                    self._supervisor.signal(signal.SIGKILL, local_rank)
            spared = order.survivors | order.given_up
            waited_s = await self._saves.finish(order.save_s, spared, lambda: self._is_urgent)
            grace_s = max(0.0, min(order.grace_s, order.save_s - waited_s)) if waited_s else order.grace_s
            if left := await self._stop_processes(order, 0.0 if self._is_urgent else grace_s):
                self._health.await_reaping(left, order.survivors)
            if self._reading:
                await asyncio.wait(self._reading)  # how workers ended must be reported before WorkersGone
            await self._saves.end_round()
            gone, worker_group = self._watcher.end_round(order.round_uid), self._agent.worker_group
            for local_rank, stream in (await self._workers.gone(order.survivors)).items():
                self._console.fold(
                    (worker_group.assignment.first_rank if worker_group is not None else 0) + local_rank, stream
                )
            self._apply(self._workers.rescues.with_snapshots(gone))

    async def _stop_processes(self, order: orders.Stop, grace_s: float) -> int:
        """Return how many processes have not ended although they were killed."""
        assert self._workers is not None
        # Workers inherit signals that were ignored when this process started, like SIGINT in background jobs of a
        # script.
        number = signal.SIGTERM if order.signal in self._ignored else order.signal
        if number == signal.SIGTERM:
            self._workers.pages.answer_sigterm(Sigterm.END, order.survivors)
        return await self._supervisor.stop(
            signal=number, grace_s=grace_s, next_round=order.next_round, keep=order.survivors
        )
