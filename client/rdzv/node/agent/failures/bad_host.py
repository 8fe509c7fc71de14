"""What a node does if its own host is bad. rendezvousd.core.failures.bad_hosts has the verdicts."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.facts import LeaveRequested
from rdzv.node.agent.model import Waiting
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.hosts import NO_START, UNFIT, BadHost


def own_verdict(agent: Agent) -> BadHost | None:
    """Return the daemon's finding that this node's host is or may be bad. None: it has none."""
    own = (agent.config.node_name, agent.config.machine)
    return next((host for host in agent.hosts.bad if (host.node_name, host.machine) == own), None)


def cannot_start(agent: Agent) -> bool:
    verdict = own_verdict(agent)
    return verdict is not None and verdict.evidence == NO_START


def is_ready(agent: Agent) -> bool:
    """Return whether the node passes its readiness probe.

    It fails if its workers cannot start, if its host is bad and the job runs without it, or if it has no seat and fails
    a health check.
    """
    verdict = own_verdict(agent)
    is_spare = agent.desired_state is not None and bool(agent.desired_state.active_round_uid) and not agent.is_current
    if verdict is not None and (verdict.evidence == NO_START or (verdict.is_confirmed and is_spare)):
        return False
    return agent.failures.gate.is_seated or not agent.failures.gate.findings


def follow(agent: Agent, _: float) -> Step:
    """Leave the job if the daemon has found this host bad, so that a scheduler replaces it.

    Rule "Replacement": With `--bad-hosts-file`, the launcher of a bad host exits with 91 if its health check fails, or
    if its workers no longer start and its ranks have started elsewhere. It hands over its saved state first.
    Why: An exit cannot be taken back.
    Checked in tests/daemon/sim/test_bad_hosts.py.
    """
    verdict = own_verdict(agent)
    desired = agent.desired_state
    if verdict is None or desired is None or not verdict.may_exit or not agent.config.bad_hosts_file:
        return agent, []
    if agent.leaving_for_good or not agent.no_processes or not isinstance(desired.status, Waiting):
        return agent, []
    group = agent.worker_group
    # A new launcher on this host may find it repaired.
    has_fault = (
        agent.failures.gate.findings if verdict.evidence == UNFIT else group is not None and group.failed_at_start
    )
    has_only_copy = agent.holds_state or (group is not None and group.is_stranded)
    if not has_fault or (has_only_copy and not desired.active_round_uid):
        return agent, []
    return replace(agent, leaving=LeaveRequested(signal=0, reason=verdict.text)), []
