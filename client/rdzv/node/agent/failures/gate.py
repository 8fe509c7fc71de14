"""Check the health of a node before it offers itself (Health gate).

A check begins when the last worker has ended, beside the opening of the next store. The offer is held back until its
result is known. After that the node offers itself in any case, with its findings, and the daemon decides: only it can
see that most nodes fail the same check. The one exception is a killed worker that is not reaped yet.
"""

from __future__ import annotations

import math

from msgspec.structs import replace

from rdzv.node.agent import hardware_readings
from rdzv.node.agent.facts import CommandChecked, HardwareRead, Unreaped
from rdzv.node.agent.failures import hardware
from rdzv.node.agent.failures.gate_state import Gate, unreaped
from rdzv.node.agent.failures.hardware import COMMAND
from rdzv.node.agent.model import LoopPhase
from rdzv.node.agent.orders import EndChecks, LogLine, Order, ReadHardware, RunHealthCommand, Topic
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.model import Finding

UNFIT_AGAIN_S = 10.0  # between two checks of an unfit node
SPARE_AGAIN_S = 30.0  # and of a fit one that has no seat
# The driver frees memory within moments after the end of a process. The node waits as long as the use falls.
MEMORY_POLL_S, MEMORY_WAIT_S = 0.05, 5.0


def check(agent: Agent, now: float) -> Step:
    """Begin a health check if the node is free and one is due, with `ReadHardware` or `RunHealthCommand`. Order
    `EndChecks` when the node takes a seat or leaves."""
    gate, config, group = agent.failures.gate, agent.config, agent.worker_group
    if not agent.has_checks:
        return agent, []
    if not _is_free(agent):
        if gate.is_seated:
            return agent, []
        seated = replace(gate, is_seated=True, is_running=False, event="", is_fault=False, freeing=None)
        return agent.with_failures(gate=seated), [EndChecks(listens=not agent.leaving_for_good)]
    after = group.round_uid if group is not None else ""
    if gate.is_seated or gate.after != after:
        gate = replace(gate, is_seated=False, after=after, is_known=False, is_running=False, again_at=now)
    if gate.is_running or now < gate.again_at:
        return (agent if gate is agent.failures.gate else agent.with_failures(gate=gate)), []
    gate = replace(gate, number=gate.number + 1, pending=(), pending_warnings=())
    if config.reads_hardware:
        is_afresh = group is not None and group.failed_at_start
        return agent.with_failures(gate=replace(gate, is_running=True)), [ReadHardware(gate.number, is_afresh)]
    return _run_command(agent, gate)


def check_again(agent: Agent) -> Agent:
    """Discard the last result of the health checks, so that the offer waits for a new check. Call this when workers
    that were started without a round have ended."""
    return agent.with_failures(gate=replace(agent.failures.gate, is_known=False, is_running=False, again_at=0.0))


def due_at(agent: Agent) -> float | None:
    """Return when the next health check begins. None: the node has no checks, is not free, or has one running."""
    return (
        agent.failures.gate.again_at
        if agent.has_checks and _is_free(agent) and not agent.failures.gate.is_running
        else None
    )


def _is_free(agent: Agent) -> bool:
    """Return whether the node has no seat and wants one."""
    group = agent.worker_group
    keeps_seat = group is not None and agent.is_current and not group.cannot_continue
    return agent.no_processes and not keeps_seat and not agent.leaving_for_good


def apply(agent: Agent, fact: HardwareRead | CommandChecked | Unreaped, now: float) -> Step:
    gate = agent.failures.gate
    if isinstance(fact, Unreaped):
        text = (
            f"{unreaped(fact.count).text}; this node waits for it" if fact.count else "all killed processes have ended"
        )
        logged = LogLine(Topic.WARN if fact.count else Topic.NEWS, text)
        return agent.with_failures(gate=replace(gate, unreaped=fact.count, again_at=now)), [logged]
    if fact.number != gate.number or not gate.is_running:
        return agent, []  # the node has got a seat since
    if isinstance(fact, HardwareRead):
        return _read(agent, fact.reading, now)
    failed = (Finding(check=COMMAND, text=fact.failure),) if fact.failure else ()
    return _conclude(agent, replace(gate, pending=(*gate.pending, *failed)), now)


def _read(agent: Agent, reading: hardware_readings.HardwareReading, now: float) -> Step:
    gate, warnings = agent.failures.gate, list(hardware.warnings(reading))
    found, doubts = hardware.findings(reading), hardware.doubts(gate.baseline, reading)
    follows_round = not gate.is_known and bool(gate.after)
    if follows_round and not gate.is_fault:
        failures = agent.worker_group.failures if agent.worker_group is not None else ()
        how = hardware.failed(it.text for it in failures if not it.victim)
        event, is_fault = hardware.events(gate.baseline, reading, (it for it in doubts if it not in gate.doubts), how)
        gate = replace(gate, event=event or gate.event, is_fault=is_fault)
    has_survivors = LoopPhase.OUT in agent.inprocess.loops.values()  # each may use any GPU
    held = hardware.held_memory(gate.baseline, reading) if follows_round and not has_survivors else {}
    since, before = gate.freeing or (now, math.inf)
    gate = replace(
        gate,
        baseline=gate.baseline.after(reading, resets_memory=not gate.after),
        domain=hardware.domain(reading) or gate.domain,
        freeing=None,
    )
    if 0 < (size := sum(held.values())) < before and not found and now < since + MEMORY_WAIT_S:
        gate = replace(gate, is_running=False, again_at=now + MEMORY_POLL_S, freeing=(since, size))
        return agent.with_failures(gate=gate), []
    more = (f"{name} has {size >> 20} MiB more in use than before the first round" for name, size in held.items())
    warnings += filter(None, (hardware.listed(doubts), hardware.listed(more)))
    gate = replace(gate, doubts=doubts, pending=found, pending_warnings=tuple(warnings))
    if agent.config.has_health_command:
        return _run_command(agent, gate)
    return _conclude(agent, gate, now)


def _run_command(agent: Agent, gate: Gate) -> Step:
    return agent.with_failures(gate=replace(gate, is_running=True)), [RunHealthCommand(gate.number)]


def _conclude(agent: Agent, gate: Gate, now: float) -> Step:
    """End a health check: store its findings and warnings in the gate, print those that are new, and set the time of
    the next check."""
    findings = tuple(it for it in gate.pending if it.check in agent.config.enforced_checks)
    warnings = (*gate.pending_warnings, *(it.text for it in gate.pending if it not in findings))
    known = {*gate.warnings, *(it.check for it in gate.findings)}
    texts = [f"health check failed: {it.text}" for it in findings if it.check not in known]
    orders: list[Order] = [LogLine(Topic.WARN, text) for text in (*texts, *(it for it in warnings if it not in known))]
    if gate.findings and not findings:
        orders.append(LogLine(Topic.NEWS, "this node passes its health checks again"))
    if gate.pending or gate.doubts:
        orders.append(EndChecks(listens=False))
    again_at = now + (UNFIT_AGAIN_S if findings else SPARE_AGAIN_S)
    gate = replace(gate, failed=gate.pending, findings=findings, warnings=warnings, pending=(), pending_warnings=())
    return agent.with_failures(gate=replace(gate, is_known=True, is_running=False, again_at=again_at)), orders
