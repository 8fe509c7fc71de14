"""Pass the events of the job to `--on-event` and `--bad-hosts-file`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace

from rdzv.node.agent.console import events
from rdzv.node.agent.orders import Exit
from rdzv.node.agent.state import Agent
from rdzv.node.cli.options import Options
from rdzv.node.launcher.events.bad_hosts import BadHostsFile
from rdzv.node.launcher.events.command import EventCommand
from rdzv.node.processes.facts import HelperEnded
from rdzv.node.processes.supervisor import Supervisor
from rdzv.node.schedulers import slurm
from rendezvousd.common import aio


class Notifier:
    """Idle without these options. All calls belong to the event loop of the launcher."""

    def __init__(
        self,
        options: Options,
        environ: Mapping[str, str],
        supervisor: Supervisor,
        tasks: aio.TaskGroup,
        warn: Callable[[str], None],
    ) -> None:
        self._options = options
        self._tasks = tasks
        self._may_be_first = not options.node_rank and slurm.node_id(environ) in ("", "0")
        self._command = EventCommand(options.on_event, environ, supervisor, warn) if options.on_event else None
        self._file = BadHostsFile(options.bad_hosts_file, warn) if options.bad_hosts_file else None
        self._sending: asyncio.Task[None] | None = None
        self._seen = events.NodeEventsSeen()

    async def start(self) -> str:
        """Return why the file lists this host. Empty: it does not."""
        if self._command is not None:
            self._command.run_id = self._options.run_id
            self._sending = self._tasks.create_task(self._command.run())
        return "" if self._file is None else await self._file.listing_of(self._options.machine)

    def follow(self, agent: Agent) -> None:
        """Call this after each step of the agent."""
        if agent.desired_state is None:
            return
        is_notifier = agent.hosts.notifier_uid == agent.config.node_uid
        if self._file is not None and self._file.follow(agent, is_notifier=is_notifier):
            self._tasks.create_task(self._file.write())
        if self._command is not None:
            self._command.run_id = agent.desired_state.run_id or self._options.run_id
            self._seen, found = events.find(self._seen, agent, asyncio.get_running_loop().time())
            for event in found if is_notifier else ():
                self._command.put(event)

    def helper_ended(self, fact: HelperEnded) -> None:
        if self._command is not None:
            self._command.shell.ended(fact)

    async def end(self, agent: Agent, end: Exit, notes: Sequence[str] = ()) -> None:
        """Return when the file is written and the last command has ended."""
        if self._file is not None:
            await self._file.write()
        if self._command is None or self._sending is None:
            return
        event = events.of_exit(agent, end)
        if event is not None and (agent.hosts.notifier_uid or self._may_be_first):
            hints = [note for note in notes if "--rescue-from=" in note]
            self._command.put(replace(event, texts=("; ".join([*event.texts, *hints[-1:]]),)))
        self._command.close()
        await asyncio.wait({self._sending})

    def hurry(self) -> None:
        if self._sending is not None:
            self._sending.cancel()
