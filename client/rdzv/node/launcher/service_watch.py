"""Run the `--ready-command` of a service in each round, and report what the service has printed."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from rdzv.node.agent import facts
from rdzv.node.agent.model import Assignment
from rdzv.node.cli.options import Options
from rdzv.node.launcher.shell_command import ShellCommand
from rdzv.node.launcher.watch import service_state
from rdzv.node.launcher.worker_env import service_variables, with_service_macros
from rdzv.node.processes.facts import HelperEnded
from rdzv.node.processes.supervisor import Supervisor
from rendezvousd.common.model import MISTAKE
from rendezvousd.common.services import ServiceState

OPTION = "--ready-command"
PAUSE_S = 0.5  # between two runs of the check
REPORT_S = 2.0
FIRST_LIMIT_S = 10.0  # of one run. It doubles after a run that was killed, so a check may also wait by itself
CANNOT_RUN = (126, 127)  # exit codes of sh


class ServiceWatch:
    """All calls belong to the event loop of the launcher."""

    def __init__(self, options: Options, environ: Mapping[str, str], apply: Callable[[facts.Fact], None]) -> None:
        self._command = options.ready_command
        self._environ = environ
        self._apply = apply
        self._state = ServiceState()
        self._shell: ShellCommand | None = None
        self._tasks: list[asyncio.Task[None]] = []

    def helper_ended(self, fact: HelperEnded) -> None:
        if self._shell is not None:
            self._shell.ended(fact)

    def begin_round(self, seat: Assignment, supervisor: Supervisor, last_lines: Callable[[], list[str]]) -> None:
        """Begin the checks, if this node has a service with one. Raises MacroError."""
        if self._command:
            (command,) = with_service_macros([self._command], seat)
            jobs = (self._check(command, seat, supervisor), self._report(seat, last_lines))
            self._tasks = list(map(asyncio.create_task, jobs))

    async def end_round(self, round_uid: str, last_lines: list[str]) -> None:
        """Call this before the service gets its signal, because the errors of its shutdown explain nothing."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        self._update(round_uid, errors=service_state.errors_in(last_lines))
        self._state = ServiceState()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _check(self, command: str, seat: Assignment, supervisor: Supervisor) -> None:
        if mistake := await self._mistake_or_ready(command, {**self._environ, **service_variables(seat)}, supervisor):
            self._apply(facts.SpawnFailed(round_uid=seat.round_uid, local_rank=0, text=mistake, kind=MISTAKE))
        else:
            self._update(seat.round_uid, is_ready=True, last_line="")

    async def _mistake_or_ready(self, command: str, environ: Mapping[str, str], supervisor: Supervisor) -> str:
        """Return why the check cannot be run. Empty: it has passed."""
        limit_s = FIRST_LIMIT_S
        self._shell = ShellCommand(OPTION, f"exec /bin/sh -n -c {shlex.quote(command)}", limit_s, environ, supervisor)
        if (syntax_error := await self._shell.run()) and self._shell.exit_code:
            return syntax_error
        while True:
            self._shell = ShellCommand(OPTION, command, limit_s, environ, supervisor)
            problem = await self._shell.run()
            if not problem or self._shell.exit_code in CANNOT_RUN:
                return problem
            if self._shell.exit_code is None:
                limit_s *= 2
            await asyncio.sleep(PAUSE_S)

    async def _report(self, seat: Assignment, last_lines: Callable[[], list[str]]) -> None:
        now = asyncio.get_running_loop().time
        started_at = now()
        while not self._state.is_ready:
            last_line = service_state.last_line_in(last_lines())
            self._update(seat.round_uid, age_s=round(now() - started_at), last_line=last_line)
            await asyncio.sleep(REPORT_S)

    def _update(self, round_uid: str, **changes: object) -> None:
        self._state = replace(self._state, **changes)
        self._apply(facts.ServiceSeen(round_uid=round_uid, state=self._state))
