"""Why a node leaves its job: a signal, a request, or a wait that has lasted too long.

Each reason only sets `Member.leaving`. The next report then has the reason, stopping.py ends the workers, and exits.py
the launcher.
"""

from __future__ import annotations

import signal

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.facts import LeaveRequested
from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.agent.membership import drains, kept_store
from rdzv.node.agent.membership.state import Decided, M, Member
from rdzv.node.agent.orders import KillNow, LogLine, Order, SignalWorkers, Topic

# Schedulers send these to warn the script, not to end it.
PASSED_ON = (signal.SIGUSR1, signal.SIGUSR2)


def signalled(node: M, number: int, now: float, savable: drains.Savable) -> Decided[M]:
    """React to a signal: begin or continue a drain if it means one, pass SIGUSR1 and SIGUSR2 on to the workers, and
    leave the job after any other."""
    if (drained := drains.signalled(node, number, now, savable)) is not None:
        node, orders = drained
    elif number in PASSED_ON:
        orders = [SignalWorkers(signal=number, after_s=drains.ECHO_S)]
    else:
        node, orders = requested(node, LeaveRequested(signal=number, reason=messages.got(number)))
    return replace(node, signalled_at=now, got_sigterm=node.got_sigterm or number == signal.SIGTERM), orders


def requested(node: M, fact: LeaveRequested) -> Decided[M]:
    """Set `leaving`, so that the workers are stopped with their grace. A second request, such as another Ctrl-C, ends
    that grace with `KillNow`."""
    if node.leaving is not None:
        return replace(node, skips_grace=True), [KillNow()]
    if fact.signal and node.drain is not None and node.drain.signal:  # as a second signal does without --rescue
        return replace(node, leaving=fact, skips_grace=True), [KillNow()]
    logged: list[Order] = []
    if not node.no_processes:
        logged = [LogLine(Topic.NEWS, messages.leaving(fact, node.config.stop_grace_s), kind=LineKind.STOPS)]
    return replace(node, leaving=fact), logged


def give_up_daemon(node: M, now: float) -> Decided[M]:
    """Leave the job if no daemon has answered for `daemon_loss_timeout_s`."""
    at = daemon_given_up_at(node)
    if at is None or now < at:
        return node, []
    assert node.away is not None
    reason = messages.daemon_given_up(node.config.endpoints, at - node.away.since, node.away.text)
    asked = LeaveRequested(signal=0, reason=reason)
    logged: list[Order] = (
        [] if node.no_processes else [LogLine(Topic.WARN, messages.leaving(asked, node.config.stop_grace_s))]
    )
    return replace(node, leaving=asked), logged


def daemon_loss_timeout_s(node: Member) -> float | None:
    """Return how long this node goes on without a daemon before it leaves the job. None: without a limit.

    No collective ends a service. If its daemon can only be lost together with a member, its round is over by then.
    """
    config, group = node.config, node.worker_group
    has_lost_member = group is not None and group.assignment.host_seat and not config.daemon_moves
    if config.daemon_loss_timeout_s is None and config.service and has_lost_member and not node.no_processes:
        return config.join_timeout_s
    return config.daemon_loss_timeout_s


def daemon_given_up_at(node: Member) -> float | None:
    """Return when a node that has lost its daemon leaves the job. None: a daemon answers or never has, no limit is set,
    or the node has succeeded or leaves anyway."""
    timeout_s = daemon_loss_timeout_s(node)
    if timeout_s is None or node.away is None or node.desired_state is None or node.leaving_for_good or node.succeeded:
        return None
    return node.away.since + timeout_s


def give_up_waiting(node: M, now: float) -> Decided[M]:
    """Leave the job if this node has been a spare for `spare_timeout_s`."""
    at = spare_until(node)
    if at is None or now < at:
        return node, []
    assert node.desired_state is not None
    assert node.config.spare_timeout_s is not None
    reason = messages.spare_given_up(node.config.spare_timeout_s, node.desired_state.explain)
    return replace(node, leaving=LeaveRequested(signal=0, reason=reason)), []


def spare_until(node: Member) -> float | None:
    """Return when a spare leaves. None: this node is no spare, or has no limit."""
    if node.spare_since is None or node.config.spare_timeout_s is None or node.leaving_for_good:
        return None
    return node.spare_since + node.config.spare_timeout_s


def give_up_barrier(node: M, now: float) -> Decided[M]:
    """Leave the job with success if this node's workers have succeeded, and the other nodes still run after
    `--exit-barrier-timeout`. The daemon keeps that success."""
    at = barrier_until(node)
    if at is None or now < at:
        return node, []
    reason = messages.barrier_given_up(at - node.idle_at)
    return replace(node, leaving=LeaveRequested(signal=0, reason=reason, succeeded=True)), []


def barrier_until(node: Member) -> float | None:
    timeout_s = node.config.exit_barrier_timeout_s
    if timeout_s is None or not node.succeeded or not node.no_processes or node.leaving_for_good:
        return None
    return node.idle_at + timeout_s if kept_store.waits_until(node) is None else None
