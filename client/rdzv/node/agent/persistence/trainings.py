"""The node's copy of the job's trainings. See Trainings in rendezvousd.core.rescue.trainings."""

from __future__ import annotations

from collections.abc import Iterable

from rdzv.node.agent.model import DesiredState
from rdzv.node.agent.state import Agent
from rendezvousd.common.trainings import remember


def used(agent: Agent, trainings: Iterable[str]) -> Agent:
    """Add paths at which workers keep rescues to `remembered.trainings`, so that the node reports them to the
    daemon."""
    return agent.with_remembered(trainings=remember(agent.remembered.trainings, trainings))


def received(agent: Agent, old: DesiredState | None, new: DesiredState) -> Agent:
    """Replace the node's list of trainings with that of the reply `new`, so that all nodes have one order, and append
    those that the daemon has not received yet. `old`: the reply before."""
    if new.work.trainings == agent.remembered.trainings:
        return agent
    # Otherwise the node would report again what has given way, and the list would never come to rest.
    had = old.work.trainings if old is not None and (old.term, old.job_uid) == (new.term, new.job_uid) else ()
    return agent.with_remembered(
        trainings=remember(new.work.trainings, (it for it in agent.remembered.trainings if it not in had))
    )
