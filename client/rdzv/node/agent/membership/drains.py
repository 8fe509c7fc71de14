"""The node's part in an agreed stop: all workers of the round stop at the same call of `rdzv.should_stop()`.

    drained, or told so by the daemon → PrepareStop → promise → StopAt → workers save their state and exit → DRAINED

The daemon collects the promises, see rendezvousd.core.scaling.drains. While the workers wait for its answer,
training stands. So they go on if no daemon answers for GATE_S.

A SIGTERM usually follows the notice that a host is taken away. So the first one does not interrupt an agreed stop.
With `--rescue` it begins one.
"""

from __future__ import annotations

import signal

from msgspec import Struct
from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.facts import DrainRequested, LeaveRequested, StopPromised
from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.agent.membership.state import Decided, M, Member
from rdzv.node.agent.model import KILL_S, WorkerGroup
from rdzv.node.agent.orders import LogLine, OpenGate, Order, PrepareStop, SpareWorkers, StopAt, Topic
from rendezvousd.common.model import StopPromise, WorkerGroupPhase

GATE_S = 30.0  # without a daemon; a killed one has restarted, or another one leads, long before
SLACK_S = 5.0  # the daemon ends the grace first, and then this node
# A scheduler may send its signal to all processes of a node, one after the other. Workers get no signal from this
# launcher for this long after it has received one. By then the spawner knows whether they have it already.
ECHO_S = 0.2


class Savable(Struct, frozen=True, kw_only=True):
    """What the node's workers could save in a drain. It decides whether SIGTERM begins one, and what is printed."""

    may_rescue: bool  # under --rescue, they may have a step to save
    has_step: bool  # they have made a new step under --rescue
    is_plain: bool  # only the script's own checkpoints keep their state


def signalled(node: M, number: int, now: float, savable: Savable) -> Decided[M] | None:
    """Begin or continue a drain if the signal `number` means one: it is in `--drain-signals`, or it is the first
    SIGTERM during an agreed stop or under `--rescue`. None: it does not, and has its usual meaning."""
    group, is_term = node.worker_group, number == signal.SIGTERM
    saves = group is not None and group.stop_prepared and group.stop_at is None and not group.terminated
    continues = is_term and (saves or node.drain is not None)
    is_asked = continues or number in node.config.drain_signals
    if (is_term and node.got_sigterm) or not (is_asked or (is_term and savable.may_rescue)):
        return None
    fact = DrainRequested(reason=messages.got(number), grace_s=node.config.drain_grace_s)
    if number not in node.config.drain_signals:
        fact = replace(fact, notice_s=KILL_S)
        if node.config.rescue:  # the same signal may have reached another node first, and begun the agreed stop
            fact = replace(fact, signal=number)
    if not is_asked and node.away is not None:  # nothing can be saved, and the user has not chosen to wait
        fact = replace(fact, grace_s=node.config.stop_grace_s)
    orders: list[Order] = [SpareWorkers()] if is_term else []
    if is_term and node.drain is not None and not node.no_processes:
        orders.append(LogLine(Topic.NEWS, messages.STILL_DRAINING))
    node, more = drain(node, fact, now, savable)
    return node, [*orders, *more]


def echo_left_s(node: Member, now: float) -> float:
    """Return how long a signal to the workers must wait, until ECHO_S after this launcher's own last signal.

    A scheduler may be sending the same signal to the workers, and they must not get it twice.
    """
    return 0.0 if node.signalled_at is None else max(0.0, node.signalled_at + ECHO_S - now)


def adopt_drain(node: M, now: float) -> Decided[M]:
    """Copy an operator's drain from the desired state into `node.drain`. The node then reports it as its own, so a
    daemon without memory learns it again."""
    wanted = node.desired_state.drain if node.desired_state is not None else None
    if wanted is None:
        return node, []
    reason, grace_s = wanted
    return _with_drain(node, DrainRequested(reason=reason, grace_s=grace_s, by_daemon=True), now), []


def drain(node: M, fact: DrainRequested, now: float, savable: Savable) -> Decided[M]:
    """Begin to drain this node, and print what happens to its workers. A second request changes nothing."""
    was_drained, node = node.drain is not None, _with_drain(node, fact, now)
    if was_drained or node.drain is None or node.no_processes:
        return node, []
    text = messages.draining(fact, has_step=savable.has_step)
    if savable.is_plain:  # the daemon's line follows if a checkpoint is worth a wait
        text = f"{fact.reason}: this node leaves within {min(fact.grace_s, fact.notice_s):g} s"
    return node, [LogLine(Topic.NEWS, text)]


