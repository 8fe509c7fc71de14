"""The node's part in an agreed stop: all workers of the round stop at the same call of `rdzv.should_stop()`.

    drained, or told so by the daemon → PrepareStop → promise → StopAt → workers save their state and exit → DRAINED

The daemon collects the promises, see rendezvousd.core.rules.agreed_stop. While the workers wait for its answer,
training stands. So they go on if no daemon answers for GATE_S.

A SIGTERM usually follows the notice that a host is taken away. So the first one does not interrupt an agreed stop.
With `--rescue` it begins one.
"""

from __future__ import annotations

import math
import signal

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.facts import DrainRequested, LeaveRequested, StopMissed, StopPlanned, StopPromised
from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.agent.model import WorkerGroup
from rdzv.node.agent.orders import (
    CheckStop,
    Exit,
    LogLine,
    OpenGate,
    Order,
    PrepareStop,
    SignalWorkers,
    SpareWorkers,
    StopAt,
    Topic,
)
from rdzv.node.agent.state import Agent
from rdzv.node.agent.stop_plan import KILL_S, STEP_S
from rendezvousd.common.exit_codes import DRAINED
from rendezvousd.common.model import StopPromise, WorkerGroupPhase

GATE_S = 30.0  # without a daemon; a killed one has restarted, or another one leads, long before
SLACK_S = 5.0  # the daemon ends the grace first, and then this node
# A scheduler may send its signal to all processes of a node, one after the other. Workers get no signal from this
# launcher for this long after it has received one. By then the spawner knows whether they have it already.
ECHO_S = 0.2


def signalled(agent: Agent, number: int, now: float) -> tuple[Agent, list[Order]] | None:
    """Return the agent after a signal that begins or continues a drain. None: the signal has its usual meaning."""
    group, is_term = agent.worker_group, number == signal.SIGTERM
    saves = group is not None and group.stop_prepared and group.stop_at is None and not group.terminated
    continues = is_term and (saves or agent.drain is not None)
    is_asked = continues or number in agent.config.drain_signals
    if (is_term and agent.got_sigterm) or not (is_asked or (is_term and _may_rescue(agent))):
        return None
    fact = DrainRequested(reason=messages.got(number), grace_s=agent.config.drain_grace_s)
    if number not in agent.config.drain_signals:
        fact = replace(fact, notice_s=KILL_S)
        if agent.config.rescue:  # the same signal may have reached another node first, and begun the agreed stop
            fact = replace(fact, signal=number)
    if not is_asked and agent.away is not None:  # nothing can be saved, and the user has not chosen to wait
        fact = replace(fact, grace_s=agent.config.stop_grace_s)
    orders: list[Order] = [SpareWorkers()] if is_term else []
    if is_term and agent.drain is not None and not agent.no_processes:
        orders.append(LogLine(Topic.NEWS, messages.STILL_DRAINING))
    agent, more = drain(agent, fact, now)
    return agent, [*orders, *more]


def _may_rescue(agent: Agent) -> bool:
    """Return whether the workers may have a step to save.

    Rule "Save first": With `--rescue`, the first SIGTERM drains a node whose workers run. If they reach no agreed stop
    in time, their last saved step is rescued. The exit code is that of the signal, and a second one kills them.
    Why: A preemption is the most common end of a round, and its signal must not cost more than a crash.
    Checked in tests/node/unit/agent/test_sigterm.py.
    """
    group, config = agent.worker_group, agent.config
    if not config.rescue or config.in_process or agent.leaving_for_good or group is None or group.terminated:
        return False
    runs = group.phase is WorkerGroupPhase.RUNNING and agent.away is None
    return group.stop_at is None and (runs or bool(agent.rescue.armed))


def check_stop(agent: Agent, now: float) -> tuple[Agent, list[Order]]:
    """Ask whether the workers have reached their stop. Those that have may write a checkpoint, and are left alone."""
    at, group = stop_checked_at(agent), agent.worker_group
    if at is not None and group is not None and group.has_sigterm is False:
        passed_on = SignalWorkers(signal=int(signal.SIGTERM), after_s=0.0)
        return replace(agent, worker_group=replace(group, has_sigterm=True)), [passed_on]
    if at is None or group is None or now < at:
        return agent, []
    return replace(agent, worker_group=replace(group, stop_checked=True)), [CheckStop(group.round_uid)]


def with_deadline(group: WorkerGroup, fact: StopMissed | StopPlanned, now: float) -> WorkerGroup:
    """Note when the workers are held. Held workers cannot save, so a script's own handler has its time first."""
    if isinstance(fact, StopPlanned):
        return replace(group, hold_at=now if fact.holds else math.inf, stop_checked=False)
    if fact.has_handlers and group.has_sigterm is None:
        return replace(group, stop_checked=False, has_sigterm=False)
    return replace(group, stop_missed=True)


def stop_checked_at(agent: Agent) -> float | None:
    """Return when CheckStop is due. None: never. A training without snapshots has no plan."""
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
    """Return the Exit that the node would have without `--rescue`."""
    if agent.drain is None or not agent.drain.signal or exit_.code != DRAINED or exit_.has_failed:
        return exit_
    return replace(exit_, code=128 + agent.drain.signal, is_outcome=False)


