"""The node's part in running one program in a round. See rendezvousd.core.rules.programs."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.facts import ScriptRead
from rdzv.node.agent.orders import LogLine, Order, Topic
from rdzv.node.agent.state import Agent
from rendezvousd.common.model import WorkerGroupPhase

Step = tuple[Agent, list[Order]]


def read(agent: Agent, fact: ScriptRead) -> Agent:
    return agent if agent.program is None else replace(agent, program=replace(agent.program, content=fact.content))


def is_compared(agent: Agent) -> bool:
    """Return whether the daemon needs the script as it is now."""
    desired = agent.desired_state
    return agent.offer is not None or (desired is not None and desired.work.compares_scripts)


def follow(agent: Agent) -> Step:
    """Keep what a new round says of the members' arguments, and start no workers of another script."""
    program, group = agent.program, agent.worker_group
    if program is None or group is None or group.phase is not WorkerGroupPhase.STARTING or group.has_other_script:
        return agent, []
    seat = group.assignment
    if program.is_agreed != (agent.config.role in seat.alike_roles):
        agent = replace(agent, program=replace(program, is_agreed=not program.is_agreed))
    if program.is_free or seat.group_size == 1 or not seat.scripts or program.content in ("", *seat.scripts):
        return agent, []
    line = LogLine(Topic.WARN, messages.script_changed(program.name))
    return replace(agent, worker_group=replace(group, has_other_script=True)), [line]


def without_forks(agent: Agent, late_round: int) -> Step:
    """Return the agent that knows of a round in which a setting of the script came too late. 0: there was none.

    Rule "No late settings": A forked worker that cannot apply a setting of its script ends, without using a restart.
    From then on, all workers of the job start as new processes.
    Why: It would compute other numbers than `python script.py`.
    Checked in tests/node/unit/agent/test_program.py.
    """
    if late_round <= agent.late_round:
        return agent, []
    lines: list[Order] = [] if agent.late_round else [LogLine(Topic.WARN, messages.no_more_forks())]
    return replace(agent, late_round=late_round), lines
