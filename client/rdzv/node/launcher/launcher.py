"""One node: run the agent's orders, and report their results as facts.

    signals, clock, supervisor, stores, session ──facts──→ agent ──orders──→ supervisor, stores, session, console

Orders that take time become tasks. Orders for workers run one after the other, and so do orders for stores. parts.py
creates the helpers that this takes.
"""

from __future__ import annotations

import asyncio
import signal
import uuid
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from rdzv.api.checkpoints.names import Ambiguous
from rdzv.compat import debug_log
from rdzv.node import messages
from rdzv.node.agent import facts, orders
from rdzv.node.agent import step as agents
from rdzv.node.agent.diagnosis.vitals import lost_steps
from rdzv.node.agent.failures import bad_host
from rdzv.node.cli.options import Options
from rdzv.node.cli.services import MacroError
from rdzv.node.connection.driver import CallbackFailed, NodeDriver, WorkerOrder
from rdzv.node.hosting.moving import Meeting
from rdzv.node.hosting.own_daemon import NotServing
from rdzv.node.launcher import draining, other_place
from rdzv.node.launcher.commands import WorkerCommands
from rdzv.node.launcher.context import NodeContext
from rdzv.node.launcher.hosted import HostedDaemon
from rdzv.node.launcher.parts import LauncherParts
from rdzv.node.launcher.report.reporter import ReportWriter
from rdzv.node.launcher.script_watch import OFFER_S
from rdzv.node.launcher.signals import LauncherSignals
from rdzv.node.launcher.watch.set_up import watch_set_up
from rdzv.node.launcher.worker_ends import WorkerEnds
from rdzv.node.launcher.worker_env import outlived_by
from rdzv.node.output.console import Console
from rdzv.node.processes import facts as process_facts
from rdzv.node.processes import interpreter
from rdzv.node.processes.ports import StoreOpenError
from rdzv.node.processes.spawner_process import SpawnError
from rdzv.node.processes.stores import StoreServer, StoresUnavailable
from rdzv.page.layout import CHECKPOINT, Sigterm
from rendezvousd.common import aio
from rendezvousd.common.clock import boottime
from rendezvousd.common.model import MISTAKE, NO_RESUME, WorkerGroupPhase
from rendezvousd.common.text import one_line

if TYPE_CHECKING:
    from rdzv.node.connection.session import Session
    from rdzv.node.launcher.workers import Workers

OWN_END_POLL_S = 0.02


class _Finished(Exception):
    """Cancels all tasks of the node."""


