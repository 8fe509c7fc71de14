"""Keep the job's bad hosts in `--bad-hosts-file`. Nothing that happens to the file stops a job."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial

from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.node.agent.failures import bad_host
from rdzv.node.agent.state import Agent
from rdzv.node.launcher.events import hosts_file
from rendezvousd.common.text import first_few, one_line

FILE_S = 5.0  # the file system may hang


class BadHostsFile:
    """All calls belong to the event loop of the launcher."""

    def __init__(self, path: str, warn: Callable[[str], None]) -> None:
        self._path = path
        self._warn = warn
        self._bad: dict[str, str] = {}  # reasons by machine
        self._written: set[str] = set()
        self._cleared: set[str] = set()
        self._is_writer = False
        self._problem = ""  # the last one that was printed
        self._writing = asyncio.Lock()

    async def listing_of(self, machine: str) -> str:
        """Return what an earlier job or a person has written about this machine. Empty: nothing."""
        read = partial(hosts_file.read, self._path, time.time(), machine)
        try:
            entries, problems = await run_blocking(read, within_s=FILE_S)
        except (OSError, TimeoutError, ValueError) as error:
            self._report(error)
            return ""
        for problem in first_few(problems, "lines have problems"):
            self._warn(f"--bad-hosts-file={self._path}: {problem}")
        for entry in entries:
            if hosts_file.is_same_host(entry.host, machine):
                text = f"host {machine} is in --bad-hosts-file, so rounds prefer a spare"
                text += f": {one_line(entry.reason[:200])}" if entry.reason else ""
                self._warn(text)
                return text
        return ""

    def follow(self, agent: Agent, *, is_notifier: bool) -> bool:
        """Note the job's verdicts. Return whether `write` must be called.

        The bad host writes too. So its line is there before it exits, also if the nodes do not share the file.
        """
        bad = {host.machine: host.reason for host in agent.hosts.bad if host.is_confirmed}
        cleared = set(agent.hosts.cleared) - bad.keys()
        is_writer = self._is_writer or is_notifier or bad_host.own_verdict(agent) is not None
        has_changed = (bad, cleared, is_writer) != (self._bad, self._cleared, self._is_writer)
        self._bad = bad
        self._cleared = cleared
        self._is_writer = is_writer
        return has_changed and is_writer

    async def write(self) -> None:
        if not self._is_writer:
            return
        async with self._writing:
            bad = self._bad
            new = {machine: reason for machine, reason in bad.items() if machine not in self._written}
            update = partial(hosts_file.update, self._path, new, self._cleared, time.time())
            try:
                await run_blocking(update, within_s=FILE_S)
            except (OSError, TimeoutError, ValueError) as error:
                self._report(error)
            else:
                self._written = set(bad)

    def _report(self, error: Exception) -> None:
        problem = messages.problem(error) or "the file system does not respond"
        if problem != self._problem:
            self._problem = problem
            self._warn(f"cannot use --bad-hosts-file={self._path}: {problem}")