def _with_drain(node: M, fact: DrainRequested, now: float) -> M:
    """Set `drain`, so that the next report asks the daemon for an agreed stop. A node that no daemon has answered yet
    leaves at once instead."""
    if node.leaving_for_good or node.drain is not None:
        return node
    if node.desired_state is None:
        return replace(node, leaving=LeaveRequested(signal=0, reason=fact.reason, drained=True))
    return replace(node, drain=fact, drain_until=now + fact.grace_s)


def promised(worker_group: WorkerGroup, fact: StopPromised) -> WorkerGroup:
    """Store the workers' reply to `PrepareStop` as `promise`, for the next report: the call of should_stop() at which
    they can stop, or why they cannot."""
    return replace(worker_group, promise=StopPromise(call=fact.call, refusal=fact.refusal))


def take_part(node: M, savable: Savable) -> Decided[M]:
    """Do this node's next step in the agreed stop that the daemon wants.

    First ask the workers for a promise with `PrepareStop`. When the daemon has chosen the call, pass it on with
    `StopAt`.

    Example: this node promises call 41 of should_stop(), and another one call 42. The daemon chooses 42, and all
    workers save and exit there.
    """
    group, wanted = node.worker_group, node.desired_state.agreed_stop if node.desired_state is not None else None
    if group is None or wanted is None or node.away is not None or not node.is_current:
        return node, []
    if node.config.service:  # it serves until the workers that train have stopped
        return node, []
    succeeded = group.phase is WorkerGroupPhase.SUCCEEDED  # then the order to stop was only for leftovers
    if (group.stop_at is not None and not succeeded) or node.leaving_for_good:
        return node, []
    if not group.stop_prepared:
        group = replace(group, stop_prepared=True)
        if group.phase is WorkerGroupPhase.RUNNING:
            # The first step may not get to its end, and the signal has had its line.
            is_in_doubt = node.drain is not None and node.drain.signal and not savable.has_step
            if is_in_doubt or savable.is_plain:
                return replace(node, worker_group=group), [PrepareStop(group.round_uid)]
            told = LogLine(Topic.NEWS, messages.stop_wanted(wanted.reason), kind=LineKind.OF_JOB)
            return replace(node, worker_group=group), [told, PrepareStop(group.round_uid)]
        starts = group.phase is WorkerGroupPhase.STARTING
        promise = StopPromise(refusal=messages.STARTING) if starts else StopPromise(call=1)
        return replace(node, worker_group=replace(group, promise=promise)), []
    promised = group.promise.call if group.promise is not None else 0
    if not wanted.call or group.stop_call or not promised:
        return node, []
    if wanted.call < promised:  # agreed on before the gate opened, and some workers may have passed it since
        return replace(node, worker_group=replace(group, promise=StopPromise(refusal=messages.WENT_ON))), []
    group = replace(group, stop_call=wanted.call)
    return replace(node, worker_group=group), [StopAt(group.round_uid, wanted.call)]


def open_gate(node: M, now: float) -> Decided[M]:
    """Order `OpenGate`, and withdraw the promise, if the workers have waited GATE_S for an agreed stop while no daemon
    answers. They then train on."""
    at, group = gate_opens_at(node), node.worker_group
    if at is None or group is None or now < at:
        return node, []
    return replace(node, worker_group=replace(group, stop_prepared=False, promise=None)), [OpenGate(group.round_uid)]


def gate_opens_at(node: Member) -> float | None:
    """Return when workers that wait for an agreed stop train on, which is GATE_S after the loss of the daemon. None:
    they do not wait, or the daemon answers."""
    group = node.worker_group
    waits = group is not None and group.stop_prepared and not group.stop_call and not group.terminated
    return node.away.since + GATE_S if waits and node.away is not None else None


def give_up(node: M, now: float) -> Decided[M]:
    """Make a drained node leave without an agreed stop, once the grace of its drain and SLACK_S have passed."""
    at, fact = given_up_at(node), node.drain
    if at is None or fact is None or now < at:
        return node, []
    return replace(node, leaving=LeaveRequested(signal=0, reason=fact.reason, drained=True)), []


def given_up_at(node: Member) -> float | None:
    """Return when a drained node leaves without an agreement. None: it is not drained, or leaves already."""
    return node.drain_until + SLACK_S if node.drain is not None and not node.leaving_for_good else None