class Launcher(NodeDriver):
    """The `rdzvrun` process of one node. `run` returns when the node has left the job."""

    _session: Session
    _claiming: asyncio.Task[None] | None = None
    _why_line = ""  # with the command that explains the failed job again
    next_options: Options | None = None  # after `run`: its place belongs to another job, so it runs again with these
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
        self._options, self._console = options, console
        self._early: list[facts.Fact] | None = []  # facts from before the agent existed
        self._environ = dict(environ)
        if options.log_level == "debug":
            self._environ[debug_log.VARIABLE] = "1"
        self._node_uid = uuid.uuid4().hex
        node = NodeContext(
            options=options,
            environ=self._environ,
            uid=self._node_uid,
            tasks=self._tasks,
            console=console,
            exit=self._exit,
            has_started=lambda: self._early is None,
            agent=lambda: self._agent,
            session=lambda: self._session,
            apply=self._apply,
            apply_soon=self._apply_soon,
            warn=self._warn,
            inform=self._inform,
        )
        hosted = HostedDaemon(node, meeting, self._left_out)
        serves_stores = not options.service and interpreter.has_torch(options, environ)
        self._parts = LauncherParts(
            node, hosted, began_at, serves_stores=serves_stores, never_replaced=self._never_replaced
        )
        self._signals = LauncherSignals(node, self._parts)
        self._ends = WorkerEnds(node, self._parts)
        self._commands = WorkerCommands(node, hosted, self._parts.safe_imports)
        self._reporter = ReportWriter(options, self._environ, argv, began_at)
        self._processing = asyncio.Lock()
        self._is_urgent = False  # the grace of the present stop is over
        self._spared_round = 0  # whose workers have succeeded, so that their background may still run; 0: none

    async def run(self) -> orders.Exit:
        """Return the end of this node."""
        self._signals.install()
        await self._parts.start_processes(self._ends.add)
        try:
            async with self._tasks:
                await self._start_up()
                await self._ended()
                notes = await self._finish()
                raise _Finished  # it is how a task group's tasks are all cancelled
        except aio.BaseExceptionGroup as group:
            errors = [error for error in aio.leaves(group) if not isinstance(error, _Finished)]
            if not all(isinstance(error, NotServing | SpawnError | CallbackFailed) for error in errors):
                raise
            if errors:
                raise errors[0] from None
            end = self._last_line()
        finally:
            self._stop_timer()
            releases = bool(self._spared_round) and self._end is not None and not self._end.code
            await self._parts.close(has_outcome=self._end is not None and self._end.is_outcome, releases=releases)
        if self._parts.supervisor.background:
            notes.append(messages.lives_on(self._parts.supervisor.background))
        if self._parts.workers is not None and (loss := self._parts.workers.stdio.loss) and not end.code:
            end = replace(end, text=messages.succeeded_without_output(loss), lacks_output=True)
        was_refused = bool(self._agent.refused) and self._agent.desired_state is None
        if was_refused and self._parts.has_met_other_job:
            self.next_options = other_place.with_own_run_id(self._options)
        elif was_refused:
            self.next_options = await other_place.without_endpoint(self._options)
        if self.next_options is None:
            self._print_end(end, notes)
        return end

    async def _start_up(self) -> None:
        """Create the agent and its session between the steps of `LauncherParts`, and apply the facts that have come
        before."""
        self._begin(*await self._parts.prepare(self._survivor_fact))
        self._parts.watch_workers(self._ends.read_end)
        await self._has_workers()
        self._start()
        self._parts.start_tasks()
        early, self._early = self._early or [], None
        for fact in early:
            self._apply(fact)

    async def _has_workers(self) -> None:
        """Return when this node may join the job. Here workers are started for each round."""

    # -------------------------------------------------------------------------------------------- the exit

    async def _finish(self) -> list[str]:
        """Do the work that follows the agent's `Exit`, and return the notes for the last lines."""
        await self._parts.checks.end()
        await self._end_survivors()
        notes = await self._end_rescues()
        await self._parts.saves.flush()
        if self._exit.result().code:  # otherwise the last line has it
            notes += [*lost_steps(self._agent), *self._parts.saves.last_lines()]
        self._console.end_wait()
        if self._parts.cache is not None:
            await self._parts.cache.end(has_succeeded=self._exit.result().is_outcome and not self._exit.result().code)
        await self._parts.notifier.end(self._agent, self._last_line(), notes)
        if self._claiming is not None:
            await self._claiming
            notes += await self._reporter.write(self._agent, self._exit.result(), notes)
        await self._parts.hosted.end()
        has_failed = self._exit.result().is_outcome and self._exit.result().code
        if has_failed and not self._options.is_trial:
            self._why_line = await self._parts.hosted.why_line()
        return notes

    def _end_session(self) -> None:
        """Claim the report first, because a hosted daemon ends with its last session. Saving does not wait for it."""
        self._claiming = self._tasks.create_task(self._last_calls())
        self._claiming.add_done_callback(lambda _: self._running_session.cancel())

    async def _last_calls(self) -> None:
        await self._parts.logs.finish()
        await self._reporter.claim(self._agent, self._exit.result(), self._session)

    async def _end_survivors(self) -> None:
        """End workers that wait for a round that will not come."""
        if self._parts.workers is not None and (order := self._exit.result().last_stop) is not None:
            self._parts.workers.survivors.dismiss()
            await self._stop_processes(order, order.grace_s)

    async def _end_rescues(self) -> list[str]:
        return [] if self._parts.workers is None else await self._parts.workers.rescues.end(self._exit.result())

    def _last_line(self) -> orders.Exit:
        end = self._exit.result()
        return end if self._parts.workers is None else self._parts.workers.rescues.last_line(end)

    def _print_end(self, end: orders.Exit, notes: list[str]) -> None:
        self._console.finish(end, notes)
        if self._why_line:
            self._inform(self._why_line)

    # -------------------------------------------------------------------------------------------- facts

    def _apply(self, fact: facts.Fact) -> None:
        super()._apply(fact)
        if isinstance(fact, facts.DesiredStateReceived):
            self._parts.loopback.received(fact.desired_state)

    def _apply_soon(self, fact: facts.Fact) -> None:
        """Apply a fact, or keep it until there is an agent."""
        if self._early is not None:
            self._early.append(fact)
        else:
            self._apply(fact)

    def _survivor_fact(self, fact: facts.Fact) -> None:
        self._apply_soon(fact)

    def _warn(self, text: str) -> None:
        self._log(orders.LogLine(orders.Topic.WARN, text))

    def _inform(self, text: str) -> None:
        self._log(orders.LogLine(orders.Topic.NEWS, text))

    def _after_step(self) -> None:
        self._parts.follow()
        if 0 < self._spared_round < self._agent.watermark.round:
            self._tasks.create_task(self._end_background())

    async def _end_background(self) -> None:
        async with self._processing:
            await self._clear_background()

    async def _clear_background(self) -> None:
        """End what the workers have left in a round that has succeeded only on this node."""
        if 0 < self._spared_round < self._agent.watermark.round:
            self._spared_round = 0
            await self._parts.supervisor.stop(grace_s=self._options.shutdown_timeout_s, next_round=True)

    def _wakes_at(self) -> float | None:
        return self._console.wakes_at()

    def _time_passed(self) -> None:
        self._console.tick(self._loop.time())
        super()._time_passed()

    # -------------------------------------------------------------------------------------------- orders

    def _execute_on_workers(self, order: WorkerOrder) -> None:  # noqa: C901  one case for each order
        assert self._parts.workers is not None
        match order:
            case orders.KillNow():
                self._is_urgent = True
                self._parts.supervisor.skip_grace()
            case orders.SignalWorkers():
                self._tasks.create_task(self._signals.pass_on(order))
            case orders.SpareWorkers():
                self._parts.workers.pages.answer_sigterm(Sigterm.GO_ON)
            case orders.Spawn():
                self._tasks.create_task(self._spawn(order) if order.assignment.is_seat else self._set_up(order))
            case orders.CollectEvidence():
                self._tasks.create_task(self._parts.evidence.reply(order))
            case orders.Stop():
                self._is_urgent = False
                self._tasks.create_task(self._stop(order))
            case orders.LookAtWorkers() | orders.AskFirstNode() | orders.PauseWorkers():
                self._execute_for_signs(self._parts.workers, order)
            case orders.ReadHardware() | orders.RunHealthCommand() | orders.EndChecks():
                self._parts.health.execute(order)
            case orders.PrepareStop() | orders.StopAt() | orders.CheckStop() | orders.OpenGate():
                self._tasks.create_task(self._agree_on_stop(order))
            case orders.AskHolders() | orders.WriteRescue() | orders.DropRescue() | orders.TakeBackRescue():
                self._tasks.create_task(self._rescue(self._parts.workers, order))
            case _:
                self._execute_on_survivors(self._parts.workers, order)

    def _execute_for_signs(self, workers: Workers, order: orders.SignOrder) -> None:
        if isinstance(order, orders.AskFirstNode):
            self._parts.link.ask(order)
        elif isinstance(order, orders.PauseWorkers):
            self._parts.supervisor.pause(is_on=order.is_on)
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
            self._parts.supervisor.withdraw()

    async def _agree_on_stop(self, order: draining.StopOrder) -> None:
        group = self._agent.worker_group
        if self._parts.workers is None or group is None or group.round_uid != order.round_uid:
            return
        has_rescue = self._agent.config.rescue
        reply = await draining.execute(order, self._parts.workers.pages, group.assignment, has_rescue=has_rescue)
        if reply is not None:
            self._apply(reply)

    def _log(self, line: orders.LogLine) -> None:
        if line.topic is orders.Topic.WAIT and self._parts.hosted.may_start:
            return  # this node does not wait for a daemon that it is about to start
        self._console.log(self._parts.cpu_wait.explained(line, self._node_uid), self._loop.time())

    async def _serve_store(self, offer_id: str, address: str) -> int:
        surveyed = self._parts.survey.prepare_offer(address or self._session.address)
        self._parts.script.read()
        port = await self._open_any_store(offer_id, address)
        await surveyed()
        await self._parts.script.wait(OFFER_S)
        return port

    def _mover_port(self, address: str) -> int:
        return 0 if self._parts.workers is None else self._parts.workers.rescues.mover_port(address)

    async def _open_any_store(self, offer_id: str, address: str) -> int:
        ports = self._options.rdzv_conf.master_port_range
        try:
            return await self._parts.stores.open(offer_id, ports, address)
        except StoresUnavailable:
            await self._parts.supervisor.stop_helper(StoreServer.NAME)  # it closed its socket, but may still be running
            try:
                await self._parts.stores.start(self._parts.supervisor)
            except SpawnError as error:
                raise StoreOpenError(str(error)) from error
            return await self._parts.stores.open(offer_id, ports, address)

    async def _close_store(self, offer_id: str) -> None:
        await self._parts.stores.drop(offer_id)

    async def _spawn(self, order: orders.Spawn) -> None:
        seat = order.assignment
        assert self._parts.workers is not None
        async with self._processing:
            await self._clear_background()
            try:
                if seat.round > 1:
                    await self._parts.surroundings.reopen(
                        self._parts.supervisor, cannot_start=bad_host.cannot_start(self._agent)
                    )
                commands = await self._commands.prepare(self._parts.workers, order)
                if commands is None or not agents.may_start(self._agent, boottime()):
                    return  # the reason has its own fact
                self._parts.stores.begin_round(seat.master_offer_id)
                self._parts.watcher.prepare_round()
                self._parts.saves.begin_round()
                self._parts.workers.continue_round(seat.round_uid)
                await self._parts.supervisor.spawn(seat.round_uid, commands, order.survivors)
                self._parts.workers.torch_events.started(seat)
                self._parts.service.begin_round(seat, self._parts.supervisor, self._parts.logs.last_lines)
            except MacroError as error:
                self._apply(facts.SpawnFailed(round_uid=seat.round_uid, local_rank=0, text=str(error), kind=MISTAKE))
            except Ambiguous as error:
                text = one_line(str(error))
                self._apply(facts.SpawnFailed(round_uid=seat.round_uid, local_rank=0, text=text, kind=NO_RESUME))
            except process_facts.WorkerSpawnError as failed:
                fact = facts.SpawnFailed(round_uid=seat.round_uid, local_rank=failed.local_rank, text=failed.text)
                self._apply(fact)
            except (OSError, ValueError) as error:
                text = f"cannot prepare the workers: {messages.problem(error)}"
                self._apply(facts.SpawnFailed(round_uid=seat.round_uid, local_rank=0, text=text))
            else:
                self._apply(facts.WorkersStarted(round_uid=seat.round_uid))
            finally:
                self._parts.workers.started()

    async def _set_up(self, order: orders.Spawn) -> None:
        """Start workers without a round. Survivors of the last one wait on."""
        uid, workers = order.assignment.round_uid, self._parts.workers
        assert workers is not None
        async with self._processing:
            try:
                commands = await self._commands.prepare(workers, order)
                if commands is None or self._agent.inprocess.set_up.is_stopping or self._exit.done():
                    return
                await self._parts.supervisor.spawn(uid, commands, order.survivors)
            except (process_facts.WorkerSpawnError, OSError, ValueError) as error:
                why = error.text if isinstance(error, process_facts.WorkerSpawnError) else messages.problem(error)
                self._apply(facts.SpawnFailed(round_uid=uid, local_rank=-1, text=f"cannot start a worker: {why}"))
            finally:
                workers.started()
        await watch_set_up(uid, self._options.hang_limits, workers.pages, lambda: self._agent, self._apply)

    async def _stop(self, order: orders.Stop) -> None:
        assert self._parts.workers is not None
        self._parts.workers.withdraw()
        self._parts.supervisor.withdraw()
        async with self._processing:
            if order.after_s:
                await asyncio.sleep(order.after_s)
            if self._options.service:
                await self._parts.service.end_round(order.round_uid, self._parts.logs.last_lines())
            if not self._is_urgent and order.round_uid != self._agent.inprocess.set_up.uid:
                await self._parts.evidence.after_timeout(self._agent.desired_state, order.survivors)
            if order.given_up:  # only now, because the evidence must show where these workers are
                self._parts.workers.survivors.give_up(order.given_up)
                for local_rank in sorted(order.given_up):
                    self._parts.supervisor.signal(signal.SIGKILL, local_rank)
            await self._await_own_end(order.own_end_s)
            spared = order.survivors | order.given_up
            waited_s = await self._parts.saves.finish(order.save_s, spared, lambda: self._is_urgent)
            grace_s = max(0.0, min(order.grace_s, order.save_s - waited_s)) if waited_s else order.grace_s
            spares = self._spares_background(order)
            if left := await self._stop_processes(order, 0.0 if self._is_urgent else grace_s, spares=spares):
                self._parts.health.await_reaping(left, order.survivors)
            await self._ends.wait()  # how workers ended must be reported before WorkersGone
            await self._parts.saves.end_round()
            gone, worker_group = self._parts.watcher.end_round(order.round_uid), self._agent.worker_group
            for local_rank, stream in (await self._parts.workers.gone(order.survivors, spares=spares)).items():
                self._console.fold(
                    (worker_group.assignment.first_rank if worker_group is not None else 0) + local_rank, stream
                )
            self._apply(self._parts.workers.rescues.with_snapshots(gone))

    async def _await_own_end(self, within_s: float) -> None:
        until = self._loop.time() + within_s
        while self._loop.time() < until and self._parts.supervisor.pids():
            if self._is_urgent or self._agent.leaving is not None:
                return
            await asyncio.sleep(OWN_END_POLL_S)

    def _spares_background(self, order: orders.Stop) -> bool:
        """Return whether this stop leaves the background alone, and note that."""
        group = self._agent.worker_group
        if group is None or group.phase is not WorkerGroupPhase.SUCCEEDED or order.round_uid != group.round_uid:
            return False
        self._spared_round = group.assignment.round if outlived_by(self._options) else 0
        return bool(self._spared_round)

    async def _stop_processes(self, order: orders.Stop, grace_s: float, *, spares: bool = False) -> int:
        """Return how many processes have not ended although they were killed."""
        assert self._parts.workers is not None
        # Workers inherit signals that were ignored when this process started, like SIGINT in background jobs of a
        # script.
        number = signal.SIGTERM if order.signal in self._signals.ignored else order.signal
        if number == signal.SIGTERM:
            self._parts.workers.pages.answer_sigterm(Sigterm.END, order.survivors)
        return await self._parts.supervisor.stop(
            signal=number, grace_s=grace_s, next_round=order.next_round, keep=order.survivors, spares=spares
        )
