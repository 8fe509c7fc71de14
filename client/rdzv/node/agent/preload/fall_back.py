"""Turn off a measure that speeds up the start, when it may have caused a failure."""

from __future__ import annotations

from rdzv.node.agent import messages
from rdzv.node.agent.orders import LogLine, Order, Topic
from rdzv.node.agent.preload.taken_files import WITHOUT_FILES
from rdzv.node.agent.state import Agent, Step


def without_learned_imports(agent: Agent, _: float) -> Step:
    """Turn learned imports off after a root cause that they may have produced, or on again if the same failure has also
    come without them. Print each change."""
    old = agent.preload.learned_imports
    new = old.after_cause(agent.desired_state.cause if agent.desired_state is not None else None)
    if new == old or new.last is None or agent.remembered.late_round:
        return agent, []
    text = messages.fell_back(new.last) if new.has_fallen_back else messages.learns_again()
    has_changed = new.has_fallen_back != old.has_fallen_back
    return agent.with_preload(learned_imports=new), [LogLine(Topic.WARN, text)] if has_changed else []


def without_taken_files(agent: Agent, _: float) -> Step:
    """Stop using files of `--compile-cache`, and warn, if a round with them has broken before its first step."""
    if agent.desired_state is None or agent.worker_group is None or agent.is_current:
        return agent, []  # the cause belongs to a round before this node's workers
    files = agent.preload.taken_files.after_cause(agent.desired_state.cause)
    if files == agent.preload.taken_files or agent.worker_group.assignment.round == agent.remembered.late_round:
        return agent, []
    return agent.with_preload(taken_files=files), [LogLine(Topic.WARN, WITHOUT_FILES)]


def without_forks(agent: Agent, late_round: int) -> Step:
    """Record that a forked worker could not apply a setting of its script in round `late_round`, and warn the first
    time. All later workers start as new processes. A `late_round` of 0 changes nothing.

    Rule "No late settings": A forked worker that cannot apply a setting of its script ends, without using a restart.
    From then on, all workers of the job start as new processes.
    Why: It would compute other numbers than `python script.py`.
    Checked in tests/node/unit/agent/membership/test_program.py.
    """
    if late_round <= agent.remembered.late_round:
        return agent, []
    lines: list[Order] = [] if agent.remembered.late_round else [LogLine(Topic.WARN, messages.no_more_forks())]
    return agent.with_remembered(late_round=late_round), lines
