"""Keep the work of this node's workers, and report what was lost (Busy workers, Going back).

The launcher looks at the workers for as long as `watch` asks for it, and reports what it sees as facts.
"""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent import waits
from rdzv.node.agent.facts import WorkersBegan, WorkersSeen
from rdzv.node.agent.model import CHOSEN, WORKER_HUNG, Assignment, LoopPhase, Watch, WorkerGroup
from rdzv.node.agent.orders import LogLine, Order, Topic
from rdzv.node.agent.state import Agent
from rendezvousd.common.model import WENT_BACK, WorkerGroupPhase

REPEATED_STEPS = 1  # workers may be a step apart when their round breaks


def watch(agent: Agent) -> Watch | None:
    """Return what the launcher must look at the workers for. None: for nothing."""
    group, desired = agent.worker_group, agent.desired_state
    if not agent.config.watches_work or group is None or desired is None or agent.leaving_for_good:
        return None
    if agent.config.service:
        return None
    if agent.held_stop is not None:
        return Watch.LEAVE
    if agent.is_current:
        return Watch.ANSWER if desired.work.asks else None
    runs = group.phase is WorkerGroupPhase.RUNNING and not group.cannot_continue and not group.stop_prepared
    is_stopped = runs and LoopPhase.IN not in agent.loops.values()
    return Watch.END_PHASES if is_stopped and agent.break_kind in CHOSEN else None


def seen(worker_group: WorkerGroup, fact: WorkersSeen) -> WorkerGroup:
    return replace(worker_group, watched=fact.watch, busy=fact.busy, saves=fact.saves)


def began(agent: Agent, worker_group: WorkerGroup, fact: WorkersBegan, now: float) -> WorkerGroup:
    """Return the worker group whose first step is known."""
    worker_group = replace(worker_group, has_begun=True)
    before = worker_group.after_step
    repeated = REPEATED_STEPS + agent.trials.has_shards  # the copy of the last step may not have ended
    repeated += fact.unsaved_steps
    if before is None or worker_group.went_back is not None or fact.after_step >= before - repeated:
        return worker_group
    worker_group = replace(worker_group, went_back=(before, fact.after_step))
    if agent.config.on_step_loss != "fail":
        return worker_group
    text = f"StateLostError: the job was at step {before}, and this worker began after step {fact.after_step}"
    failure = worker_group.failure(fact.local_rank, text, now, WENT_BACK)
    return replace(worker_group, phase=WorkerGroupPhase.FAILED, failures=(failure, *worker_group.failures))


def step_before(agent: Agent, seat: Assignment) -> int | None:
    """Return the last step of the last round that has made steps. None: it is not known, or it was the end of a
    training under --rescue."""
    known = (agent.reached_step, agent.desired_state.work.reached if agent.desired_state is not None else None)
    last = max((it for it in known if it is not None and it[0] < seat.round), default=None)
    ended = (agent.ended_round, agent.desired_state.work.ended_round if agent.desired_state is not None else 0)
    return None if last is None or last[0] in ended else last[1]


def follow(agent: Agent, now: float) -> tuple[Agent, list[Order]]:
    """Forget what was seen for another purpose, time the wait for phases, and print that the job went back."""
    group, wanted = agent.worker_group, watch(agent)
    if group is not None and group.watched not in (None, wanted):
        agent = replace(agent, worker_group=replace(group, watched=None, busy=(), saves=False))
    if (wanted is Watch.END_PHASES) != (agent.phases_since is not None):
        agent = replace(agent, phases_since=now if wanted is Watch.END_PHASES else None)
    text = agent.desired_state.work.went_back if agent.desired_state is not None else ""
    if not text or text == agent.went_back_printed:
        return agent, []
    return replace(agent, went_back_printed=text), [] if waits.is_planned_spare(agent) else [LogLine(Topic.WARN, text)]


def phases_due_at(agent: Agent) -> float | None:
    """Return until when a stop waits for the end of a phase that began just before the round broke. None: it does not.
    The phase may need workers that are gone, so it gets only half of the grace."""
    group = agent.worker_group
    if agent.phases_since is None or group is None or (group.watched is not None and not group.busy):
        return None
    return agent.phases_since + agent.config.stop_grace_s / 2


def spares_busy_workers(agent: Agent) -> bool:
    """Return whether workers that have not left their round in time are waited for, instead of killed."""
    group, desired = agent.worker_group, agent.desired_state
    if group is None or watch(agent) is not Watch.LEAVE or not group.busy or agent.break_kind == WORKER_HUNG:
        return False
    is_held = agent.holds_state or (desired is not None and desired.work.state_is_held)
    return not is_held or agent.break_kind in CHOSEN
