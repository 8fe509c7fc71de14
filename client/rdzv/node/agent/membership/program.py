"""The node's part in running one program in a round. See rendezvousd.core.identity.programs."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.facts import ScriptRead
from rdzv.node.agent.membership.state import Decided, M, Member
from rdzv.node.agent.orders import LogLine, Topic
from rendezvousd.common.model import WorkerGroupPhase


def read(node: M, fact: ScriptRead) -> M:
    if node.program is None:
        return node
    return replace(node, program=replace(node.program, content=fact.content, body=fact.body))


def is_compared(node: Member) -> bool:
    """Return whether the launcher must read the script again, because the daemon compares its digest with those of the
    other nodes: while this node offers itself, or when the daemon asks."""
    desired = node.desired_state
    return node.offer is not None or (desired is not None and desired.work.compares_scripts)


def follow(node: M) -> Decided[M]:
    """While a round starts, set `has_other_script` and warn if this node's script is none of those with which the
    daemon has sealed the round. Also record whether all members of its role have the same command."""
    program, group = node.program, node.worker_group
    if program is None or group is None or group.phase is not WorkerGroupPhase.STARTING or group.has_other_script:
        return node, []
    seat = group.assignment
    if program.is_agreed != (node.config.role in seat.alike_roles):
        node = replace(node, program=replace(program, is_agreed=not program.is_agreed))
    if program.is_free or seat.group_size == 1 or not seat.scripts or program.content in ("", *seat.scripts):
        return node, []
    line = LogLine(Topic.WARN, messages.script_changed(program.name))
    return replace(node, worker_group=replace(group, has_other_script=True)), [line]
