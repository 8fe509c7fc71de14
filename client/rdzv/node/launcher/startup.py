"""Follow the start of this node's workers: time its phases, and pass the agent's wishes on to the zygote."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec.structs import replace

from rdzv.compat import debug_log
from rdzv.node import messages
from rdzv.node.agent import facts
from rdzv.node.agent.model import Startup, Waiting, WorkerGroup
from rdzv.node.cli.first_fork import SafeImports
from rdzv.node.processes.facts import Learning, PreloadRefused, SlowImport, WorkerImported, ZygoteEnded
from rendezvousd.common.model import Resumed, WaitReason

if TYPE_CHECKING:
    from rdzv.node.agent.state import Agent
    from rdzv.node.launcher.rescues import Rescues
    from rdzv.node.launcher.watch.pages import Pages
    from rdzv.node.launcher.workers import Workers
    from rdzv.node.processes.supervisor import Supervisor

# A node that has waited this long without a running round also learns. Most first rounds form sooner.
GATHERING_S = 5.0
NEW_START_S = 20.0  # the start of workers that are no forks is over by then, if they show no step


@dataclass(slots=True)
class _Round:
    """The instants of one round on this node, by the loop's clock."""

    uid: str
    number: int
    stop_s: float | None  # of the round before
    rendezvous_s: float | None
    assigned_at: float
    started_at: float | None = None
    imports_s: float | None = None
    broke_at: float | None = None
    gone_at: float | None = None


class StartupWatch:
    def __init__(
        self, apply: Callable[[facts.Fact], None], warn: Callable[[str], None], safe_imports: SafeImports
    ) -> None:
        self._apply, self._warn = apply, warn
        self._learns_early = safe_imports is not SafeImports.TORCH  # the first round would get the learned modules
        self._now = asyncio.get_running_loop().time
        self._learning = Learning(state="off")
        self._round: _Round | None = None
        self._waits_since: float | None = None
        self._reads_source = self._has_fallen_back = self._has_compile_cache = False

    def add(self, fact: Learning | WorkerImported | ZygoteEnded | PreloadRefused | SlowImport) -> None:
        if isinstance(fact, ZygoteEnded):
            if not fact.missing:
                self._warn(messages.no_zygote(fact.text))
        elif isinstance(fact, SlowImport) and self._round is None:  # no worker waits on a node without a seat
            debug_log.detail(f"import {fact.name} is slow")
        elif isinstance(fact, PreloadRefused | SlowImport):
            self._warn(messages.preload(fact))
        elif isinstance(fact, Learning):
            self._learning = fact
            self._apply(facts.ZygoteLearns(fact.state == "learning"))
        elif (it := self._round) is not None and it.uid == fact.round_uid and fact.began_at >= it.assigned_at:
            it.started_at = max(it.started_at or 0.0, fact.began_at)
            it.imports_s = max(it.imports_s or 0.0, fact.seconds)

    def follow(self, agent: Agent, supervisor: Supervisor, workers: Workers | None) -> None:
        """Call this after each step of the agent."""
        if agent.preload.learned_imports.has_fallen_back != self._has_fallen_back:
            self._has_fallen_back = not self._has_fallen_back
            supervisor.fall_back(is_on=self._has_fallen_back)
        self._has_compile_cache = bool(agent.config.compile_cache)
        desired = agent.desired_state
        if agent.worker_group is not None:
            self._time(agent.worker_group)
            if not self._reads_source and workers is not None and self._has_started_new(agent.worker_group, workers):
                self._reads_source = True
                supervisor.learn_from_source(workers.hooks())
        elif not self._reads_source and desired is not None and isinstance(desired.status, Waiting):
            self._waits_since = self._waits_since or self._now()
            if desired.status.reason in (WaitReason.SPARE, WaitReason.GROWING) or (
                self._learns_early and self._now() >= self._waits_since + GATHERING_S
            ):
                self._reads_source = True
                supervisor.learn_from_source(workers.hooks() if workers is not None else ())

    def _has_started_new(self, group: WorkerGroup, workers: Workers) -> bool:
        """Return whether workers that are no forks have got past their start, which learning must not slow down."""
        if not workers.has_shown_settings or group.started_at is None:
            return False
        return workers.pages.first_step_at() is not None or self._now() >= group.started_at + NEW_START_S

    def _time(self, group: WorkerGroup) -> None:
        now, it = self._now(), self._round
        if it is None or it.uid != group.round_uid:
            stop_s = rendezvous_s = None
            if it is not None and it.gone_at is not None and it.number + 1 == group.assignment.round:
                stop_s, rendezvous_s = it.gone_at - (it.broke_at or it.gone_at), now - it.gone_at
            it = self._round = _Round(group.round_uid, group.assignment.round, stop_s, rendezvous_s, now)
        it.started_at = it.started_at or group.started_at
        if it.broke_at is None and group.stop_at is not None:
            it.broke_at = min([group.stop_at, *(failure.ended_at for failure in group.failures)])
        if it.gone_at is None and group.terminated:
            it.gone_at = now

    def report(self, pages: Pages, rescues: Rescues) -> Startup:
        """Return what is known so far."""
        first_step_at = pages.first_step_at()
        phases: dict[str, float | None] = {}
        if (it := self._round) is not None:
            phases = {"stop": it.stop_s, "rendezvous": it.rendezvous_s, "imports": it.imports_s}
            if it.started_at is not None:
                phases["start"] = it.started_at - it.assigned_at
            if it.started_at is not None and first_step_at is not None and first_step_at >= it.assigned_at:
                script_s = first_step_at - it.started_at
                phases["imports"] = None if it.imports_s is None else min(it.imports_s, script_s)
                phases["first_step"] = script_s - (phases["imports"] or 0.0)
        tally = pages.tally() if "first_step" in phases else None
        return Startup(
            compiled_s=0.0 if tally is None else tally.compiled_s,
            has_compile_cache=self._has_compile_cache,
            round=it.number if it is not None else 0,
            phases={name: round(max(0.0, seconds), 3) for name, seconds in phases.items() if seconds is not None},
            learning=self._learning.state,
            not_preloaded=self._learning.not_preloaded,
            resumed=Resumed() if it is None else _resumed(it.uid, pages, rescues),
        )


def _resumed(round_uid: str, pages: Pages, rescues: Rescues) -> Resumed:
    """A script that loads its own checkpoint shows the step only by the first one that it reports."""
    resumed = rescues.resumed(round_uid)
    step, _ = pages.began_after(round_uid) or (0, 0)
    return replace(resumed, step=resumed.step or step)
