"""Take compiled files before a round and while a node waits, and publish them after a step."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import facts
from rdzv.node.launcher.compile_cache import host
from rdzv.node.launcher.compile_cache.archives import Archives
from rendezvousd.common.backoff import doubling

if TYPE_CHECKING:
    from rdzv.node.agent.state import Agent
    from rdzv.node.launcher.watch.pages import Pages

WAIT_S = 15.0  # the longest wait of a round, and of the launcher's exit
LOOK_S = 0.5
TAKE_S = 5.0  # between two listings by a node without workers
PUBLISH_MAX_S = 60.0  # the pause between two scans of the private folder doubles up to this
OF_OTHERS = "its files are for another CPU, libc, compiler, Python or torch, so this host compiles its own"


def make_carrier(
    shared: str,
    environ: Mapping[str, str],
    apply: Callable[[facts.Fact], None],
    warn: Callable[[str], None],
    *,
    has_hooks: bool,
) -> Carrier | None:
    """Return the carrier for `--compile-cache=shared`. None: the option is not given, or has no effect.

    `has_hooks`: the workers get `host.HOOKS`.
    """
    if not shared:
        return None
    if environ.get(host.INDUCTOR):
        warn(f"--compile-cache has no effect, because {host.INDUCTOR} is set")
        return None
    try:
        return Carrier(shared, environ, apply, warn, has_hooks=has_hooks)
    except OSError as error:
        warn(f"--compile-cache has no effect without a private folder: {error}")
        return None


async def warn_of_network(environ: Mapping[str, str], warn: Callable[[str], None]) -> None:
    if environ.get(host.INDUCTOR) or environ.get(host.TRITON):
        with suppress(TimeoutError):
            if text := await run_blocking(partial(host.network_warning, environ), within_s=WAIT_S):
                warn(text)


class Carrier:
    """The compile cache of one launcher. The shared folder is used only in threads, which nothing has to wait for."""

    def __init__(
        self,
        shared: str,
        environ: Mapping[str, str],
        apply: Callable[[facts.Fact], None],
        warn: Callable[[str], None],
        *,
        has_hooks: bool,
    ) -> None:
        """Create the private folder. Raises OSError."""
        self._shared, self._environ = shared, environ
        self._apply, self._warn = apply, warn
        self._has_hooks = has_hooks
        self._loop = asyncio.get_running_loop()
        self._local = host.private_folder()
        self.variables = host.variables(self._local.path, environ)
        self._archives: Archives | None = None
        self._taking: asyncio.Task[None] | None = None
        self._publishing: asyncio.Task[None] | None = None
        self._is_late = False  # `_taking` must stop, and no round waits for it
        self._has_warned = False
        self._stepped_at = self._published_until = 0.0  # Unix times

    async def run(self, present_agent: Callable[[], Agent], pages: Pages) -> None:
        """Take while the node has no workers, and publish while they train."""
        take_at = publish_at = 0.0
        pauses = doubling(2 * LOOK_S, PUBLISH_MAX_S)
        while True:
            self.look(present_agent(), pages)
            now, agent = self._loop.time(), present_agent()
            if agent.no_processes:
                pauses, publish_at = doubling(2 * LOOK_S, PUBLISH_MAX_S), 0.0
                if now >= take_at and not agent.preload.taken_files.is_off and not agent.leaving_for_good:
                    take_at = now + TAKE_S
                    _ = self._start_taking()
            if now >= publish_at and self._start_publishing():
                publish_at = now + next(pauses)
            await asyncio.sleep(LOOK_S)

    def look(self, agent: Agent, of_round: Pages) -> None:
        """Note the last step that all workers have finished. Call this before their end is reported."""
        pages = of_round.of_workers.values()
        if pages and all(page.has_finished_step for page in pages):
            self._stepped_at = time.time() - max(page.idle_s for page in pages)
            if self._archives is not None and agent.preload.taken_files.are_unproven:
                self._archives.unproven = []
                self._apply(facts.FilesTaken(are_unproven=False))

    async def before_round(self, agent: Agent) -> None:
        """Take what is new, for WAIT_S at most. After that, no round waits for the same call again."""
        if agent.preload.taken_files.is_off:
            self._is_late = True
            if self._archives is not None:
                with suppress(OSError):
                    await run_blocking(self._archives.reject, within_s=WAIT_S)
            return
        taking = self._start_taking()
        if not self._is_late and not (await asyncio.wait({taking}, timeout=WAIT_S))[0]:
            self._is_late = True
            self._complain(OSError(f"it was not read within {WAIT_S:g} s"))
        if self._archives is not None and self._archives.unproven:
            self._apply(facts.FilesTaken(are_unproven=True))

    async def end(self, *, has_succeeded: bool) -> None:
        """Publish the rest, for WAIT_S at most. The success of a script counts as a step."""
        self._stepped_at = math.inf if has_succeeded else self._stepped_at
        hangs = self._is_late and self._taking is not None and not self._taking.done()
        until = self._loop.time() + (0.0 if hangs else WAIT_S)
        while self._start_publishing() or (self._publishing is not None and not self._publishing.done()):
            assert self._publishing is not None
            if not (await asyncio.wait({self._publishing}, timeout=until - self._loop.time()))[0]:
                self._complain(OSError(f"it was not written within {WAIT_S:g} s"))
                return

    async def close(self) -> None:
        """Remove the private folder."""
        self._is_late = True
        with suppress(TimeoutError):
            await run_blocking(self._local.remove, within_s=WAIT_S)

    def _start_taking(self) -> asyncio.Task[None]:
        if self._taking is None or self._taking.done():
            self._is_late = False
            self._taking = asyncio.create_task(self._aside(self._take))
        return self._taking

    def _start_publishing(self) -> bool:
        is_free = self._publishing is None or self._publishing.done()
        if not is_free or self._stepped_at <= self._published_until:
            return False
        self._published_until = self._stepped_at
        self._publishing = asyncio.create_task(self._aside(partial(self._publish, self._stepped_at)))
        return True

    def _take(self) -> None:
        if self._archives is None:
            kinds, local = host.kinds_of_host(self._environ), self._local.path
            self._archives = Archives(self._shared, kinds, local, self._complain_from_thread, has_hooks=self._has_hooks)
            if self._archives.are_only_of_others():
                self._loop.call_soon_threadsafe(self._warn, f"--compile-cache={self._shared}: {OF_OTHERS}")
        self._archives.take(lambda: not self._is_late)

    def _publish(self, before: float) -> None:
        pauses = doubling(LOOK_S, TAKE_S)
        while self._archives is not None and not self._archives.publish(before):
            time.sleep(next(pauses))

    async def _aside(self, call: Callable[[], None]) -> None:
        try:
            await run_blocking(call, within_s=None)
        except Exception as error:  # noqa: BLE001  # no fault of the cache may end the job
            self._complain(error)

    def _complain_from_thread(self, error: Exception) -> None:
        self._loop.call_soon_threadsafe(self._complain, error)

    def _complain(self, error: Exception) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._warn(f"--compile-cache={self._shared}: {error}; workers compile the files that they lack")
