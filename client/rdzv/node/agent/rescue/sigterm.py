"""What `--rescue` adds to a drain: a bare SIGTERM begins one, and workers that miss the agreed stop are rescued."""

from __future__ import annotations

import math
import signal

from msgspec.structs import replace

from rdzv.node.agent.facts import StopMissed, StopPlanned
from rdzv.node.agent.model import WorkerGroup
from rdzv.node.agent.orders import CheckStop, Exit, Order, SignalWorkers
from rdzv.node.agent.rescue.stop_plan import STEP_S
from rdzv.node.agent.state import Agent
from rendezvousd.common.exit_codes import DRAINED
from rendezvousd.common.model import WorkerGroupPhase


def may_rescue(agent: Agent) -> bool:
    """Return whether a SIGTERM should drain this node instead of stopping it, because its workers run under `--rescue`
    and may have a step to save.

    Rule "Save first": With `--rescue`, the first SIGTERM drains a node whose workers run. If they reach no agreed stop
    in time, their last saved step is rescued. The exit code is that of the signal, and a second one kills them.
    Why: A preemption is the most common end of a round, and its signal must not cost more than a crash.
    Checked in tests/node/unit/agent/rescue/test_sigterm.py.

    Example: Slurm preempts the job with SIGTERM. The workers finish their step and save it, and the launcher exits with
    143.
    """
    group, config = agent.worker_group, agent.config
    if not config.rescue or config.in_process or agent.leaving_for_good or group is None or group.terminated:
        return False
    runs = group.phase is WorkerGroupPhase.RUNNING and agent.away is None
    return group.stop_at is None and (runs or bool(agent.rescue.armed))


def check_stop(agent: Agent, now: float) -> tuple[Agent, list[Order]]:
    """During a drain under `--rescue`, order `CheckStop` when the workers' time to reach the agreed stop is over.

    Those that have reached it may be writing a checkpoint, and are left alone. If a script has its own handler of
    SIGTERM, pass that signal on first.
    """
    at, group = stop_checked_at(agent), agent.worker_group
    if at is not None and group is not None and group.has_sigterm is False:
        passed_on = SignalWorkers(signal=int(signal.SIGTERM), after_s=0.0)
        return replace(agent, worker_group=replace(group, has_sigterm=True)), [passed_on]
    if at is None or group is None or now < at:
        return agent, []
    return replace(agent, worker_group=replace(group, stop_checked=True)), [CheckStop(group.round_uid)]


def with_deadline(group: WorkerGroup, fact: StopMissed | StopPlanned, now: float) -> WorkerGroup:
    """Update when a drain stops waiting for the agreed stop.

    `StopPlanned` sets that time to now if its `holds` is true, and else to never. `StopMissed` ends the wait, except
    that a script with its own handler of SIGTERM first gets the signal and time to save.
    """
    if isinstance(fact, StopPlanned):
        return replace(group, hold_at=now if fact.holds else math.inf, stop_checked=False)
    if fact.has_handlers and group.has_sigterm is None:
        return replace(group, stop_checked=False, has_sigterm=False)
    return replace(group, stop_missed=True)


def stop_checked_at(agent: Agent) -> float | None:
    """Return when a drain under `--rescue` checks whether the workers have reached the agreed stop.

    None: no check is due. The plan of the stop sets that time; without snapshots, it is STEP_S after a SIGTERM.
    """
    group, fact = agent.worker_group, agent.drain
    if group is None or fact is None or not agent.rescue.armed:
        return None
    hold_at = group.hold_at
    if hold_at is None or not agent.trials.has_shards:
        hold_at = agent.drain_until - fact.grace_s + STEP_S if fact.signal else math.inf
    if hold_at == math.inf or group.stop_checked or group.stop_at is not None or group.terminated:
        return None
    return hold_at + (agent.config.stop_grace_s if group.has_sigterm else 0.0)


def with_code_of_signal(agent: Agent, exit_: Exit) -> Exit:
    """Return `exit_` with the code 128 + signal in place of DRAINED, if only `--rescue` has turned that signal into a
    drain. A scheduler then sees the same code as without `--rescue`."""
    if agent.drain is None or not agent.drain.signal or exit_.code != DRAINED or exit_.has_failed:
        return exit_
    return replace(exit_, code=128 + agent.drain.signal, is_outcome=False)
