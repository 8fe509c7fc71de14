"""Keep the decisions of operators for the next daemon, and say if this launcher undoes one."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.model import DesiredState, Ended, Removed
from rdzv.node.agent.orders import LogLine, Order, Topic
from rdzv.node.agent.state import Agent


def received(agent: Agent, desired: DesiredState) -> tuple[Agent, list[Order]]:
    """Call this before the agent has the watermark of this desired state."""
    decisions = desired.work.decisions
    is_other_job = bool(desired.job_uid) and desired.job_uid != agent.watermark.job_uid
    if is_other_job or (decisions != agent.decisions and decisions.number >= agent.decisions.number):
        agent = replace(agent, decisions=decisions)
    if not is_other_job or isinstance(desired.status, Ended | Removed):
        return agent, []
    texts = [
        f"this node joins again, although it was removed by {removal.text}; rdzvctl cordon keeps a host out"
        for removal in decisions.removals
        if removal.node_name == agent.config.node_name
    ]
    if decisions.closed:
        texts.append(f"this is a new job, after {decisions.closed}")
    return agent, [LogLine(Topic.WARN, text) for text in texts]
