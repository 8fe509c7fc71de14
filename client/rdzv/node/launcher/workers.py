"""Prepare the workers of a round, and find out why a worker failed."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from rdzv.api.secondary import looks_like_victim
from rdzv.bare import proc_tree
from rdzv.compat.swallowed import suppress
from rdzv.net import credentials
from rdzv.net.run_blocking import SLOW_S, run_blocking
from rdzv.node import messages
from rdzv.node.agent import facts, model, orders
from rdzv.node.agent.diagnosis import symptoms
from rdzv.node.cli.options import Options
from rdzv.node.connection.worker_token import WorkerTokenFile
from rdzv.node.launcher import collective_timeout
from rdzv.node.launcher.compile_cache.host import cache_hooks
from rdzv.node.launcher.oom import moved, oom_kills
from rdzv.node.launcher.rescues import Rescues
from rdzv.node.launcher.survivors import Survivors
from rdzv.node.launcher.torch_events import TorchEvents
from rdzv.node.launcher.trainers import Trainers
from rdzv.node.launcher.watch.pages import BASE, Pages
from rdzv.node.launcher.watch.printed_steps import PrintedSteps
from rdzv.node.launcher.worker_env import (
    GUARD_HOOKS,
    SAVE_HOOKS,
    can_rescue,
    crash_hooks,
    outlived_by,
    script_missing,
    torchruns_variables,
    worker_argv,
    worker_environment,
    worker_hooks,
)
from rdzv.node.output.failure_report import (
    CRASH,
    CRASH_SIGNALS,
    last_output,
    last_words,
    preceding_output,
    read_error_file,
    shortened,
)
from rdzv.node.output.relay import Stream, columns_variable
from rdzv.node.output.stdio import RoundFiles, Stdio
from rdzv.node.output.writer import StreamWriter
from rdzv.node.processes.facts import WorkerCommand, WorkerExited
from rdzv.node.processes.interpreter import is_recent, other_release
from rdzv.node.processes.scratch import Scratch, location
from rendezvousd.common.host_memory import with_limit
from rendezvousd.common.memory import limit_bytes
from rendezvousd.common.model import ALONE, NO_RETRY, OOM, QUIT, SPAWN, Progress
from rendezvousd.common.releases import MixedReleasesError
from rendezvousd.common.text import exception_at, headline, was_cut
from rendezvousd.common.verdicts import RoundVerdict

_RAISED = 1  # Python's exit code after an exception
_NO_SCRIPT = 2  # Python's exit code when it cannot open the script
FILES_S = 5.0  # to read a small file; its file system may hang
TIDY_S = 2.0  # to remove the directory of error files
# To create that directory. Error files are only one source of failure texts, so a round does not wait longer.
SCRATCH_S = 10.0


# torch's error for a store that the script names itself and that no rank opens, because all ranks connect as clients.
_WRONG_STORE = re.compile(
    r"_create_c10d_store.*timed out after .* trying to connect to \(([^,()]+), (\d+)\)", re.DOTALL
)


class Workers:
    """The workers of one node, round after round. All calls belong to one event loop."""

    def __init__(
        self,
        options: Options,
        environ: Mapping[str, str],
        stderr: StreamWriter,
        warn: Callable[[str], None],
        survivors: Survivors,
        rescues: Rescues,
        interfaces: Callable[[str], Awaitable[dict[str, str]]],
        before_round: Callable[[model.Assignment], Awaitable[tuple[str, ...]]] | None = None,
    ) -> None:
        """`environ`: the base environment of workers. `stderr`: the writer for descriptor 2. `interfaces`: returns
        the variables that name the workers' interfaces, for the address of this host. `before_round`: is awaited
        before workers start, until `withdraw`, and returns further arguments for their script."""
        self._options = options
        self._environ = environ
        self._warn = warn
        self.torch_events = TorchEvents(options, warn)
        self.pages = Pages(
            evidence=options.hang_limits.exist,
            counts=options.counts_steps or options.reports_steps,
            drains=options.drains,
            bad_numbers=options.bad_numbers,
        )
        on_output = PrintedSteps(options.step_pattern, self.pages, warn).feed if options.step_pattern else None
        self.stdio = Stdio(options, environ, stderr, warn, on_output)
        self.output = self.stdio.memory
        self._trainers = Trainers(options, environ, warn)
        self.survivors, self.rescues = survivors, rescues
        self._continued: dict[int, dict[str, str]] = {}  # the environments of survivors in the next round
        self._pages_failed = False
        self._succeeded: set[int] = set()  # local ranks in this round
        self._error_files: list[str] = []  # of this round, by local rank
        self._oom_kills: tuple[int, ...] = ()  # before this round
        self._has_token_file = credentials.may_be_replaced(environ)
        self._scratch: asyncio.Task[Scratch] | None = asyncio.create_task(run_blocking(Scratch, within_s=None))
        self._token_file: WorkerTokenFile | None = None
        self._following: asyncio.Task[None] | None = None
        self._preparing: asyncio.Future[RoundFiles] | None = None
        self._master: model.Assignment | None = None  # the store address of this round; None: the warning was printed
        self._interfaces = interfaces
        self._before_round = before_round
        self._further_args: tuple[str, ...] = ()  # of this round
        self.has_shown_settings = False  # the first round had new processes, so the zygote has learned nothing
        self.is_guarded = False  # the next workers get rdzv.api.checkpoints.guard
        self._interface_variables: dict[str, str] = {}  # of this round

    @property
    def log_dir(self) -> str:
        """Return the directory with the log files of this run; empty: none."""
        return self.stdio.log_dir.path

    async def commands(
        self,
        order: orders.Spawn,
        *,
        run_id: str,
        endpoint: str,
        job_uid: str,
        address: str,
        may_fork: bool,
        shows: bool = False,
    ) -> list[WorkerCommand] | None:
        """Return the commands to start, or None after `withdraw`. Workers that go on in this round need none: see
        `continue_round`. Other nodes reach this host at `address`. `shows`: see rdzv.bare.warm.shown_settings.
        Raises OSError, MixedReleasesError, and ValueError for a missing device. `started` must be called after it."""
        seat, survivors = order.assignment, order.survivors
        self.survivors.keep_only(survivors)
        await self.stdio.finish(keep=survivors)
        files = await self._files(seat, address)
        if files is None:
            return None
        token_file = await self._write_token(run_id)
        self._error_files, self._oom_kills, self._master = files.error_files, oom_kills(), seat
        options, commands = self._options, []
        environ = {**self._environ, **self._interface_variables}
        pages = self._open_pages(seat, survivors)
        stdio = self.stdio.open(seat, files)
        self._continued = {}
        hooks = self.hooks()
        if self.is_guarded and SAVE_HOOKS[0] in hooks:
            hooks += GUARD_HOOKS
        hooks += self._trainers.begin_round(seat, self.pages)
        # A worker that is started by exec gets these only beside other hooks.
        if hooks or (options.start_method == "zygote" and is_recent(self._environ)):
            needs_stacks = (hooks or seat.world_size > 1) and not options.isolate
            hooks += (f"reader={os.getpid()}", "stale_keys") if needs_stacks else ("stale_keys",)
        hooks += await self._settings_hooks(shows=shows)
        for local_rank in range(seat.slots):
            env = worker_environment(
                environ,
                seat,
                local_rank,
                run_id=run_id,
                role=options.role,
                error_file=files.error_files[local_rank],
                endpoint=endpoint,
                job_uid=job_uid,
                signals_to_handle=options.signals_to_handle,
                token_file=token_file,
                virtual_local_rank=options.virtual_local_rank,
                page=pages[local_rank],
                as_deepspeed=options.replaces == "deepspeed",
            )
            if local_rank in survivors:
                self._continued[local_rank] = env
                continue
            in_process = options.recovery == "inprocess"
            pass_fds = self.survivors.connect(seat.round_uid, local_rank, env) if in_process else ()
            if can_rescue(options, self._environ):
                pass_fds += self.rescues.connect(seat.round_uid, local_rank, env, after=len(pass_fds))
            stdout, stderr = stdio[local_rank]
            argv = (*worker_argv(options, self._environ, local_rank, seat), *self._further_args)
            commands.append(
                WorkerCommand(
                    local_rank=local_rank,
                    fork=may_fork and options.start_method == "zygote",
                    argv=argv,
                    env={**columns_variable(stdout), **env},
                    cpus=options.worker_cpus[local_rank] if options.worker_cpus else (),
                    hooks=hooks or crash_hooks(options, self._environ),
                    outlived_by=outlived_by(options),
                    stdout=stdout,
                    stderr=stderr,
                    pass_fds=pass_fds,
                )
            )
        return commands

    async def _settings_hooks(self, *, shows: bool) -> tuple[str, ...]:
        self.has_shown_settings |= shows
        folder = await self._scratch_dir() if self.has_shown_settings and is_recent(self._environ) else ""
        is_usable = folder and not set(folder) & set(",:")  # these separate the parts of hooks
        return (f"{'shows' if shows else 'shown'}={folder}/settings",) if is_usable else ()

    def expect(self, verdict: RoundVerdict) -> None:
        """Note the verdict about the last round, before `commands`."""
        self.stdio.known_error = verdict.error if verdict.is_try else 0
        self.rescues.expect(verdict)

    def continue_round(self, round_uid: str) -> None:
        """Let the survivors of the last round begin this one, after `commands`."""
        environments, self._continued = self._continued, {}
        self.survivors.begin_round(round_uid, environments)

    def _open_pages(self, seat: model.Assignment, survivors: frozenset[int]) -> list[str]:
        """Return the path of each worker's page; empty: it has none."""
        try:
            return self.pages.open(seat.round_uid, seat.slots, survivors)
        except OSError as error:
            if not self._pages_failed:
                self._warn(messages.no_pages(messages.problem(error)))
            self._pages_failed = True
            return [""] * seat.slots

    def save_stack(self, local_rank: int, text: str) -> None:
        """Keep the stacks of a worker that hangs, if there is a log directory. Any thread may call this."""
        self.stdio.save_stack(local_rank, text)

    async def _files(self, seat: model.Assignment, address: str) -> RoundFiles | None:
        """Choose the interfaces of a round, and create its files. Return None after `withdraw`. Raises OSError."""
        preparing = self._preparing = asyncio.ensure_future(self._make_files(seat, address))
        try:
            await asyncio.wait({preparing})
            return None if preparing.cancelled() else preparing.result()
        finally:
            preparing.cancel()

    async def _make_files(self, seat: model.Assignment, address: str) -> RoundFiles:
        if release := await run_blocking(partial(other_release, self._options, self._environ), within_s=None):
            raise MixedReleasesError(messages.replaced(release))
        self._interface_variables = await self._interfaces(address) if seat.has_peers else {}
        await self.rescues.prepare_round()
        if self._before_round is not None:
            self._further_args = await self._before_round(seat)
        scratch = await self._scratch_dir()
        envs = {
            local_rank: {
                **torchruns_variables(seat, local_rank, role=self._options.role),
                "TORCHELASTIC_RUN_ID": self._options.run_id or "job",
                "TORCHELASTIC_RESTART_COUNT": str(seat.round - 1),  # each round has its own files
            }
            for local_rank in range(seat.slots)
        }
        return await self.stdio.prepare(seat, scratch, envs)

    async def _scratch_dir(self) -> str:
        """Return the directory for error files and the workers' token; empty: there is none."""
        making = self._scratch
        if making is None:
            return ""
        if not (await asyncio.wait({making}, timeout=SLOW_S))[0]:
            self._warn(messages.slow_directory(location(), "error files"))
            await asyncio.wait({making}, timeout=SCRATCH_S - SLOW_S)
        try:
            return making.result().path
        except OSError as error:
            why = messages.problem(error)
        except asyncio.InvalidStateError:
            why = f"{location()} does not respond"
        self._scratch = None  # wait for it, and warn, only once
        self._warn(messages.no_error_files(why))
        return ""

    def hooks(self) -> tuple[str, ...]:
        """Return the hooks that the options add to each worker; see rdzv.bare.hooks."""
        of_rescues = self.rescues.hooks() if can_rescue(self._options, self._environ) else ()
        of_cache = cache_hooks(self._options, self._environ)
        return (
            worker_hooks(self._options, self._environ) + of_rescues + of_cache + collective_timeout.hooks(self._options)
        )

    async def _write_token(self, run_id: str) -> str:
        """Return the path of the file with the workers' token. Empty: they get it as a variable. Raises OSError."""
        if not self._has_token_file:
            return ""
        if self._token_file is None and (directory := await self._scratch_dir()):
            self._token_file = WorkerTokenFile(directory, run_id, self._environ)
            self._following = asyncio.create_task(self._token_file.follow())
        if self._token_file is None:
            return ""
        await run_blocking(self._token_file.write, within_s=FILES_S)
        return self._token_file.path

    def withdraw(self) -> None:
        """The workers are about to be stopped. Stop waiting for directories: `commands` returns None."""
        self.torch_events.stopping = True
        if self._preparing is not None:
            self._preparing.cancel()

    def progress(self) -> Progress | None:
        """Return what the workers have reported in this round. None: nothing."""
        return self.rescues.with_saved_steps(self.pages.progress())

    def started(self) -> None:
        """Close this process's copies of the workers' files, after the start or its failure."""
        self.stdio.handed_over()
        self.survivors.connected()
        self.rescues.connected()

    async def ended(self, fact: WorkerExited) -> facts.WorkerEnded:
        """Return the agent's fact for the end of a worker."""
        text, victim, kind, preceding = "", False, "", ""
        self.survivors.ended(fact.round_uid, fact.local_rank)
        self.rescues.ended(fact.local_rank)
        self.pages.ended(fact.local_rank)
        if not fact.exit_code and not fact.signal and not self._options.ready_command:
            self._succeeded.add(fact.local_rank)
        else:
            await self.stdio.caught_up(fact.local_rank)  # print the worker's own output before any line about it
            try:
                text, victim, kind, preceding = await run_blocking(lambda: self._read_failure(fact), within_s=FILES_S)
            except TimeoutError:
                path = self._error_files[fact.local_rank]
                self._warn(f"reading {path} takes too long, so the worker's error is taken from its output")
                text, victim = self._text(fact, "")
                kind = self._kind_of_exit(fact)
            self._explain(fact.local_rank, text)
            if victim and not kind and self.pages.has_returned():
                kind = ALONE
            if kind == OOM:
                text = with_limit(text, limit_bytes())
            elif fact.signal in CRASH_SIGNALS and self._options.no_python and CRASH not in text and not victim:
                self._warn(messages.NO_CRASH_STACK)
            if fact.signal == signal.SIGKILL and (kind == OOM or not self.torch_events.stopping):
                self.rescues.killed(is_for_memory=kind == OOM)
        self.torch_events.ended(fact, text)
        return facts.WorkerEnded(
            round_uid=fact.round_uid,
            local_rank=fact.local_rank,
            exit_code=fact.exit_code,
            signal=fact.signal,
            at=fact.at,
            text=text,
            preceding=preceding,
            victim=victim,
            kind=kind,
            pid=fact.pid,
            life=fact.life,
            unix_s=time.time() - (time.monotonic() - fact.at),
            stopped=self.pages.stopped(fact.local_rank),
            step=self.pages.step(),
            counted=self.pages.counted(),
        )

    def symptom(
        self, ended: facts.WorkerEnded, seat: model.Assignment, pids: Mapping[int, int]
    ) -> facts.Alerted | None:
        """Return the alert that explains the failure of a worker. None: there is none. `pids`: by global rank."""
        who = f"{seat.who(ended.local_rank)} on {self._options.node_name}"
        if sizes := symptoms.others_on_gpu(ended.text):
            ranks = {pid: rank for rank, pid in pids.items()}
            return symptoms.of_full_gpu(who, sizes, ranks, {pid: proc_tree.name(pid) for pid in sizes})
        size = used = 0
        with suppress(OSError):
            size, used, _ = shutil.disk_usage(BASE)
        had_oom = moved(self._oom_kills, oom_kills())
        return symptoms.of_failure(
            ended, who, shm=(used, size), had_oom=had_oom, memory_bytes=limit_bytes(), is_first_node=not seat.group_rank
        )

    def last_errors(self) -> dict[int, str]:
        """Return the end of each worker's stderr by local rank."""
        return {rank: self.stdio.last_bytes(rank).decode(errors="replace") for rank in range(len(self._error_files))}

    def has_shown(self, local_rank: int, text: str) -> bool:
        """Return whether the console has shown the end of this text as stderr of this worker."""
        last = text.rstrip().rpartition("\n")[2].strip()
        if was_cut(text):
            return False  # its beginning has left the screen
        return self.stdio.shows_errors(local_rank) and last in last_words(self.stdio.last_bytes(local_rank))

    def _explain(self, local_rank: int, text: str) -> None:
        """Explain a failure that is hard to understand, once per round."""
        seat, found = self._master, _WRONG_STORE.search(text)
        if seat is not None and not seat.service and found is not None and int(found[2]) != seat.master_port:
            self._master = None
            self._warn(messages.wrong_master_port(seat, local_rank, found[1], found[2]))

    async def gone(self, survivors: frozenset[int], *, spares: bool = False) -> dict[int, Stream]:
        """Show the last output of the workers, after all processes of the round have ended or wait for the next one.
        Return the held-back output of failed workers by local rank. `spares`: the background goes on."""
        self.pages.drop(survivors)
        await self.rescues.repair()
        folded, succeeded = await self.stdio.finish(keep=survivors, may_go_on=spares), self._succeeded
        self._succeeded = set()
        for local_rank in succeeded & folded.keys():
            folded.pop(local_rank).unfold()
        return folded

    async def close(self) -> None:
        """Remove the temporary directory, after the last round. Close `stdio` first."""
        await self.torch_events.close()
        if self._following is not None:
            self._following.cancel()
        self.pages.close()
        self.survivors.close()
        self.rescues.close()
        if self._scratch is not None and self._scratch.done() and self._scratch.exception() is None:
            scratch = self._scratch.result()
            try:
                await run_blocking(scratch.remove, within_s=TIDY_S)
            except TimeoutError:
                self._warn(f"cannot remove {scratch.path}")

    def _read_failure(self, fact: WorkerExited) -> tuple[str, bool, str, str]:
        """Return the text of a failure, whether it is secondary, its kind, and the lines before it. Blocks."""
        text, victim = self._text(fact, self._error_files[fact.local_rank])
        kind = self._kind(fact) or (QUIT if headline(text).endswith("bdb.BdbQuit") else "")
        return text, victim, kind, preceding_output(self.stdio.last_bytes(fact.local_rank))

    def _text(self, fact: WorkerExited, path: str) -> tuple[str, bool]:
        """Return the error report of a failed worker, or the end of its stderr, and whether the failure is secondary.
        Blocks, unless the `path` of its error file is empty."""
        report = read_error_file(path) if path else None
        if report is not None and report.traceback:
            return report.traceback, report.is_secondary
        whole = last_output(self.stdio.last_bytes(fact.local_rank, raised=fact.exit_code == _RAISED))
        # The stack is in the middle of an error file, which is not read if the message is huge.
        if report is not None and report.message and not (was_cut(report.message) and exception_at(whole)):
            return report.message, report.is_secondary
        return shortened(whole), looks_like_victim(whole)

    def _kind(self, fact: WorkerExited) -> str:
        """Return the kind of a failure. Blocks."""
        kind = self._kind_of_exit(fact)
        missing = not kind and not fact.signal and fact.exit_code == _NO_SCRIPT and script_missing(self._options)
        return SPAWN if missing else kind

    def _kind_of_exit(self, fact: WorkerExited) -> str:
        """Return the kind of a failure from its exit code alone, without disk access."""
        if fact.signal == signal.SIGKILL and moved(self._oom_kills, oom_kills()):
            return OOM
        if not fact.signal and fact.exit_code in self._options.no_retry_exit_codes:
            return NO_RETRY
        return ""
