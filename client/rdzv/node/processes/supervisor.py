"""Start, watch and stop the processes of a node, through the spawner.

The launcher calls coroutines and receives facts. It must start all its children through the Supervisor: if the spawner
dies, everything below this process is killed, except children that existed before.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal as signals
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import fields, replace
from pathlib import Path
from typing import TYPE_CHECKING

from rdzv import bare
from rdzv.bare.wire import to_text
from rdzv.node.processes import debugger
from rdzv.node.processes.children import HelperProcess, NotStarted, SpawnedWorkers, WorkerProcess
from rdzv.node.processes.exits import about_import, what_ended_it
from rdzv.node.processes.facts import (
    ForkedLife,
    Helper,
    HelperEnded,
    LeftBehind,
    ProcessFact,
    SpawnerEnded,
    WorkerCommand,
    WorkerExited,
    WorkerImported,
    WorkerSpawnError,
    ZygoteEnded,
    ZygotePlan,
)
from rdzv.node.processes.spawner_process import SpawnerProcess, SpawnError, become_subreaper

if TYPE_CHECKING:
    from rdzv.bare.wire import Body

log = logging.getLogger("rdzv.processes.supervisor")

# If the spawner has not finished a stop this long after the grace, it is stuck or was stopped itself. It is killed, and
# the workers with it. (It sweeps for SWEEP_S, 5 s, at most.)
STUCK_S = 10.0


class Supervisor:
    """The processes of one node. Created by `start`, and bound to that loop and thread."""

    def __init__(
        self, on_fact: Callable[[ProcessFact], None], zygote: ZygotePlan | None, isolate: bool, has_worker_lease: bool
    ) -> None:
        self._zygote_plan = zygote
        self._isolate = isolate
        self._has_worker_lease = has_worker_lease
        self._lease_end: float | None = None
        self._loop = asyncio.get_running_loop()
        self._on_fact = on_fact
        self._spawner: SpawnerProcess | None = None
        self._starting = asyncio.Lock()  # one spawner at a time
        self._clearing: asyncio.Task[int] | None = None  # after a spawner's death
        self._children: dict[int, WorkerProcess | HelperProcess] = {}  # by the id in messages
        self._ends: dict[int, WorkerExited] = {}  # the last one of each local rank
        self._helper_ends: dict[str, asyncio.Handle] = {}  # the delivery of the last HelperEnded of each name
        self._number = 0
        self._stopping: asyncio.Future[int] | None = None
        self._closed = False
        self.background: tuple[str, ...] = ()  # the names of the processes that `close` has left
        self._was_subreaper = become_subreaper(True)

    @classmethod
    async def start(
        cls,
        on_fact: Callable[[ProcessFact], None],
        *,
        zygote: ZygotePlan | None = None,
        isolate: bool = False,
        has_worker_lease: bool = False,
    ) -> Supervisor:
        """Return a supervisor with a running spawner and a starting zygote. `on_fact` is called from the loop, in this
        thread. `isolate`: all processes are in a PID namespace, and reported pids are of this namespace.
        `has_worker_lease`: `set_lease_end` will be used. Raises SpawnError."""
        self = cls(on_fact, zygote, isolate, has_worker_lease)
        try:
            await self._need_spawner()
        except BaseException:
            await self.close()
            raise
        return self

    # ------------------------------------------------------------------------------------------------ workers

    async def spawn(self, round_uid: str, commands: Sequence[WorkerCommand], survivors: Collection[int] = ()) -> None:
        """Start the workers of a round and return when all run their programs. Their facts follow after that.
        `survivors`: local ranks whose workers go on in this round. Raises WorkerSpawnError if one could not be started;
        then no other process of any round is left."""
        if self._stopping is not None:
            raise RuntimeError("workers are being stopped")
        batch = SpawnedWorkers(self._continue(survivors, round_uid))
        workers = []
        try:
            spawner = await self._need_spawner()
        except SpawnError as dead:
            raise WorkerSpawnError(commands[0].local_rank if commands else 0, str(dead)) from dead
        if self._has_worker_lease:
            spawner.set_lease_end(self._lease_end)  # the spawner may be new
        for command in commands:
            worker = WorkerProcess(
                started=self._loop.create_future(),
                round_uid=round_uid,
                local_rank=command.local_rank,
                batch=batch,
            )
            workers.append(worker)
            stdio = (command.stdin, command.stdout, command.stderr, *command.pass_fds)
            argv, hooks = debugger.worker_command(command.argv, command.hooks)
            more = {"cpus": list(command.cpus), "hooks": list(hooks), "outlived_by": command.outlived_by}
            self._order(spawner, worker, argv, command.env, stdio, fork=command.fork, more=more)
        try:
            results = await asyncio.gather(*(worker.started for worker in workers), return_exceptions=True)
        except asyncio.CancelledError:
            self._release(batch)
            raise
        for worker, result in zip(workers, results, strict=True):
            if isinstance(result, BaseException):
                batch.held = None
                for other in workers:
                    other.ordered = True
                await self.stop(signal=signals.SIGKILL, grace_s=0.0, keep=survivors)
                raise WorkerSpawnError(worker.local_rank, str(result))
        self._release(batch)

    def adopt(self, local_rank: int, pid: int) -> None:
        """Treat a process that was not started here as a running worker. No stop ends it."""
        self._number += 1
        started: asyncio.Future[int] = self._loop.create_future()
        started.set_result(pid)
        self._children[self._number] = WorkerProcess(
            started=started, pid=pid, round_uid="", local_rank=local_rank, batch=SpawnedWorkers(None), is_adopted=True
        )

    def adopted_succeeded(self, local_rank: int) -> None:
        """Report that an adopted process has finished its work."""
        for number in self._of_ranks((local_rank,)):
            self._ended(number, exit_code=0, signal=0, at=self._loop.time())

    def _continue(self, survivors: Collection[int], round_uid: str) -> list[ProcessFact]:
        """Move these workers to another round. Return the ends of those that have died just before."""
        alive = self._of_ranks(survivors).values()
        for worker in alive:
            worker.round_uid = round_uid
        dead = set(survivors) - {worker.local_rank for worker in alive}
        return [replace(self._ends[local_rank], round_uid=round_uid) for local_rank in dead]

    async def stop(
        self,
        *,
        signal: int = signals.SIGTERM,
        grace_s: float,
        next_round: bool = False,
        keep: Collection[int] = (),
        spares: bool = False,
    ) -> int:
        """Send `signal` to every worker, TERM to the leftovers of each worker that has ended, and KILL to everything
        except helpers after the grace. `next_round`: other nodes wait, so leftovers of workers that ended by themselves
        have less time. `keep`: local ranks whose workers are left alone. Return when no other process of any round is
        left: 0, or how many could not be killed (uninterruptible sleep). A second call during a stop signals again, and
        the shorter grace counts. `spares`: the background of workers that have succeeded is left alone."""
        if self._clearing is not None:
            return await asyncio.shield(self._clearing)
        if self._spawner is None:
            return 0
        if self._stopping is None:
            self._stopping = self._loop.create_future()
        order = {"signal": int(signal), "grace_s": grace_s, "next_round": next_round, "keep": [*self._of_ranks(keep)]}
        self._spawner.link.post({"do": "stop", "spares": spares, **order})
        stuck = self._loop.call_later(grace_s + STUCK_S, self._spawner.kill)
        try:
            return await asyncio.shield(self._stopping)
        finally:
            stuck.cancel()

    def _of_ranks(self, local_ranks: Collection[int]) -> dict[int, WorkerProcess]:
        """Return the workers with these local ranks by the id in messages."""
        children = self._children.items()
        return {number: it for number, it in children if isinstance(it, WorkerProcess) and it.local_rank in local_ranks}

    def set_lease_end(self, until: float | None) -> None:
        """Kill all workers and helpers at this instant of CLOCK_BOOTTIME, even if this process is stopped. None: never.
        A spawner that starts later receives the value with the next `spawn`."""
        if until != self._lease_end:
            self._lease_end = until
            if self._spawner is not None:
                self._spawner.set_lease_end(until)

    def skip_grace(self) -> None:
        """End the grace of the current stop, if there is one."""
        self._post({"do": "skip_grace"})

    def signal(self, number: int, local_rank: int | None = None) -> None:
        """Send a signal to each worker that runs its program, or only to one local rank. Processes that workers started
        do not receive it."""
        for ident, child in self._children.items():
            if isinstance(child, WorkerProcess) and local_rank in (None, child.local_rank):
                self._post({"do": "signal", "signal": int(number), "id": ident})

    def pause(self, *, is_on: bool) -> None:
        """Halt the workers and all that they have started, or let them go on."""
        self._post({"do": "pause", "is_on": is_on})

    def withdraw(self) -> None:
        """Cancel workers that still wait for the zygote. Their `spawn` fails."""
        self._post({"do": "withdraw"})

    def learn_from_source(self, hooks: Sequence[str] = ()) -> None:
        """Let the zygote learn the imports from the script's source and its hooks, if no worker has run here."""
        self._post({"do": "read_source", "hooks": list(hooks)})

    def fall_back(self, *, is_on: bool) -> None:
        """Start further workers without learned imports, or with them again."""
        if self._zygote_plan is not None:
            self._zygote_plan = replace(self._zygote_plan, falls_back=is_on)
        self._post({"do": "fall_back", "is_on": is_on})

    def reopen(self, directory: str) -> None:
        """Start further processes in this directory, and from a new zygote."""
        self._post({"do": "reopen", "directory": to_text(directory)})

    def alive(self) -> int:
        """Return how many workers were ordered and have not ended."""
        return sum(isinstance(child, WorkerProcess) for child in self._children.values())

    def pids(self) -> dict[int, int]:
        """Return the pid of each running worker by local rank. With `isolate` these are pids of the namespace."""
        return {w.local_rank: w.pid for w in self._children.values() if isinstance(w, WorkerProcess) and w.pid}

    # ------------------------------------------------------------------------------------------------ helpers

    async def start_helper(
        self,
        name: str,
        argv: Sequence[str],
        env: Mapping[str, str],
        pass_fds: Sequence[int] = (),
        *,
        stderr: int | None = None,
    ) -> Helper:
        """Start a process that survives `stop` and outlives rounds. It gets `pass_fds` as descriptors 3, 4, ... in that
        order. Its stdio is /dev/null, except for a given `stderr`, because a copy of the launcher's output would keep a
        pipeline open. Raises SpawnError, and ValueError for a name in use."""
        helper = await self._order_helper(name, argv, env, pass_fds, stderr=stderr, fork=False, awaited=True)
        try:
            return Helper(name=name, pid=await helper.started)
        except NotStarted as why:
            raise SpawnError(f"helper {name!r}: {why}") from why

    async def begin_helper(
        self, name: str, argv: Sequence[str], env: Mapping[str, str], pass_fds: Sequence[int] = (), *, fork: bool
    ) -> None:
        """Start a helper like `start_helper`, without waiting for it. It may have to wait for the zygote. A failed
        start is reported as HelperEnded."""
        await self._order_helper(name, argv, env, pass_fds, fork=fork, awaited=False)

    async def _order_helper(
        self,
        name: str,
        argv: Sequence[str],
        env: Mapping[str, str],
        pass_fds: Sequence[int],
        *,
        stderr: int | None = None,
        fork: bool,
        awaited: bool,
    ) -> HelperProcess:
        if self._helper(name) is not None:
            raise ValueError(f"there is a helper {name!r}")
        spawner = await self._need_spawner()
        helper = HelperProcess(started=self._loop.create_future(), name=name, awaited=awaited)
        try:
            null = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
        except OSError as refused:
            raise SpawnError(f"helper {name!r}: {refused}") from refused
        try:
            self._order(
                spawner, helper, argv, env, (null, null, null if stderr is None else stderr, *pass_fds), fork=fork
            )
        finally:
            os.close(null)
        return helper

    async def stop_helper(self, name: str) -> None:
        """Stop a helper and return when it is gone. Its end is not reported after this call, even if it has ended
        already: the fact would look like the end of the next helper with this name."""
        if (delivery := self._helper_ends.pop(name, None)) is not None:
            delivery.cancel()
        for number, child in self._children.items():
            if isinstance(child, HelperProcess) and child.name == name:
                child.ordered = True
                self._post({"do": "end", "id": number})
                await child.gone.wait()
                return

    def _helper(self, name: str) -> HelperProcess | None:
        return next((h for h in self._children.values() if isinstance(h, HelperProcess) and h.name == name), None)

    # ------------------------------------------------------------------------------------------------ the spawner

    @property
    def spawner_pid(self) -> int:
        """Return the spawner's pid; 0: none is running."""
        return 0 if self._spawner is None else self._spawner.pid

    @property
    def keeper_pid(self) -> int:
        """Return the keeper's pid; 0: none is running."""
        return 0 if self._spawner is None else self._spawner.keeper_pid

    async def close(self, *, releases: bool = False) -> None:
        """Kill everything, helpers and the spawner included. No fact is reported after the call. Idempotent.
        `releases`: what the last stop has spared goes on."""
        if self._closed:
            return
        self._closed = True
        if self._spawner is not None:
            await self._spawner.close(releases=releases)
        if self._clearing is not None:
            await self._clearing
        if not self._was_subreaper:
            become_subreaper(False)

    async def _need_spawner(self) -> SpawnerProcess:
        """Return the running spawner, or start a new one after the clean-up of the last one. Raises SpawnError."""
        async with self._starting:
            if self._closed:
                raise SpawnError("the supervisor is closed")
            if self._clearing is not None:
                await asyncio.shield(self._clearing)
            if self._spawner is None:
                self._spawner = SpawnerProcess(
                    self._receive, self._spawner_ended, isolate=self._isolate, has_worker_lease=self._has_worker_lease
                )
                if self._zygote_plan is not None:
                    self._order_zygote(self._spawner, self._zygote_plan)
            spawner = self._spawner
            await spawner.ready()
            return spawner

    def _spawner_ended(self, end: SpawnerEnded) -> None:
        dead, self._spawner = self._spawner, None
        if dead is not None and not self.background:
            self._report(end)
            self._clearing = self._loop.create_task(self._clear(dead, end.text))

    async def _clear(self, dead: SpawnerProcess, text: str) -> int:
        """Clean up after a dead spawner: kill its processes and end all waits for its replies. Return how many
        processes could not be killed."""
        left, statuses = await dead.clear()
        if left:
            log.warning("%d processes could not be killed (uninterruptible sleep?)", left)
        for number, child in list(self._children.items()):
            if isinstance(child, WorkerProcess) and child.is_adopted:
                continue
            if not child.started.done():
                self._not_started(number, text)
                continue
            status = statuses.get(child.pid, -signals.SIGKILL)
            self._ended(number, exit_code=max(status, 0), signal=max(-status, 0), at=self._loop.time())
        self._clearing = None
        self._stopped(left)
        return left

    # ------------------------------------------------------------------------------------------------ the wire

    def _post(self, body: Body) -> None:
        """Send a message about the spawner's processes. Without a spawner there are none."""
        if self._spawner is not None:
            self._spawner.link.post(body)

    def _order(
        self,
        spawner: SpawnerProcess,
        child: WorkerProcess | HelperProcess,
        argv: Sequence[str],
        env: Mapping[str, str],
        fds: Sequence[int],
        *,
        fork: bool,
        more: Body | None = None,
    ) -> None:
        self._number += 1
        self._children[self._number] = child
        body = {
            "do": "start",
            "id": self._number,
            "kind": "worker" if isinstance(child, WorkerProcess) else "helper",
            "fork": fork,
            "cpus": [],
            "hooks": [],
            **(more or {}),
            **_command(argv, env),
        }
        try:
            spawner.link.post(body, fds)
        except (OSError, ValueError) as refused:
            self._not_started(self._number, f"cannot pass its file descriptors: {refused}")

    def _order_zygote(self, spawner: SpawnerProcess, plan: ZygotePlan) -> None:
        script = str(Path(bare.__file__).with_name("zygote.py"))
        body = {
            "do": "zygote",
            **{field.name: getattr(plan, field.name) for field in fields(plan)},
            **_command((plan.worker_argv[0], "-u", script), plan.env),
            "prepare": {"argv": list(plan.worker_argv), "modules": list(plan.modules)},
        }
        null = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
        try:
            spawner.link.post(body, (null, 1, 2))
        except OSError as refused:  # the launcher has no output, which is reported where it matters
            self._report(ZygoteEnded(text=f"cannot pass the output: {refused.strerror}", missing=False))
        finally:
            os.close(null)

    def _receive(self, body: Body) -> None:  # noqa: C901  one case for each message
        match body["is"]:
            case "started":
                child = self._children[body["id"]]
                child.pid = body["pid"]
                if not child.started.done():
                    child.started.set_result(child.pid)
            case "failed":
                self._not_started(body["id"], body["text"])
            case "ended":
                at, life = self._by_loop(body["at"]), ForkedLife(**body["start"]) if body["start"] else None
                self._ended(body["id"], exit_code=body["exit_code"], signal=body["signal"], at=at, life=life)
            case "imports":
                if isinstance(worker := self._children.get(body["id"]), WorkerProcess):
                    at = self._by_loop(body["at"])
                    self._report(WorkerImported(round_uid=worker.round_uid, began_at=at, seconds=body["seconds"]))
            case "stopped":
                self._stopped(body["left"])
            case "released":
                self.background = tuple(body["names"])
            case "leftovers":
                self._report(LeftBehind(names=tuple(body["names"]), kill_s=body["kill_s"]))
            case "zygote_ended":
                self._report(ZygoteEnded(text=what_ended_it(body), missing=body["missing"]))
            case "refused" | "slow" | "learning":
                self._report(about_import(body))
            case unknown:
                raise ValueError(f"unknown message from the spawner: {unknown!r}")

    def _by_loop(self, at: float) -> float:
        """Return an instant of the spawner by the loop's clock, which may have another origin."""
        return self._loop.time() - (time.monotonic() - at)

    def _not_started(self, number: int, text: str) -> None:
        child = self._children.pop(number)
        child.gone.set()
        if isinstance(child, HelperProcess) and not (child.awaited or child.ordered or self._closed):
            log.warning("helper %r: %s", child.name, text)
            self._report(HelperEnded(name=child.name, exit_code=127, signal=0))
        if not child.started.done():
            child.started.set_exception(NotStarted(text))
            child.started.exception()  # the caller may have been cancelled

    def _ended(self, number: int, *, exit_code: int, signal: int, at: float, life: ForkedLife | None = None) -> None:
        child = self._children.pop(number)
        child.gone.set()
        if child.ordered:
            return
        if isinstance(child, HelperProcess):
            self._report(HelperEnded(name=child.name, exit_code=exit_code, signal=signal))
            return
        fact = WorkerExited(
            round_uid=child.round_uid,
            local_rank=child.local_rank,
            exit_code=exit_code,
            signal=signal,
            at=at,
            pid=child.pid,
            life=life,
        )
        self._ends[child.local_rank] = fact
        if child.batch.held is None:
            self._report(fact)
        else:
            child.batch.held.append(fact)

    def _stopped(self, left: int) -> None:
        stopping, self._stopping = self._stopping, None
        if stopping is not None and not stopping.done():
            stopping.set_result(left)

    def _release(self, batch: SpawnedWorkers) -> None:
        held, batch.held = batch.held, None
        for fact in held or ():
            self._report(fact)

    def _report(self, fact: ProcessFact) -> None:
        """Report a fact in its own loop step, so that an exception in the receiver affects nothing else."""
        delivery = self._loop.call_soon(self._deliver, fact)
        if isinstance(fact, HelperEnded):
            self._helper_ends[fact.name] = delivery

    def _deliver(self, fact: ProcessFact) -> None:
        if not self._closed:
            self._on_fact(fact)


def _command(argv: Sequence[str], env: Mapping[str, str]) -> Body:
    return {
        "argv": [to_text(word) for word in argv],
        "env": {to_text(name): to_text(value) for name, value in env.items()},
    }
