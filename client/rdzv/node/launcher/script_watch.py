"""Read the script whenever the daemon compares it with that of other nodes.

rdzv.node.agent.membership.program decides.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Callable, Mapping
from functools import partial

from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import facts
from rdzv.node.agent.membership import program
from rdzv.node.agent.state import Agent
from rdzv.node.cli import variables
from rdzv.node.cli.command import digest_of, working_directory
from rdzv.node.cli.options import Options
from rdzv.node.cli.script_source import as_script, script_digests, sources
from rdzv.node.schedulers.allocation import LINEAGE
from rdzv.node.schedulers.kubernetes import is_pod
from rendezvousd.common import aio
from rendezvousd.common.program import Program
from rendezvousd.common.vitals import ALERT_BYTES

AGAIN_S = 2.0  # between two reads while the script is compared
FRESH_S = 0.25  # workers start without a further read
OFFER_S = 1.0  # an offer waits this long for a slow file system


class ScriptWatch:
    def __init__(self, options: Options, tasks: aio.TaskGroup, apply: Callable[[facts.Fact], None]) -> None:
        self._options, self._tasks, self._apply = options, tasks, apply
        self._is_needed = not options.standalone and not options.service and not options.self_test
        self._now = asyncio.get_running_loop().time
        self._reading: asyncio.Task[None] | None = None
        self._read_at = -math.inf

    async def describe(self, environ: Mapping[str, str]) -> Program | None:
        """Return the program at the start of the launcher. None: it is never compared."""
        options = self._options
        if not self._is_needed:
            return None
        content, body = await run_blocking(partial(script_digests, options), within_s=None)
        settings = (
            await run_blocking(partial(_settings, options, environ), within_s=None) if options.max_nodes > 1 else ""
        )
        self._read_at = self._now()
        name = os.path.basename(as_script(options).training_script)
        return Program(
            name=name.encode(errors="replace").decode(),
            content=content,
            first_content=content,
            folder=digest_of(working_directory()),
            lineage=digest_of(environ[LINEAGE]) if environ.get(LINEAGE) else "",
            is_pod=is_pod(environ),
            is_free=not options.rdzv_conf.same_command,
            body=body,
            variables=settings,
        )

    def follow(self, agent: Agent) -> None:
        """Call this after each step of the agent, which the daemon's answers cause."""
        if program.is_compared(agent):
            self.read(older_than_s=AGAIN_S)

    def read(self, *, older_than_s: float = 0.0) -> None:
        """Begin to read the script, unless the last result is recent."""
        is_idle = self._reading is None or self._reading.done()
        if self._is_needed and is_idle and self._now() >= self._read_at + older_than_s:
            self._read_at = self._now()
            self._reading = self._tasks.create_task(self._read())

    async def wait(self, within_s: float | None = None) -> None:
        """Return when the agent has the result of `read`."""
        if self._reading is not None and not self._reading.done():
            await asyncio.wait([self._reading], timeout=within_s)

    async def _read(self) -> None:
        self._apply(facts.ScriptRead(*await run_blocking(partial(script_digests, self._options), within_s=None)))


def _settings(options: Options, environ: Mapping[str, str]) -> str:
    """Return `Program.variables`. A digest is too short to confirm a guess. Blocks."""
    named = variables.named_in(sources(as_script(options)), variables.select(environ, ()).settings, environ)
    text = ". " + "".join(f"{name}={digest[:4]} " for name, digest in named.items() if name.isascii())
    return text[: text.rfind(" ", 0, ALERT_BYTES) + 1]
