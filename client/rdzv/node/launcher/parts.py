"""The start-up of a launcher: create its parts in the right order, and close them at its end.

LauncherParts() → start_processes → prepare → (the agent begins) → watch_workers → (the session starts) → start_tasks
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from rdzv.bare import proc_tree
from rdzv.compat.swallowed import suppress
from rdzv.net import credentials
from rdzv.net.address import store_address
from rdzv.net.channels import RESOLVER
from rdzv.net.job_notes import Note, NoteFile, job_token
from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.node.agent import facts, model
from rdzv.node.agent import step as agents
from rdzv.node.agent.config import Config
from rdzv.node.agent.failures import bad_host
from rdzv.node.cli.chaos import run_chaos
from rdzv.node.cli.first_fork import SafeImports, safe_imports
from rdzv.node.cli.job_size import size_warning
from rdzv.node.connection.agent_config import agent_config
from rdzv.node.hosting.host_plan import host_hint
from rdzv.node.launcher import collective_timeout, draining, file_timer, trainers
from rdzv.node.launcher.compile_cache.carrier import Carrier, make_carrier, warn_of_network
from rdzv.node.launcher.compile_cache.host import cache_hooks
from rdzv.node.launcher.context import NodeContext
from rdzv.node.launcher.cpu_wait import CpuWait
from rdzv.node.launcher.events.notifier import Notifier
from rdzv.node.launcher.health.checks import HealthChecks
from rdzv.node.launcher.health_check import serve_health_check
from rdzv.node.launcher.hosted import HostedDaemon
from rdzv.node.launcher.link import MemberLink
from rdzv.node.launcher.loopback_watch import LoopbackWatch
from rdzv.node.launcher.notices import NOTICE_S
from rdzv.node.launcher.own_address import given_address, take_master_port
from rdzv.node.launcher.rescues import make_rescues
from rdzv.node.launcher.script_watch import FRESH_S, ScriptWatch
from rdzv.node.launcher.service_watch import ServiceWatch
from rdzv.node.launcher.start_checks import StartChecks
from rdzv.node.launcher.startup import StartupWatch
from rdzv.node.launcher.surroundings import Surroundings
from rdzv.node.launcher.survey import NodeSurvey
from rdzv.node.launcher.train_job import report_progress
from rdzv.node.launcher.watch.collector import EvidenceCollector
from rdzv.node.launcher.watch.leaks import watch_leaks
from rdzv.node.launcher.watch.pages import BASE
from rdzv.node.launcher.watch.watcher import WorkerWatcher
from rdzv.node.launcher.worker_env import can_seat_late, zygote_plan
from rdzv.node.processes import facts as process_facts
from rdzv.node.processes import interpreter
from rdzv.node.processes import supervisor as processes
from rdzv.node.processes.ports import FreePorts
from rdzv.node.processes.scratch import remove_stale
from rdzv.node.processes.stores import StoreServer
from rdzv.node.schedulers.slurm import started_nodes
from rendezvousd.common.alert_kinds import JOB_SIZE

if TYPE_CHECKING:
    from rdzv.node.connection.session import Session
    from rdzv.node.launcher.watch.logs import LogReplies
    from rdzv.node.launcher.watch.saves import Saves
    from rdzv.node.launcher.workers import Workers

TIDY_S = 2.0  # to remove temporary directories of killed launchers; the file system may hang
ANNOUNCE_S = 1.0  # for the daemon to learn of a fault of --chaos before it happens


class Joining(NamedTuple):
    """The arguments of `NodeDriver._begin`."""

    config: Config
    connect: Callable[..., Session]
    store_address: Callable[[], str]


class LauncherParts:
    """The helpers with which a launcher runs its orders. Each exists from the step of the start-up that creates it."""

    # From `start_processes`.
    supervisor: processes.Supervisor
    health: HealthChecks
    notifier: Notifier
    cache: Carrier | None = None
    # From `prepare`.
    workers: Workers | None = None
    saves: Saves
    logs: LogReplies
    # From `watch_workers`.
    watcher: WorkerWatcher
    evidence: EvidenceCollector

    def __init__(
        self, node: NodeContext, hosted: HostedDaemon, began_at: float, *, serves_stores: bool, never_replaced: bool
    ) -> None:
        """`began_at`: when the launcher was started. The flags are those of the agent's Config."""
        options, environ, tasks = node.options, node.environ, node.tasks
        self._node, self._began_at, self._never_replaced = node, began_at, never_replaced
        self.hosted = hosted
        self.has_met_other_job = False  # see Session
        self.safe_imports = safe_imports(options)
        forks_first = options.start_method == "zygote" and self.safe_imports is not SafeImports.NONE
        self.loopback = LoopbackWatch(node, hosted)
        self._timers = file_timer.timers(environ, node.warn)
        self.stores: StoreServer | FreePorts = StoreServer(fork=forks_first) if serves_stores else FreePorts()
        self.startup = StartupWatch(node.apply_soon, node.warn, self.safe_imports)
        self.link = MemberLink(tasks, lambda: node.agent() if node.has_started() else None, node.apply)
        self.script = ScriptWatch(options, tasks, node.apply_soon)
        self.survey = NodeSurvey(options, environ, tasks, node.apply_soon, node.warn, self.link.answer)
        self.checks = StartChecks(options, environ, tasks, node.agent, node.apply, node.warn)
        self.cpu_wait = CpuWait()
        self._note = NoteFile()
        self.surroundings = Surroundings()
        self.service = ServiceWatch(options, environ, node.apply)

    # -------------------------------------------------------------------------------------------- the steps

    async def start_processes(self, on_fact: Callable[[process_facts.ProcessFact], None]) -> None:
        """Start the keeper, the spawner and the zygote. `on_fact` is called with each fact about a process."""
        node = self._node
        options, environ = node.options, node.environ
        has_hooks = bool(cache_hooks(options, environ))
        self.cache = make_carrier(options.compile_cache, environ, node.apply, node.warn, has_hooks=has_hooks)
        # A spare that a command submits with sbatch would inherit the private folder, and take it for the user's own.
        of_commands = dict(environ)
        environ.update({} if self.cache is None else self.cache.variables)
        environ.update(collective_timeout.variables(options, environ))
        # The spawner starts first, before this process has threads whose locks a child could inherit. The zygote starts
        # with it, because its imports take the longest.
        self.supervisor = await processes.Supervisor.start(
            on_fact,
            zygote=zygote_plan(options, environ),
            isolate=options.isolate == "pid",
            has_worker_lease=options.on_daemon_loss == "stop",
        )
        self.health = HealthChecks(options, of_commands, self.supervisor, node.tasks, node.apply)
        self.notifier = Notifier(options, of_commands, self.supervisor, node.tasks, node.warn)

    async def prepare(self, survivor_fact: Callable[[facts.Fact], None]) -> Joining:
        """Start the stores and the hosted daemon, prepare the workers, and return what the node joins with.

        Everything that takes time starts before the import of grpc, because that blocks the loop. `survivor_fact` is
        called with the facts about workers that outlive their round.
        """
        # Before any thread looks up a name: glibc's getenv can crash while another thread adds a variable.
        os.environ.setdefault(*RESOLVER)
        os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # otherwise gRPC logs every connection that is closed
        node, options = self._node, self._node.options
        if not options.isolate and not proc_tree.is_visible():
            node.warn(messages.FOREIGN_PROC)
        if (port := options.health_check_port) is not None:
            failed = partial(messages.no_health_check, port)
            node.tasks.create_task(serve_health_check(port, lambda why: node.warn(failed(why)), self._is_ready))
        node.tasks.create_task(file_timer.watch(self._timers))
        for note in interpreter.notes(options, node.environ):
            node.warn(note)
        await self.stores.start(self.supervisor)
        await self.hosted.start(self.supervisor)
        from rdzv.node.connection.convert import identity
        from rdzv.node.connection.session import Session
        from rdzv.node.launcher.survivors import Survivors
        from rdzv.node.launcher.watch.logs import LogReplies
        from rdzv.node.launcher.watch.profiles import ProfileReplies
        from rdzv.node.launcher.workers import Workers

        rescues = make_rescues(options, node.uid, node.apply_soon, node.warn, node.inform)
        self.workers = Workers(
            options,
            node.environ,
            node.console.writer,
            node.warn,
            Survivors(survivor_fact),
            rescues,
            self.survey.variables,
            self._before_round,
        )
        self.saves = self._watch_saves(self.workers)
        await self.hosted.find_endpoints()
        local_addr = await take_master_port(options, self.stores, node.warn)
        local_addr = local_addr or await given_address(options, self.hosted.endpoints, node.warn)
        local_addr = local_addr if self.hosted.meeting is None else self.hosted.meeting.address
        logs = self.logs = LogReplies(self.workers.output, node.environ)
        connect = partial(
            Session,
            self.hosted.endpoints,
            identity(options, node.uid),
            began_at=self._began_at,
            progress=partial(self.saves.with_unsaved, self.workers.progress),
            tally=self.workers.pages.tally,
            startup=partial(self.startup.report, self.workers.pages, rescues),
            on_logs_wanted=logs.reply,
            on_profiles=ProfileReplies(lambda: self.watcher.pids_by_rank()).follow,
            local_addr=local_addr,
            watch=self.hosted.watch,
            retry_max_s=options.rdzv_conf.retry_max_s,
            on_other_job=self._note_other_job,
        )
        earlier = await rescues.start(node.tasks, self.workers.pages, self.supervisor)
        config = replace(
            self._agent_config(), earlier_trainings=earlier, snapshot_nodes=await rescues.snapshot_nodes(earlier)
        )
        config = replace(config, listing=await self.notifier.start())
        program = None if self._never_replaced else await self.script.describe(node.environ)
        return Joining(
            replace(config, program=program), connect, partial(store_address, local_addr, self.hosted.endpoints)
        )

    def watch_workers(self, on_crash: Callable[[process_facts.WorkerExited], None]) -> None:
        """Create the watchers of the workers. `on_crash` is called for a worker that still writes its core dump."""
        assert self.workers is not None
        self.watcher = WorkerWatcher(
            self._node.options,
            self.workers.pages,
            self.supervisor,
            self._node.agent,
            self._node.apply,
            self._node.warn,
            output=self.workers.output,
            last_lines=self.logs.last_lines,
            on_crash=on_crash,
            is_held=self.workers.stdio.holds_workers,
        )
        self.evidence = EvidenceCollector(
            self.watcher, self.workers, self.supervisor, lambda: self._node.agent().worker_group, self._node.apply
        )

    def start_tasks(self) -> None:
        """Start the tasks that run beside the agent."""
        node, options, workers = self._node, self._node.options, self.workers
        assert workers is not None
        node.tasks.create_task(self._clear_up())
        node.tasks.create_task(warn_of_network(node.environ, node.warn))
        if self.cache is not None:
            node.tasks.create_task(self.cache.run(node.agent, workers.pages))
        node.tasks.create_task(self.cpu_wait.watch())
        node.tasks.create_task(self.checks.run())
        node.tasks.create_task(self._watch_for_drain())
        if options.has_peers and options.endpoints:
            node.tasks.create_task(self.loopback.run())
        node.tasks.create_task(self.watcher.run())
        node.tasks.create_task(self.saves.run())
        if not options.service:
            node.tasks.create_task(watch_leaks(node.agent, workers.pages, self.watcher.pids, node.apply))
        if options.warns_of_size and not self._never_replaced and (text := size_warning(options, node.environ)):
            node.apply_soon(facts.Alerted(JOB_SIZE, text))
        pages, group = workers.pages, lambda: node.agent().worker_group
        node.tasks.create_task(report_progress(node.environ, pages.progress, group, node.exit, node.warn))
        if options.chaos is not None:
            node.tasks.create_task(run_chaos(options.chaos, self.supervisor, node.warn, self._announce_chaos))

    def follow(self) -> None:
        """Let each part react to the new state of the agent. Call this after each of its steps."""
        agent = self._node.agent()
        self.startup.follow(agent, self.supervisor, self.workers)
        self.saves.follow()
        self.watcher.follow()
        self.notifier.follow(agent)
        self.checks.follow()
        self.survey.follow(self._node.agent)
        self.script.follow(agent)
        if self.workers is not None:
            self.workers.rescues.follow(agent)
        if agent.config.has_worker_lease:
            self.supervisor.set_lease_end(agents.watchdog_ends_at(agent))
        desired_state = agent.desired_state
        if desired_state is not None:
            self._write_note(desired_state.run_id or self._node.options.run_id)
            self.hosted.served_by(desired_state.hosted_by)

    async def close(self, *, has_outcome: bool, releases: bool) -> None:
        """End all processes, and close all files. `has_outcome`: the job has ended, and not only this node.
        `releases`: what the script has left in the background goes on."""
        await self.survey.close()
        await self.stores.close()
        await self.supervisor.close(releases=releases)
        if self.workers is not None:
            self.workers.torch_events.has_outcome = has_outcome
            await self.workers.stdio.close(has_background=bool(self.supervisor.background))
            await self.workers.close()
        if self.cache is not None:
            await self.cache.close()
        self.hosted.close()

    def drain(self, reason: str) -> None:
        """Report that this node is to be drained, with the time that such a notice leaves."""
        notice_s = NOTICE_S.get(reason, math.inf)
        self._node.apply_soon(
            facts.DrainRequested(reason=reason, grace_s=self._node.options.drain_grace_s, notice_s=notice_s)
        )

    # -------------------------------------------------------------------------------------------- their details

    def _watch_saves(self, workers: Workers) -> Saves:
        from rdzv.node.launcher.watch.saves import Saves

        def pids() -> dict[int, int]:
            return self.watcher.pids()

        return Saves(self._node.options, workers.pages, pids, self._node.agent, self._node.apply, self._node.inform)

    async def _before_round(self, seat: model.Assignment) -> tuple[str, ...]:
        """Take the compile cache, read the script, set the guard, and return the words of --resume-args."""
        from rdzv.node.launcher.resume_args import ResumeArgs

        resume = ResumeArgs(self._node.options, self._node.agent, self._node.apply, self._node.inform, self._node.warn)
        words = await resume.for_round(seat)
        assert self.workers is not None
        self.workers.is_guarded = self.saves.prepare_guard(seat)
        if self.cache is not None:
            await self.cache.before_round(self._node.agent())
        self.script.read(older_than_s=FRESH_S)
        await self.script.wait()
        return words

    def _note_other_job(self) -> None:
        self.has_met_other_job = True

    def _is_ready(self) -> bool:
        return not self._node.has_started() or bad_host.is_ready(self._node.agent())

    def _agent_config(self) -> Config:
        """Return the settings of a node, with what only a launcher that has its own workers can do."""
        options = self._node.options
        return replace(
            agent_config(options, self._node.uid, self.hosted.endpoints),
            serves_stores=isinstance(self.stores, StoreServer),
            host_hint=host_hint(options),
            in_process=options.recovery == "inprocess",
            waits_for_first_failure=options.recovery != "inprocess",  # there, the victims wait for the stop
            late_seats=can_seat_late(options, self._node.environ),
            leave_round_s=options.inprocess_timeout_s,
            never_replaced=self._never_replaced,
            reads_hardware=self.health.reads_hardware,
            enforced_checks=options.enforced_checks,
            check_limit_s=self.health.limit_s,
            watches_work=True,
            follows_trainers=not trainers.obstacle(options, self._node.environ),
            # A member that leaves after its success could not ask, and the others would pause.
            has_link=options.has_peers and not self._never_replaced and options.exit_barrier_timeout_s is None,
            started_nodes=0 if options.service else started_nodes(self._node.environ),
        )

    async def _announce_chaos(self) -> None:
        if (group := self._node.agent().worker_group) is not None:
            self._node.apply(facts.Measured(group.round_uid, facts.ChaosFault()))
            await self._node.session().flush(ANNOUNCE_S)

    async def _watch_for_drain(self) -> None:
        options = self._node.options
        if reason := await draining.asked_for(options.drain_file, options.drain_notices, self._node.warn):
            self.drain(reason)

    def _write_note(self, run_id: str) -> None:
        endpoint, options = self.hosted.address, self._node.options
        token, is_guess = credentials.own_token() or job_token(), options.is_default_endpoint
        is_own = options.standalone or bool(token)
        script = self.hosted.script
        self._note.write(
            Note(run_id=run_id, endpoint=endpoint, is_own=is_own, token=token, is_guess=is_guess, script=script)
        )

    async def _clear_up(self) -> None:
        """Remove directories that killed launchers left behind."""
        with suppress(TimeoutError):
            await run_blocking(lambda: (remove_stale(), remove_stale(BASE)), within_s=TIDY_S)