def echo_left_s(agent: Agent, now: float) -> float:
    """Return how long a signal to the workers has to wait."""
    return 0.0 if agent.signalled_at is None else max(0.0, agent.signalled_at + ECHO_S - now)


def adopt_drain(agent: Agent, now: float) -> tuple[Agent, list[Order]]:
    """Report an operator's drain as this node's own, so that a daemon without memory learns it again."""
    wanted = agent.desired_state.drain if agent.desired_state is not None else None
    if wanted is None:
        return agent, []
    return drain(agent, DrainRequested(reason=wanted[0], grace_s=wanted[1], by_daemon=True), now)[0], []


def drain(agent: Agent, fact: DrainRequested, now: float) -> tuple[Agent, list[Order]]:
    """Return the agent that asks the daemon for an agreed stop, and leaves then. A node that no daemon has answered
    leaves at once."""
    if agent.leaving_for_good or agent.drain is not None:
        return agent, []
    if agent.desired_state is None:
        return replace(agent, leaving=LeaveRequested(signal=0, reason=fact.reason, drained=True)), []
    agent = replace(agent, drain=fact, drain_until=now + fact.grace_s)
    text = messages.draining(fact, has_step=agent.rescue.has_advanced)
    if agent.trains_plainly:  # the daemon's line follows if a checkpoint is worth a wait
        text = f"{fact.reason}: this node leaves within {min(fact.grace_s, fact.notice_s):g} s"
    return agent, [] if agent.no_processes else [LogLine(Topic.NEWS, text)]


def promised(worker_group: WorkerGroup, fact: StopPromised) -> WorkerGroup:
    """Return the worker group with what its workers have promised."""
    return replace(worker_group, promise=StopPromise(call=fact.call, refusal=fact.refusal))


def take_part(agent: Agent, now: float) -> tuple[Agent, list[Order]]:
    """Do the next step of the agreed stop that the daemon wants, if there is one."""
    group, wanted = agent.worker_group, agent.desired_state.agreed_stop if agent.desired_state is not None else None
    if group is None or wanted is None or agent.away is not None or not agent.is_current:
        return agent, []
    if agent.config.service:  # it serves until the workers that train have stopped
        return agent, []
    succeeded = group.phase is WorkerGroupPhase.SUCCEEDED  # then the order to stop was only for leftovers
    if (group.stop_at is not None and not succeeded) or agent.leaving_for_good:
        return agent, []
    if not group.stop_prepared:
        group = replace(group, stop_prepared=True)
        if group.phase is WorkerGroupPhase.RUNNING:
            # The first step may not get to its end, and the signal has had its line.
            is_in_doubt = agent.drain is not None and agent.drain.signal and not agent.rescue.has_advanced
            if is_in_doubt or agent.trains_plainly:
                return replace(agent, worker_group=group), [PrepareStop(group.round_uid)]
            told = LogLine(Topic.NEWS, messages.stop_wanted(wanted.reason), kind=LineKind.OF_JOB)
            return replace(agent, worker_group=group), [told, PrepareStop(group.round_uid)]
        starts = group.phase is WorkerGroupPhase.STARTING
        promise = StopPromise(refusal=messages.STARTING) if starts else StopPromise(call=1)
        return replace(agent, worker_group=replace(group, promise=promise)), []
    promised = group.promise.call if group.promise is not None else 0
    if not wanted.call or group.stop_call or not promised:
        return agent, []
    if wanted.call < promised:  # agreed on before the gate opened, and some workers may have passed it since
        return replace(agent, worker_group=replace(group, promise=StopPromise(refusal=messages.WENT_ON))), []
    group = replace(group, stop_call=wanted.call)
    return replace(agent, worker_group=group), [StopAt(group.round_uid, wanted.call)]


def open_gate(agent: Agent, now: float) -> tuple[Agent, list[Order]]:
    """Let workers go on that have waited too long for the daemon's answer."""
    at, group = gate_opens_at(agent), agent.worker_group
    if at is None or group is None or now < at:
        return agent, []
    return replace(agent, worker_group=replace(group, stop_prepared=False, promise=None)), [OpenGate(group.round_uid)]


def gate_opens_at(agent: Agent) -> float | None:
    """Return when workers go on without the daemon's answer. None: they do not wait for one."""
    group = agent.worker_group
    waits = group is not None and group.stop_prepared and not group.stop_call and not group.terminated
    return agent.away.since + GATE_S if waits and agent.away is not None else None


def give_up(agent: Agent, now: float) -> tuple[Agent, list[Order]]:
    """Leave without an agreement after the grace."""
    at, fact = given_up_at(agent), agent.drain
    if at is None or fact is None or now < at:
        return agent, []
    return replace(agent, leaving=LeaveRequested(signal=0, reason=fact.reason, drained=True)), []


def given_up_at(agent: Agent) -> float | None:
    """Return when a drained node leaves without an agreement. None: it is not drained, or leaves already."""
    return agent.drain_until + SLACK_S if agent.drain is not None and not agent.leaving_for_good else None
