"""Keep the decisions of operators for the next daemon, and say if this launcher undoes one."""

from __future__ import annotations

from rdzv.node.agent.model import DesiredState, Ended, Removed
from rdzv.node.agent.orders import LogLine, Topic
from rdzv.node.agent.state import Agent, Step


def received(agent: Agent, desired: DesiredState) -> Step:
    """Keep the newest decisions of operators, so that the node can return them to a daemon without memory.

    On joining a job, warn if an operator has removed this node from it, or has closed the job before it.
    """
    decisions = desired.work.decisions
    is_other_job = agent.is_other_job(desired)
    if is_other_job or (
        decisions != agent.remembered.decisions and decisions.number >= agent.remembered.decisions.number
    ):
        agent = agent.with_remembered(decisions=decisions)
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
