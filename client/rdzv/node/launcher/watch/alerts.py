"""Report what the user must know of this node's workers: a long quiet time, their speeds, lost steps and NaN."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial

from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import facts
from rdzv.node.agent.diagnosis.alert_watch import POLL_S, AlertWatch
from rdzv.node.agent.model import WorkerGroup
from rdzv.node.agent.state import Agent
from rdzv.node.agent.work import lost_steps
from rdzv.node.agent.work.lost_steps import OptimizerCount
from rdzv.node.cli.options import Options
from rdzv.node.launcher.watch import service_state
from rdzv.node.launcher.watch.pages import Pages
from rdzv.node.launcher.watch.sampler import SignSampler
from rdzv.node.launcher.watch.speeds import SpeedWindows
from rdzv.page.layout import Word
from rendezvousd.common.alert_kinds import LOST_STEPS, NO_FIRST_STEP, SERVICE_STATE, STALL, WAIT, WEIGHTS
from rendezvousd.common.checkpoints import Checkpoint, Checkpoints

FIRST_NODE_S = 3 * POLL_S  # the other nodes wait this long for its line about lost steps
# It names no rank and no step, so that the alerts of all nodes are one.
NAN_WEIGHTS = "the weights have become NaN; the job trains on, and its next checkpoints will have them"


class TrainingAlerts:
    """Turns the samples of a node that trains into facts. The launcher's WorkerWatcher calls it."""

    def __init__(
        self, options: Options, pages: Pages, sampler: SignSampler, apply: Callable[[facts.Fact], None]
    ) -> None:
        self._options = options
        self._pages = pages
        self._sampler = sampler
        self._apply = apply
        services = " or ".join(need.service for need in options.needs)
        self._watch = AlertWatch(after_s=options.warn_after_s, limits=options.hang_limits, services=services)
        self._speeds = SpeedWindows(sampler.pids)
        self._round_uid = ""
        self._counts_before: tuple[OptimizerCount, ...] = ()  # of the last round that has had some
        self._newest: Checkpoint | None = None  # before this round
        self._lost_at: float | None = None  # when this round was first seen to have lost steps

    def poll(self, agent: Agent, group: WorkerGroup, now: float) -> None:
        """Report what is new in a running round. `now` is in seconds of any monotonic clock."""
        watch = self._watch
        if group.round_uid != self._round_uid:
            self._begin_round(group, now)
        sample = self._sampler.sample(group.ended, is_left=agent.has_finished_peer, is_stalled=watch.stall is not None)
        last_alert = next(
            (alert for alert in reversed(agent.diagnosis.alerts_printed) if alert.kind in (STALL, WAIT)), None
        )
        watch.update(sample, now, alert=last_alert)
        if watch.take_look():
            self._sampler.look()
        if watch.quiet != group.vitals.quiet:
            self._apply(facts.Measured(group.round_uid, watch.quiet))
        if watch.stall != group.vitals.stall:
            self._apply(facts.Measured(group.round_uid, facts.Stalled(watch.stall)))
        first_rank = group.assignment.first_rank
        if not group.ended and (speeds := self._speeds.poll(self._pages.of_workers, first_rank, now)):
            self._apply(facts.Measured(group.round_uid, speeds))
        self._report_nan()
        if text := self._lost_steps(agent, group):
            self._lost_at = self._lost_at or now
            if first_rank == 0 or now >= self._lost_at + FIRST_NODE_S:
                self._apply(facts.Alerted(LOST_STEPS, text))

    def _begin_round(self, group: WorkerGroup, now: float) -> None:
        options = self._options
        self._round_uid = group.round_uid
        self._lost_at = None
        is_asked = options.rescue or options.reports_steps or options.hang_limits.start_s is not None
        has_trainer = bool(options.needs) and options.counts_steps and options.is_source
        has_peers = group.assignment.world_size > 1
        self._watch.begin_round(expects_steps=is_asked or has_trainer or bool(group.after_step), has_peers=has_peers)
        self._sampler.begin_round(has_peers=has_peers)
        self._speeds.begin_round(now)

    def end_round(self, agent: Agent, group: WorkerGroup) -> None:
        """Note how far the workers have come. A round may have been shorter than the time between two polls."""
        self._report_nan()
        if text := self._lost_steps(agent, group):
            self._apply(facts.Alerted(LOST_STEPS, text))
        if (counts := self._pages.optimizer_counts()) or self._pages.has_trained():
            self._counts_before = counts

    def _report_nan(self) -> None:
        if self._pages.any_has(Word.HAS_NAN):
            self._apply(facts.Alerted(WEIGHTS, NAN_WEIGHTS))

    def _lost_steps(self, agent: Agent, group: WorkerGroup) -> str:
        """Steps that are reported, also by --rescue, have their own line (Going back)."""
        if self._options.rescue or group.after_step is not None:
            return ""
        number = group.assignment.round
        earlier = tuple(saved for saved in agent.remembered.checkpoints.saved if saved.round < number)
        self._newest = Checkpoints(saved=earlier).newest or self._newest
        if agent.remembered.checkpoints.opened_round == number:
            return ""
        saved_step = None if self._newest is None else self._newest.step
        return lost_steps.alert(
            number,
            self._counts_before,
            self._pages.optimizer_counts(),
            saved_step,
            has_resume_args=bool(self._options.resume_args),
        )


class ServiceAlerts:
    """Adds the state of a service to an alert about trainers that stand still, once in a round."""

    def __init__(
        self,
        pids: Callable[[], Mapping[int, int]],
        last_lines: Callable[[], list[str]],
        apply: Callable[[facts.Fact], None],
    ) -> None:
        self._pids = pids
        self._last_lines = last_lines
        self._apply = apply
        self._round_uid = ""  # of the last description
        self._describing: asyncio.Task[None] | None = None

    def poll(self, agent: Agent, group: WorkerGroup, _now: float) -> None:
        kinds = {alert.kind for alert in agent.diagnosis.alerts_printed if alert.round == group.assignment.round}
        if self._round_uid != group.round_uid and kinds & {NO_FIRST_STEP, STALL, WAIT}:
            self._round_uid = group.round_uid
            name = f"service {group.assignment.service} on {agent.config.node_name}"
            self._describing = asyncio.create_task(self._describe(name))

    async def _describe(self, name: str) -> None:
        describe = partial(service_state.describe, name, list(self._pids().values()), self._last_lines())
        self._apply(facts.Alerted(SERVICE_STATE, await run_blocking(describe, within_s=None)))

    def end_round(self, _agent: Agent, _group: WorkerGroup) -> None:
        """A service makes no steps that it could lose."""
