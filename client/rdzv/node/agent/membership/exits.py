"""When a launcher without processes exits, and with which code."""

from __future__ import annotations

from rdzv.node.agent import messages
from rdzv.node.agent.membership import kept_store, signs
from rdzv.node.agent.membership.state import Member
from rdzv.node.agent.model import Ended, Removed
from rdzv.node.agent.orders import Exit
from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN, DRAINED, RUN_AGAIN, USAGE
from rendezvousd.common.model import Outcome

STORE_GIVE_UP_S = 30.0  # after failing this long to open a bootstrap store, something is wrong with the host
# A node that knows of the job's success waits this long for a daemon, so that no spare runs the script again. This
# covers a failover, and a restart with its recovery window.
SUCCESS_WAIT_S = 60.0
# For the daemon to receive that this node leaves. A broken stream would take about as long to notice.
LAST_REPORT_S = 1.0


def due_exit(node: Member, now: float, *, is_bad_host: bool) -> Exit | None:
    """Return the `Exit` of a node without processes, with its code and last line.

    None: it must stay. It exits when the job has ended or removed it, when it is refused or leaves, or when it has
    waited too long for a store or a daemon. `is_bad_host`: the daemon suspects its host.
    """
    over, trouble = node.final_status, node.trouble
    if isinstance(over, Removed):
        text = messages.removed(over) if node.drain is None or node.drain.by_daemon else messages.left(node.drain)
        return Exit(code=over.exit_code, text=text)
    if isinstance(over, Ended):
        if over.may_exit or node.leaving is not None or now >= node.final_status_at + node.lease_s:
            code = 0 if over.outcome is Outcome.SUCCEEDED else over.exit_code or 1
            failed = over.outcome is Outcome.FAILED
            return Exit(code=code, text=messages.ended(over), is_outcome=True, has_failed=failed, cause=over.cause)
        return None
    if node.refused:
        return Exit(code=USAGE, text=node.refused)
    if node.leaving is not None:
        code = 128 + node.leaving.signal if node.leaving.signal else DRAINED if node.leaving.drained else RUN_AGAIN
        code = 0 if node.leaving.succeeded else USAGE if node.leaving.refused else code
        is_bad_host = is_bad_host and code == RUN_AGAIN
        return Exit(code=code, text=messages.left(node.leaving), is_bad_host=is_bad_host, flush_s=LAST_REPORT_S)
    if trouble is not None and node.offer is None and now >= trouble.since + STORE_GIVE_UP_S:
        return Exit(code=RUN_AGAIN, text=messages.store_given_up(trouble.text, STORE_GIVE_UP_S), flush_s=LAST_REPORT_S)
    until = gives_up_at(node)
    return None if until is None or now < until else _give_up(node, now)


def _give_up(node: Member, now: float) -> Exit:
    """Return the `Exit` of a node that has waited in vain for a daemon, or for its daemon to store a change."""
    if node.succeeded:
        return _end_without_daemon(node, now)
    if _has_lost_host(node):
        assert node.desired_state is not None
        return Exit(code=RUN_AGAIN, text=messages.host_is_gone(node.desired_state.hosted_by), has_failed=True)
    if node.unstored is not None:
        return messages.nothing_stored(node.config.join_timeout_s, node.unstored.text, node.worker_group)
    assert node.away is not None
    return messages.no_daemon_found(
        node.config.endpoints, node.config.join_timeout_s, node.away.text, node.worker_group
    )


def _end_without_daemon(node: Member, now: float) -> Exit:
    """Return the `Exit` of a node whose workers have succeeded, when no daemon has confirmed the job's outcome.

    Rule "Known success": Without a daemon, a launcher exits with 0 only if it is the only member, or all members have
    reported their success to the first node, or under `--exit-barrier-timeout`.
    Why: Rank 0 may have died while it wrote the model, and one node's exit code can complete a scheduler's job.
    Checked in tests/node/unit/agent/membership/test_signs.py.

    Example: the daemon is gone, and this node has succeeded while the other one has not reported so. This node exits
    with RUN_AGAIN, and not with 0.
    """
    trouble = "" if node.unstored is None else node.unstored.text
    if not _knows_success(node) and node.config.exit_barrier_timeout_s is None:
        return Exit(code=RUN_AGAIN, text=messages.outcome_unknown(node.config.join_timeout_s, trouble))
    lost = node.unstored or node.away
    assert lost is not None
    waited_s = success_wait_s(node) if kept_store.waits_until(node) is None else now - lost.since
    if kept_store.outlasts_wait(node):
        return Exit(code=DO_NOT_RUN_AGAIN, text=messages.success_not_recorded(waited_s, trouble))
    if _knows_success(node):
        return Exit(code=0, text=messages.succeeded_without_daemon(waited_s, trouble), is_outcome=True)
    return Exit(code=0, text=messages.succeeded_alone(waited_s, trouble))


def _knows_success(node: Member) -> bool:
    assert node.worker_group is not None
    return node.worker_group.assignment.group_size == 1 or signs.lingers_until(node) is not None


def gives_up_at(node: Member) -> float | None:
    """Return when a node without processes exits because no daemon answers, or because its daemon stores nothing. None:
    its daemon works, or it still has processes."""
    trouble = node.unstored or node.away
    if trouble is None or not node.no_processes:
        return None
    since = max(trouble.since, node.idle_at)
    store_until = kept_store.waits_until(node) or 0.0
    if _has_lost_host(node):
        return max(trouble.since + node.lease_s, node.idle_at)
    if not node.succeeded:
        has_failed = node.worker_group is not None and bool(node.worker_group.failures)
        return max(since + node.config.join_timeout_s, store_until if has_failed else 0.0)
    if _knows_success(node) or node.config.exit_barrier_timeout_s is not None:
        return max(since + success_wait_s(node), signs.lingers_until(node) or 0.0, store_until)
    return max(since, node.signs.at if node.away is not None else 0.0) + node.config.join_timeout_s


def _has_lost_host(node: Member) -> bool:
    """Return whether a job without fault tolerance is over, because this node's workers have ended without a success,
    and the daemon has gone with another member."""
    config, group, desired = node.config, node.worker_group, node.desired_state
    if not config.ends_with_loss or config.daemon_moves or node.away is None or node.succeeded:
        return False
    if desired is None or ((steered := desired.work.decisions.steered) is not None and steered.asks_for_tolerance):
        return False
    return desired.hosted_by not in ("", config.node_name) and group is not None and bool(group.assignment.host_seat)


def success_wait_s(node: Member) -> float:
    """Return how long a node that knows of the job's success waits for a daemon to record it: SUCCESS_WAIT_S.

    It is 0 if this node was the only member and the daemon has left for good with another node.
    """
    assert node.worker_group is not None
    hosted = node.desired_state is not None and node.desired_state.hosted_by not in ("", node.config.node_name)
    return (
        0.0
        if hosted
        and node.away is not None
        and not node.config.daemon_moves
        and node.worker_group.assignment.group_size == 1
        else SUCCESS_WAIT_S
    )
