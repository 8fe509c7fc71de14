"""Check the health of a node before it offers itself (Health gate).

A check begins when the last worker has ended, beside the opening of the next store. The offer is held back until its
result is known. After that the node offers itself in any case, with its findings, and the daemon decides: only it can
see that most nodes fail the same check. The one exception is a killed worker that is not reaped yet.
"""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.agent import hardware
from rdzv.agent.facts import CommandChecked, HardwareRead, Unreaped
from rdzv.agent.gate_state import Gate, unreaped
from rdzv.agent.hardware import COMMAND, MEMORY, Finding
from rdzv.agent.model import LoopPhase
from rdzv.agent.orders import EndChecks, LogLine, Order, ReadHardware, RunHealthCommand, Topic
from rdzv.agent.state import Agent

UNFIT_AGAIN_S = 10.0  # between two checks of an unfit node
SPARE_AGAIN_S = 30.0  # and of a fit one that has no seat
# The driver frees memory within moments after the end of a process. The node keeps its seat meanwhile.
MEMORY_POLL_S, MEMORY_WAIT_S = 0.05, 5.0
MEMORY_AGAIN_S = 2.0  # after that
MEMORY_GIVE_UP_S = 50.0  # after this, it belongs to another program; as in nvidia-resiliency-ext

Step = tuple[Agent, list[Order]]


def check(agent: Agent, now: float) -> Step:
    """Begin a check if one is due, and end the checks of a node that has a seat."""
    gate, config, group = agent.gate, agent.config, agent.worker_group
    if not agent.has_checks:
        return agent, []
    if not _is_free(agent):
        if gate.is_seated:
            return agent, []
        seated = replace(gate, is_seated=True, is_running=False, event="", is_fault=False, memory_since=None)
        return replace(agent, gate=seated), [EndChecks(listens=not agent.leaving_for_good)]
    after = group.round_uid if group is not None else ""
    if gate.is_seated or gate.after != after:
        gate = replace(gate, is_seated=False, after=after, is_known=False, is_running=False, again_at=now)
    if gate.is_running or now < gate.again_at:
        return (agent if gate is agent.gate else replace(agent, gate=gate)), []
    gate = replace(gate, number=gate.number + 1, pending=(), pending_warnings=())
    if config.reads_hardware:
        return replace(agent, gate=replace(gate, is_running=True)), [ReadHardware(gate.number)]
    return _run_command(agent, gate)


def due_at(agent: Agent) -> float | None:
    """Return when the next check begins. None: it waits for a fact."""
    return agent.gate.again_at if agent.has_checks and _is_free(agent) and not agent.gate.is_running else None


def _is_free(agent: Agent) -> bool:
    """Return whether the node has no seat and wants one."""
    group = agent.worker_group
    keeps_seat = group is not None and agent.is_current and not group.cannot_continue
    return agent.no_processes and not keeps_seat and not agent.leaving_for_good


def apply(agent: Agent, fact: HardwareRead | CommandChecked | Unreaped, now: float) -> Step:
    gate = agent.gate
    if isinstance(fact, Unreaped):
        text = (
            f"{unreaped(fact.count).text}; this node waits for it" if fact.count else "all killed processes have ended"
        )
        logged = LogLine(Topic.WARN if fact.count else Topic.NEWS, text)
        return replace(agent, gate=replace(gate, unreaped=fact.count, again_at=now)), [logged]
    if fact.number != gate.number or not gate.is_running:
        return agent, []  # the node has got a seat since
    if isinstance(fact, HardwareRead):
        return _read(agent, fact.reading, now)
    failed = (Finding(check=COMMAND, text=fact.failure),) if fact.failure else ()
    return _conclude(agent, replace(gate, pending=(*gate.pending, *failed)), now)


def _read(agent: Agent, reading: hardware.Reading, now: float) -> Step:
    gate, warnings = agent.gate, list(hardware.warnings(reading))
    if not gate.is_known and gate.after and not gate.is_fault:
        event, is_fault = hardware.events(gate.baseline, reading)
        gate = replace(gate, event=event or gate.event, is_fault=is_fault)
    found = hardware.findings(gate.baseline, reading)
    survivors = frozenset(rank for rank, phase in agent.loops.items() if phase is LoopPhase.OUT)
    held = hardware.held_memory(gate.baseline, reading, survivors) if gate.after else None
    since = None if held is None else now if gate.memory_since is None else gate.memory_since
    gives_up = since is not None and now >= since + MEMORY_GIVE_UP_S
    gate = replace(
        gate,
        baseline=gate.baseline.after(reading, resets_memory=not gate.after or gives_up),
        domain=hardware.domain(reading) or gate.domain,
        memory_since=None if gives_up else since,
    )
    if held is not None and since is not None:
        waits = not found and not gate.unreaped and MEMORY in agent.config.enforced_checks
        if waits and now < since + MEMORY_WAIT_S:
            return replace(agent, gate=replace(gate, is_running=False, again_at=now + MEMORY_POLL_S)), []
        found, warnings = (found, [*warnings, held.text]) if gives_up else ((*found, held), warnings)
    gate = replace(gate, pending=found, pending_warnings=tuple(warnings))
    if agent.config.has_health_command:
        return _run_command(agent, gate)
    return _conclude(agent, gate, now)


def _run_command(agent: Agent, gate: Gate) -> Step:
    return replace(agent, gate=replace(gate, is_running=True)), [RunHealthCommand(gate.number)]


def _conclude(agent: Agent, gate: Gate, now: float) -> Step:
    """Replace the last result, and print what is new."""
    findings = tuple(it for it in gate.pending if it.check in agent.config.enforced_checks)
    warnings = (*gate.pending_warnings, *(it.text for it in gate.pending if it not in findings))
    known = {*gate.warnings, *(it.check for it in gate.findings)}
    texts = [f"health check failed: {it.text}" for it in findings if it.check not in known]
    orders: list[Order] = [LogLine(Topic.WARN, text) for text in (*texts, *(it for it in warnings if it not in known))]
    if gate.findings and not findings:
        orders.append(LogLine(Topic.NEWS, "this node passes its health checks again"))
    if gate.pending:
        orders.append(EndChecks(listens=False))
    pause_s = MEMORY_AGAIN_S if gate.memory_since is not None else UNFIT_AGAIN_S
    again_at = now + (pause_s if findings else SPARE_AGAIN_S)
    gate = replace(gate, failed=gate.pending, findings=findings, warnings=warnings, pending=(), pending_warnings=())
    return replace(agent, gate=replace(gate, is_known=True, is_running=False, again_at=again_at)), orders
