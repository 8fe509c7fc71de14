"""Start workers while a round runs without this node, so that it gets its seat when they are ready (`--late-seats`).

    no workers ──a round runs──→ STARTS ──all reach rdzv.rounds()──→ OUT ──a seat──→ they go on like survivors
                                   └──one fails, or needs a round, or the daemon needs the node now──→ stopped

The node offers itself all the time, and reports whether its workers are ready. The daemon decides who gets a seat.
"""

from __future__ import annotations

import signal

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.facts import RoundFact, SpawnFailed, WorkerEnded, WorkersGone
from rdzv.node.agent.failures import gate
from rdzv.node.agent.inprocess import survivors
from rdzv.node.agent.model import RESTART_REQUESTED, Assignment, DesiredState, LoopPhase, Waiting
from rdzv.node.agent.orders import Dismiss, LogLine, Spawn, Stop, Topic
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.model import NO_RETRY, LateSeat

GRACE_S = 2.0  # of a worker that sets up. It has nothing to save, and all may wait for its node


def follow(agent: Agent, now: float) -> Step:
    """Start workers without a round while the others train (`--late-seats`). Stop them if an operator restarts the job,
    or if they are not ready when the node gets a seat.

    Rule "Set up": A node without a seat starts its missing workers while a round runs. They get no rank. If the script
    asks for one before its loop, the node starts its workers inside of rounds from then on.
    Why: The others can train meanwhile, and a script that took a default for its rank would act as a second rank 0.
    Checked in tests/inprocess/unit/test_late_seats.py.

    Example: a replacement node joins during round 4. Its workers import and build their model up to `rdzv.rounds()`.
    Only then does the daemon break round 4 for it.
    """
    it, desired = agent.inprocess.set_up, agent.desired_state
    if not agent.config.late_seats or desired is None or agent.leaving_for_good:
        return agent, []
    has_seat = isinstance(desired.status, Assignment)
    if it.failed is not None and (has_seat or it.failed.restarts_used != agent.watermark.restarts_used):
        agent = agent.with_inprocess(set_up=(it := replace(it, failed=None)))
    if it.uid and not it.is_stopping and _is_restarted(desired, it.round):  # the script may have been changed
        agent, orders = _stop(agent.with_inprocess(loops={}))
        return agent, [Dismiss(), *orders]
    if it.uid:
        return _stop(agent) if (has_seat or it.is_off) and agent.lacks_workers else (agent, [])
    waits = isinstance(desired.status, Waiting) and desired.active_round_uid and agent.away is None
    is_fit = not agent.is_checking and not agent.failures.gate.findings and not agent.failures.gate.unreaped
    if waits and is_fit and agent.no_processes and agent.lacks_workers and not it.is_off and it.failed is None:
        return _begin(agent, desired.watermark.round)
    return agent, []


def delays_seat(agent: Agent) -> bool:
    """Return whether the node has a seat that it cannot take yet, because workers that it has started without a round
    are not ready and must be stopped first."""
    has_seat = agent.desired_state is not None and isinstance(agent.desired_state.status, Assignment)
    return has_seat and bool(agent.inprocess.set_up.uid) and (agent.inprocess.set_up.is_stopping or agent.lacks_workers)


def seated(agent: Agent) -> Agent:
    """Clear `set_up.uid` when the node takes a seat. Workers that were started without a round belong to that round
    from now on."""
    return agent.with_inprocess(set_up=replace(agent.inprocess.set_up, uid=""))


def apply(agent: Agent, fact: RoundFact) -> Step:
    """Apply a fact about workers that were started without a round.

    If one fails, stop those that are not ready, and report the failure. If the script ends before its loop, turn
    `--late-seats` off.
    """
    if isinstance(fact, WorkersGone):
        agent = agent if delays_seat(agent) else gate.check_again(agent)
        return agent.with_inprocess(set_up=replace(agent.inprocess.set_up, uid="", is_stopping=False)), []
    if agent.inprocess.set_up.is_stopping or agent.leaving_for_good or not isinstance(fact, WorkerEnded | SpawnFailed):
        return agent, []
    agent = agent.with_inprocess(
        loops={rank: it for rank, it in agent.inprocess.loops.items() if rank != fact.local_rank}
    )
    if isinstance(fact, SpawnFailed):
        text, code = fact.text, 1
    elif not fact.exit_code and not fact.signal:
        return turn_off(agent, "ends")
    elif fact.kind == NO_RETRY:  # in a round, this code ends the job
        return turn_off(agent, f"exits with code {fact.exit_code}")
    elif fact.is_late or (agent.config.has_worker_lease and agent.away is not None):
        return _stop(agent)  # the next worker is no fork, or the watchdog has ended all processes
    else:
        text, code = messages.set_up_ended(fact), 128 + fact.signal if fact.signal else fact.exit_code
    failed = LateSeat(failure=text, exit_code=code, restarts_used=agent.watermark.restarts_used)
    return _stop(
        agent.with_inprocess(set_up=replace(agent.inprocess.set_up, failed=failed))
    )  # the daemon's alert names it


def turn_off(agent: Agent, why: str) -> Step:
    """Turn `--late-seats` off for this node, and warn once. It then starts workers only in rounds. `why`: what the
    script does before `rdzv.rounds()` that needs a round."""
    if agent.inprocess.set_up.is_off:
        return agent, []
    return agent.with_inprocess(set_up=replace(agent.inprocess.set_up, is_off=True)), [
        LogLine(Topic.WARN, messages.no_late_seats(why))
    ]


def _is_restarted(desired: DesiredState, since: int) -> bool:
    """Return whether an operator's restart has broken the round with the number `since`, or a later one."""
    broken = desired.watermark.round - bool(desired.active_round_uid)
    return desired.cause is not None and desired.cause.kind == RESTART_REQUESTED and broken >= since


def _begin(agent: Agent, round_number: int) -> Step:
    config, number = agent.config, agent.inprocess.set_up.number + 1
    slots, kept, uid = config.nproc_per_node, survivors.waiting(agent), f"set-up-{number}"
    no_seat = Assignment(
        round=round_number, round_uid=uid, group_rank=0, group_size=0, first_rank=slots, slots=slots, world_size=0,
        role_first_rank=0, role_world_size=0, restart_count=agent.watermark.restarts_used,
        max_restarts=config.max_restarts, master_addr="", master_port=0, master_offer_id="",
    )  # fmt: skip
    loops = {rank: LoopPhase.OUT if rank in kept else LoopPhase.STARTS for rank in range(slots)}
    agent = agent.with_inprocess(
        loops=loops, set_up=replace(agent.inprocess.set_up, number=number, uid=uid, round=round_number)
    )
    return agent, [LogLine(Topic.NEWS, messages.gets_ready(round_number)), Spawn(no_seat, kept)]


def _stop(agent: Agent) -> Step:
    """Order a short `Stop` for the workers without a round that have not reached `rdzv.rounds()`. Those that wait there
    are kept."""
    if agent.inprocess.set_up.is_stopping:
        return agent, []
    kept, grace_s = survivors.waiting(agent), min(agent.config.stop_grace_s, GRACE_S)
    stop = Stop(
        round_uid=agent.inprocess.set_up.uid,
        signal=int(signal.SIGTERM),
        grace_s=grace_s,
        next_round=True,
        survivors=kept,
    )
    loops = dict.fromkeys(kept, LoopPhase.OUT)
    return agent.with_inprocess(loops=loops, set_up=replace(agent.inprocess.set_up, is_stopping=True)), [stop]
