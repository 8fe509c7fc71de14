"""Begin and end the rounds of a node. Membership decides when; here the other folders prepare or delay that."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.console import news
from rdzv.node.agent.diagnosis import hangs
from rdzv.node.agent.failures import bad_host, first_failure, verdicts
from rdzv.node.agent.inprocess import late_seats, survivors
from rdzv.node.agent.membership import drains, exits, offers, program, seats, services, signs, stopping
from rdzv.node.agent.model import LoopPhase, WorkerGroup
from rdzv.node.agent.rescue import last_step, resumes, sigterm
from rdzv.node.agent.state import Agent, Step
from rdzv.node.agent.work import busy, checkpoints, going_back


def savable(agent: Agent) -> drains.Savable:
    """Return what the workers could save in a drain, as a plain value for membership."""
    return drains.Savable(
        may_rescue=sigterm.may_rescue(agent), has_step=agent.rescue.has_advanced, is_plain=agent.trains_plainly
    )


def take_seat(agent: Agent, now: float) -> Step:
    """Take a new seat, if the daemon has assigned one: count how the last round has ended, follow the daemon's verdict
    about the rescue, print the round's line, and start the workers."""
    seat, desired = seats.new_seat(agent), agent.desired_state
    if seat is None or desired is None or late_seats.delays_seat(agent):
        return agent, []
    group = WorkerGroup(assignment=seat, verdict=verdicts.before(agent, seat))
    if not group.is_probe and not seat.service:  # these lose no step
        group = replace(group, after_step=going_back.step_before(agent, seat))
    agent = verdicts.count_last_round(agent, seat, desired.cause)
    agent, first = resumes.follow_verdict(agent, group.verdict)
    agent = resumes.begin_round(late_seats.seated(agent))
    announcement = news.of_seat(agent, seat, desired.work.getting_ready)
    agent, warnings = news.warn_of_seat(agent, seat)
    return survivors.adapt(seats.take(agent, group, now, first=[*first, *warnings], announcement=announcement), now)


def start_held_workers(agent: Agent, now: float) -> Step:
    """Start the workers of a trainer whose services have become ready, or fail them after `--start-timeout`."""
    return survivors.adapt(services.follow(agent, now), now)


def check_script(agent: Agent, now: float) -> Step:
    """Stop a starting round on this node if its script has changed since the daemon compared it with the others'."""
    agent, lines = program.follow(agent)
    agent, orders = stop_workers(agent, now) if lines else (agent, [])
    return agent, [*lines, *orders]


def stop_workers(agent: Agent, now: float) -> Step:
    """Order the stop of workers that may no longer run, once nothing delays it.

    Three waits can delay it: for the end of a phase, for the worker that has failed first, and for the rescue. The
    rescue already begins during the second one. Workers that may have successors get no wait, and are killed.
    """
    group = agent.worker_group
    if group is None or group.terminated:
        return agent, []
    if group.stop_at is None and stopping.may_run(agent, group) and agent.rescue.asked_at is None:
        return agent, []
    if (killed := _kill_replaced(agent, group, now)) is not None:
        return killed
    if group.stop_at is not None or ((at := busy.phases_due_at(agent)) is not None and now < at):
        return agent, []
    awaits_first_failure = (at := first_failure.due_at(agent)) is not None and now < at
    if awaits_first_failure and not agent.rescue.armed:
        return agent, []
    agent, orders = last_step.before_stop(agent, now)
    if awaits_first_failure or not agent.rescue.is_over:
        return agent, orders
    agent, more = _order_stop(agent, group, now)
    return agent, [*orders, *more]


def _kill_replaced(agent: Agent, group: WorkerGroup, now: float) -> Step | None:
    """Kill the workers without a grace if `signs.kill` demands it, and keep none for the next round. None: they stop as
    usual."""
    killed = signs.kill(agent, now, can_leave_round=LoopPhase.IN in agent.inprocess.loops.values())
    if killed is None:
        return None
    if group.stop_at is not None:
        return survivors.adapt(killed, now)
    agent, orders = killed
    return agent.with_inprocess(loops={}).with_work(phases_since=None), orders


def _order_stop(agent: Agent, group: WorkerGroup, now: float) -> Step:
    """Order the `Stop` of `group`. Its grace is shorter by the time that the stop has already waited."""
    waited_s = first_failure.waited_s(agent, now) if agent.work.phases_since is None else now - agent.work.phases_since
    agent, orders = stopping.begin(
        agent,
        group,
        now,
        grace_s=max(0.0, hangs.stop_grace_s(agent) - waited_s),
        save_s=checkpoints.save_s(agent, group, waited_s),
        given_up=last_step.frozen(agent),
    )
    if not orders:
        return agent, []
    return survivors.adapt((agent.with_work(phases_since=None), orders), now)


def take_part_in_stop(agent: Agent, now: float) -> Step:
    """Do this node's next step in the agreed stop that the daemon wants, if there is one."""
    return drains.take_part(agent, savable(agent))


def keep_offer(agent: Agent, now: float) -> Step:
    """Keep one offer open while the node is free. A back-off, a zygote that warms up, or a killed process that has not
    ended holds the offer back."""
    if late_seats.delays_seat(agent):  # the offer may be the store of the round that this node is about to enter
        return agent, []
    return offers.keep_offer(
        agent, now, may_offer=not (agent.failures.pause_until or agent.preload.warms_up or agent.failures.gate.unreaped)
    )


def end(agent: Agent, now: float) -> Step:
    """Order the launcher's `Exit` if one is due and no process is left, and set `exited`."""
    if not agent.no_processes:
        return agent, []
    exit_ = exits.due_exit(agent, now, is_bad_host=bad_host.own_verdict(agent) is not None)
    if exit_ is None:
        return agent, []
    exit_ = sigterm.with_code_of_signal(agent, news.last_line(agent, exit_))
    return replace(agent, exited=True), [replace(exit_, last_stop=survivors.last_stop(agent))]
