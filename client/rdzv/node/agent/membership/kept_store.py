"""What a node without a daemon must allow for if its job has a store (Recorded end)."""

from __future__ import annotations

import math

from rdzv.node.agent.membership.state import Member


def waits_until(node: Member) -> float | None:
    """Return until when a node whose workers have ended must wait for a daemon, so that the job's `rdzv.Store()` cannot
    be taken over by a new run. None: a daemon serves it, or the job has no store that outlives a daemon.

    Rule "Recorded end": A daemon cannot distinguish launchers that have ended without it from a power cut, after which
    the same command continues the job with its store. So the launchers of such a job wait until no daemon would do
    that. If the backend keeps the job without a limit, they wait for the join timeout, and exit with 92 in place of 0.
    Why: After exit code 0, the same command would find a store of finished work, train nothing, and exit with 0 too.
    Checked in tests/node/unit/agent/membership/test_signs.py.
    """
    trouble, kept_s = node.unstored or node.away, _kept_s(node)
    if trouble is None or not kept_s:
        return None
    return trouble.since + (node.config.join_timeout_s if outlasts_wait(node) else kept_s)


def outlasts_wait(node: Member) -> bool:
    """Return whether the daemon's backend keeps the job's store without a time limit. No wait then keeps a new run of
    the same command from continuing this job."""
    return _kept_s(node) == math.inf


def _kept_s(node: Member) -> float:
    return 0.0 if node.desired_state is None else node.desired_state.work.store_kept_s
