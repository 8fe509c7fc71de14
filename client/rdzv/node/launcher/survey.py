"""Report this node's description and paths, check those of its neighbours, and answer their checks."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence

from msgspec.structs import replace

from rdzv.compat.swallowed import suppress
from rdzv.net.exchange import STEP_S, Responder, exchange
from rdzv.net.run_blocking import run_blocking
from rdzv.net.worker_paths import Found, find_paths
from rdzv.node import messages
from rdzv.node.agent import facts
from rdzv.node.agent.diagnosis import paths
from rdzv.node.agent.state import Agent
from rdzv.node.cli.devices import has_amd_driver, has_nvidia_driver
from rdzv.node.cli.options import Options
from rdzv.node.launcher.description import Describer
from rendezvousd.common import aio
from rendezvousd.common.alert_kinds import NETWORK
from rendezvousd.common.paths import Path, Paths, Result
from rendezvousd.common.vitals import Description

# How long an offer waits for the survey, which takes milliseconds unless a name server or a file system is slow.
FIRST_S, AGAIN_S = 3.0, 0.05
VERSION_S = 1.0  # for the first description, before the paths are chosen without it
NAMES_S = 5.0  # to look up this host's own name
WAITING_S = 30.0  # between two looks at the script while the node waits for a seat
GONE_S = 2.0  # until the daemon knows that a neighbour whose port is closed has died
DETOUR_S = 3 * STEP_S  # a neighbour has then failed twice, and tried another interface

Exchange = Callable[[Path, str, str, Sequence[str]], Awaitable[Result]]


async def check(own: Paths, peer: Paths, exchange: Exchange = exchange) -> str:
    """Return the alert about the paths to this neighbour. Empty: they work, or it gives its workers another one."""

    async def one(path: Path, libraries: list[str]) -> str:
        async def attempt(at: Path) -> Result:
            return await exchange(at, peer.key, own.key, libraries)

        if (await attempt(path)).works or (result := await attempt(path)).works:
            return ""
        for other in paths.detours(peer, path):
            if (await attempt(other)).works:
                return paths.failure(own, peer, path, libraries, result, other)
        if result.error:
            await asyncio.sleep(GONE_S)
        return paths.failure(own, peer, path, libraries, result, None)

    texts = await asyncio.gather(*(one(*it) for it in paths.to_check(own, peer).items()))
    return next(filter(None, texts), paths.mixed_families(own, peer))


class NodeSurvey:
    """The launcher has one. All calls belong to its event loop."""

    def __init__(
        self,
        options: Options,
        environ: Mapping[str, str],
        tasks: aio.TaskGroup,
        apply: Callable[[facts.Fact], None],
        warn: Callable[[str], None],
        answer: Callable[[Sequence[str]], Sequence[str]],
    ) -> None:
        """`answer`: as for the Responder."""
        self._environ, self._tasks, self._apply, self._warn = environ, tasks, apply, warn
        self._describer, self._has_peers = Describer(options, environ), options.has_peers
        self._description: Description = frozenset()
        self._describing: asyncio.Task[None] | None = None
        self._described_at = 0.0
        self._code: dict[str, tuple[str, int]] = {}  # the last digest of each part, and its round
        self._compared = ""  # the last round whose code was compared
        self._own = Paths(node_name=options.node_name, key=secrets.token_hex(8))
        self._responder = Responder(self._own.key, self._checked_by, answer)
        self._finding: tuple[str, asyncio.Task[None]] | None = None  # with the address for which it was started
        self._found = Found()
        self._detours: dict[str, Path] = {}  # by library
        self._round_uid = ""  # the last one whose check has begun
        self._neighbours: tuple[Paths, ...] = ()  # in that round
        self._has_workers = False  # in that round
        self._passed: set[str] = set()  # keys of the nodes whose paths work
        self._checked: set[tuple[str, str]] = set()  # keys of the nodes that have checked this one, with the library
        self._was_checked = asyncio.Event()
        self._printed: Mapping[str, str] = {}

    def prepare_offer(self, address: str) -> Callable[[], Awaitable[object]]:
        """Begin the survey for an offer at this address. Return a function that waits for it, but not for long."""
        within_s = FIRST_S if self._describing is None else AGAIN_S
        running = [self._describe(), *([self._find(address)] if self._has_peers and self._finding is None else [])]
        return lambda: asyncio.wait(running, timeout=within_s if self._has_peers else 0)

    def follow(self, agent: Callable[[], Agent]) -> None:
        """Begin the check of a new round. The launcher calls this after each step of the agent."""
        now = agent()
        group, desired = now.worker_group, now.desired_state
        if now.offer is not None and asyncio.get_running_loop().time() >= self._described_at + WAITING_S:
            self._describing = self._describe()
        if group is not None and group.started_at is not None and group.round_uid != self._compared:
            self._compared = group.round_uid  # only now, because its thread would slow the start down
            self._tasks.create_task(self._compare_code(group.assignment.round))
        if group is None or desired is None or group.round_uid == self._round_uid:
            return
        self._round_uid, self._neighbours, self._has_workers = group.round_uid, desired.neighbours, False
        for peer in desired.neighbours:
            if peer.key not in self._passed:
                self._tasks.create_task(self._check(peer, agent, group.round_uid))

    async def variables(self, address: str) -> dict[str, str]:
        """Return the variables that name the interfaces for the workers of a round with several nodes. Other nodes
        reach this host at `address`."""
        await asyncio.wait([self._finding[1] if self._finding and self._finding[0] == address else self._find(address)])
        if self._found.missing:
            text = f"node {self._own.node_name} has {self._found.missing}"
            self._apply(facts.Alerted(NETWORK, f"{text}; name one of these"))
        if self._found.variables and self._found.variables != self._printed:
            self._printed = self._found.variables
            self._warn(messages.interface(self._printed))
        awaited = {
            (peer.key, library)
            for peer in self._neighbours
            for libraries in paths.to_check(peer, self._own).values()
            for library in libraries
        }
        with contextlib.suppress(TimeoutError):
            async with aio.timeout(DETOUR_S):
                while paths.is_replaceable(self._own) and not awaited <= self._checked:
                    self._was_checked.clear()
                    await self._was_checked.wait()
        self._checked |= awaited
        self._has_workers = True
        return {**self._found.variables, **dict(map(paths.variable, self._detours.values()))}

    async def close(self) -> None:
        await self._responder.close()

    def _describe(self) -> asyncio.Task[None]:
        async def describe() -> None:
            self._description = frozenset((await run_blocking(self._describer.describe, within_s=None)).items())
            self._report()

        self._described_at = asyncio.get_running_loop().time()
        if self._describing is None or self._describing.done():
            self._describing = self._tasks.create_task(describe())
        return self._describing

    async def _compare_code(self, number: int) -> None:
        """Name what has changed since this node's last round. A file that cannot be read now has not changed."""
        for what, digest in (await run_blocking(self._describer.code, within_s=None)).items():
            before, since_round = self._code.get(what, (digest, number))
            if digest:
                self._code[what] = digest, number
            if digest and digest != before:
                self._warn(messages.changed(what, since_round))

    def _find(self, address: str) -> asyncio.Task[None]:
        def look() -> Found:
            is_cuda = has_nvidia_driver(self._environ)
            is_rocm = not is_cuda and has_amd_driver()
            version = dict(self._description).get("nccl", "")
            return find_paths(
                self._environ, address, has_gpus=is_cuda or is_rocm, is_rocm=is_rocm, nccl_version=version
            )

        async def find() -> None:
            if self._describing is not None and not self._description:  # it has the version of NCCL
                await asyncio.wait([self._describing], timeout=VERSION_S)
            with suppress(OSError):  # TimeoutError is one. A node without paths is not checked
                self._found = await run_blocking(look, within_s=NAMES_S)
                found = (self._detours.get(it.library, it) for it in self._found.paths)
                served = tuple(replace(it, port=self._responder.port(it.address)) for it in found)
                self._own = replace(self._own, paths=served)
                self._report()

        self._finding = address, self._tasks.create_task(find())
        return self._finding[1]

    def _report(self) -> None:
        self._apply(facts.Surveyed(self._description, self._own if self._own.paths else None))

    async def _check(self, peer: Paths, agent: Callable[[], Agent], round_uid: str) -> None:
        if not (text := await check(self._own, peer)):
            self._passed.add(peer.key)
        elif paths.is_news(agent(), round_uid):
            self._apply(facts.Alerted(NETWORK, text))

    def _checked_by(self, key: str, libraries: Sequence[str], address: str) -> None:
        self._checked.update((key, it) for it in libraries)
        self._was_checked.set()
        before, self._own = self._own, paths.detoured(self._own, libraries, address)
        for old, new in zip(before.paths, self._own.paths, strict=True):
            if new != old:
                self._detours[new.library] = new
                self._report()
                if self._has_workers:
                    self._apply(facts.Alerted(NETWORK, paths.replaced_late(before.node_name, old, new)))
                else:
                    self._warn(paths.replaced(old, new))
