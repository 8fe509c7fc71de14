"""One line for people: why a job is in its state and what it waits for (Explain)."""

from __future__ import annotations

from collections.abc import Iterable
from heapq import nsmallest

from rendezvousd.common.durations import age_text
from rendezvousd.common.explanations import About
from rendezvousd.common.model import Outcome
from rendezvousd.common.text import NAMES_MAX, first_few, listed
from rendezvousd.core.failures import giving_up, health, silence, verdicts
from rendezvousd.core.identity import programs
from rendezvousd.core.job import Job
from rendezvousd.core.membership import ending, node_loss, readiness, recover, sealing, shape, worker_lease
from rendezvousd.core.membership.node import Node, NodeUid, OfferState
from rendezvousd.core.membership.seating import is_stranger
from rendezvousd.core.membership.state import Recovery
from rendezvousd.core.membership.waits import Wait, WaitsFor, expects_survivors
from rendezvousd.core.rescue import rescue, shards
from rendezvousd.core.round import Round
from rendezvousd.core.scaling import growth, resize, saves

NEXT_OFFER_S = 2.0  # a launcher replaces its offer sooner


_ABOUT = {
    WaitsFor.STOPPING: About.ROUTINE,
    WaitsFor.READY: About.ROUTINE,
    WaitsFor.LOST_NODES: About.ALL_LOST,
    WaitsFor.OUTAGE: About.OUTAGE,
}


def waits_for(job: Job) -> WaitsFor | None:
    """Return the reason of the job's wait. None: it has ended, or a round runs."""
    return None if (wait := shards.wait_of(job)) is None else wait.reason


def explain(job: Job, now: float) -> str:
    """Return one line for people that says what the job does or waits for, such as "round 3 runs: 2 nodes, 16 ranks".
    It looks at every node only if the line names some.

    Rule "Explain": At every moment one line explains why the job is in its state and what it waits for.
    Why: No node waits without a reason that people can read.
    Checked in tests/daemon/sim/test_invariants.py.
    """
    if job.ending is not None:
        return _ended(job)
    if job.recovering is not None:
        return _recovering(job, job.recovering, now)
    if silence.is_taken_over(job):
        return _held_back(job, job.failures.silence.noticed_at, job.failures.silence.reconnects_until_at, now)
    if job.running is not None:
        return _running(job, job.running, now)
    wait = shards.wait_of(job)
    assert wait is not None
    return _gathering(job, wait, now)


def about(job: Job) -> About:
    """Return the category of the line that `explain` returns, such as an outage, so that clients need not parse its
    wording."""
    if job.ending is not None or job.recovering is not None:
        return About.OTHER
    if silence.is_taken_over(job):
        return About.ALL_LOST
    reason = waits_for(job)
    if reason is WaitsFor.NODES and (lack := shape.lack(job)) is not None:
        return lack
    if reason in (WaitsFor.NODES, WaitsFor.ROOT_CAUSE, WaitsFor.LAST_CALL):
        count = shape.usable(job) if reason is WaitsFor.NODES else sealing.ready(job)
        return About.ALONE if count == 1 else About.OTHER
    return About.OTHER if reason is None else _ABOUT.get(reason, About.OTHER)


def about_for_operator(job: Job) -> About:
    """Return the category of the job's explanation as `about` does, but also distinguish waits for a service and for
    health checks. It may look at every node."""
    if waits_for(job) is None and readiness.is_awaited(job):
        return About.AWAITS_SERVICE
    is_checking = waits_for(job) is WaitsFor.STOPPING and not busy_worker(job) and _only_checks(_stopping(job))
    return About.HEALTH_CHECKS if is_checking else about(job)


def about_spare(job: Job) -> About:
    """Return the category of the line that `explain_spare` returns, such as NO_ROOM, so that clients need not parse its
    wording."""
    if job.running is None or silence.is_taken_over(job):
        return about(job)
    return About.OTHER if _is_silence_shown(job) else About.NO_ROOM


def cause_at(job: Job, text: str) -> int:
    """Return the index in `text`, an explanation of this job, at which "; round N broke because" begins. 0: it has no
    such part."""
    return 0 if job.round is None else max(0, text.find(_broke(job.round)))


def growth_needs(job: Job) -> str:
    """Return for people why the waiting nodes cannot enlarge the running round, such as "a round needs a multiple of 4
    nodes". Empty: no such constraint holds them back."""
    round_ = job.running
    if round_ is None or round_.done or len(round_.seats) >= min(job.spec.max_nodes, job.spec.wanted_nodes):
        return ""
    demands = shape.explain(job)
    return demands if demands and not growth.joining(job) else ""


def _is_silence_shown(job: Job) -> bool:
    return bool(job.failures.silence.nodes) and (
        job.failures.silence.is_announced or silence.are_all_members_silent(job)
    )


def _broke(round_: Round) -> str:
    return f"; round {round_.number} broke because "


def _stopping(job: Job) -> list[Node]:
    return [node for node in job.nodes.values() if node.offer_state is OfferState.BUSY and not node.overdue]


def _only_checks(stopping: Iterable[Node]) -> bool:
    return all(node.health is not None and node.health.is_checking for node in stopping)


def explain_spare(job: Job, now: float, *, moves: bool = False, node: Node | None = None) -> str:
    """Return one line that says why a spare gets no seat, for its own user, who may have wanted a new job. `moves`: the
    daemon can move between the job's nodes. `node`: the spare; None: any."""
    round_ = job.running
    if round_ is None or silence.is_taken_over(job):
        return explain(job, now)
    if _is_silence_shown(job):
        return f"this node waits as a spare of job {job.run_id!r}, in which {silence.describe(job)}"
    hosts = listed([seat.name for seat in round_.seats[:NAMES_MAX]], total=len(round_.seats))
    lasted = ("" if job.timed else "more than ") + age_text(now - job.began_at)
    if node is not None and node.is_outside:
        return f"job {job.run_id!r} has been running for {lasted}{programs.explain(job)}"
    if node is not None and node.spec.is_service:
        why = f"and has all nodes of {node.spec.part}"
    elif len(round_.seats) >= job.spec.max_nodes:
        why = "and is full"
    elif len(round_.seats) >= job.spec.wanted_nodes:
        why = f"and has the {_nodes(job.spec.target_nodes)} that an operator wants"
    elif demands := growth_needs(job):
        why = f"and cannot grow yet, because {demands}"
    else:
        why = (
            "and lets in no more nodes, as some have finished"
            if round_.done
            else "and lets in no more nodes (grow=never)"
        )
    text = f"job {job.run_id!r} has been running for {lasted} {why}; it runs on {hosts}; this node waits as a spare"
    if node is not None and is_stranger(job, node):
        text += ", and comes last, because no member runs its script with its arguments"
    is_only_job = round_.host_seat and not moves  # a second job on another port would use the same GPUs
    return text if is_only_job else f"{text}; a new job needs another --rdzv-id"


def explain_offer(job: Job, node: Node, now: float) -> str:
    """Return why the offer of this node does not count, for the author of its client. Empty: it does, or the node may
    be about to replace it."""
    offer, wanted = node.offer, job.watermark.round_uid
    if offer is None or offer.after == wanted or node.offer_state is not OfferState.UNREADY:
        return ""
    if now < node.state_at + NEXT_OFFER_S:
        return ""
    return f"this node's offer does not count: its after_round_uid must be {wanted!r}, as in the watermark"


def busy_node(job: Job) -> Node | None:
    """Return the node with the worker that a change of size or the next round waits for. None: there is none."""
    if job.running is not None:
        node = resize.waits_for(job)
    elif (plan := rescue.plan_of(job)) is not None and plan.writer and not plan.outcome:
        node = job.nodes.get(NodeUid(plan.writer))
    else:
        waited_for = (
            it for it in job.nodes.values() if node_loss.is_waited_for(job, it) and it.work and it.work.for_scaling.busy
        )
        node = next(waited_for, None) if job.counts.busy else None
    return None if node is None or node.work is None else node


def busy_worker(job: Job) -> str:
    """Return for people which busy worker delays a change of size or the next round, and what it does. Empty: none
    does."""
    node = busy_node(job)
    return (
        ""
        if node is None or node.work is None
        else f"on {node.name}, {node.work.for_scaling.busy or 'a rescue begins'}"
    )


def detail_at(job: Job, text: str) -> int:
    """Return the length of the heading "round N runs: " at the beginning of `text`, an explanation of this job. 0: it
    has no such heading."""
    heading = "" if job.running is None else _runs(job.running)
    return len(heading) if text.startswith(heading) else 0


def _runs(round_: Round) -> str:
    return f"round {round_.number} runs: "


def _ended(job: Job) -> str:
    assert job.ending is not None
    match job.ending.outcome:
        case Outcome.SUCCEEDED:
            text = "the job has succeeded"
        case Outcome.FAILED:
            text = "the job has failed"
        case Outcome.CLOSED:
            text = "the job was closed"
        case Outcome.DRAINED:
            text = "the job was drained"
    cause = job.ending.cause
    return f"{text}: {cause.text}" if cause is not None else text


def size_of(round_: Round) -> str:
    """Return "2 nodes, 16 ranks", with the number of services if the round has any."""
    text = f"{_nodes(len(round_.seats))}, {_count(round_.world_size, 'rank')}"
    return f"{text}, {_count(len(round_.services), 'service')}" if round_.services else text


def _running(job: Job, round_: Round, now: float) -> str:
    text = _runs(round_) + size_of(round_)
    awaited_save = saves.awaited(job)
    if awaited_save:
        until_at = saves.growth_until_at(job) if round_.stop is None else saves.stop_until_at(job)
        text += f"; {awaited_save}, in {_left(until_at or now, now)} at the latest"
    elif round_.stop is not None:
        ended = f"{round_.trainers_in(round_.ends)} of {_nodes(len(round_.seats))} have stopped"
        text += (
            f"; it stops after this step: {round_.stop.cause.text}; {ended}, {_left(round_.stop.until_at, now)} left"
        )
    if job.failures.silence.nodes:
        text += f"; {silence.describe(job)}"
    if verdicts.is_probing(job):
        text += "; it is a probe without the rescue"
    if round_.done:
        text += f"; {round_.done} of {len(round_.seats)} nodes have finished"
    if round_.notice:
        text += f"; {'; '.join(round_.notice.splitlines())}"
    if busy := busy_worker(job):
        change = "it gets smaller" if resize.has_surplus(job) else f"{job.counts.newcomers_ready} more will join"
        text += f"; {change} when the workers can leave: {busy}"
    elif job.counts.newcomers_ready and not awaited_save:
        text += f"; {_newcomers(job, now)}"
    return "; ".join(filter(None, (text, _awaited_services(job), getting_ready(job)))) + _sitting_out(job, now)


def _newcomers(job: Job, now: float) -> str:
    waiting, due_at = job.counts.newcomers_ready, growth.growth_due_at(job)
    if due_at is None or job.failures.silence.nodes:
        return f"{waiting} spare"
    if job.spec.target_nodes and (missing := growth.missing(job)):
        both = f"{waiting} more and {missing} that {'is' if missing == 1 else 'are'} missing"
        return f"{both} join together, in {_left(due_at, now)} at the latest"
    lately = " (growth back-off)" if growth.backs_off(job) else ""
    count = growth.joining(job)
    return f"{count} more {'node joins' if count == 1 else 'nodes join'} in {_left(due_at, now)} or later{lately}"


def _awaited_services(job: Job) -> str:
    services = readiness.awaited(job)
    return services and f"the workers wait for {services}"


def getting_ready(job: Job) -> str:
    """Return a line for people that names the nodes that start replacement workers while the others train. Empty: none
    does."""
    if job.running is None or not (count := job.counts.getting_ready):
        return ""
    nodes = (n for n in job.nodes.values() if n.usable and n.gets_ready and n.offer_state is OfferState.UNREADY)
    return f"{_names(nodes)} {'gets' if count == 1 else 'get'} ready while the others train"


def _sitting_out(job: Job, now: float) -> str:
    """Return a text that begins with "; " and names the nodes that get no seat for now, with the reasons: a pause, a
    failed health check or another script. Empty: there are none."""
    if not job.counts.sitting_out:
        return health.explain(job) + programs.explain(job)
    nodes = [n for n in job.nodes.values() if n.cooling_until_at is not None and n.leaving is None]
    texts = [
        f"{n.name} sits out for {_left(n.cooling_until_at, now)}: {n.sits_out.text}"
        for n in nsmallest(NAMES_MAX, nodes, key=lambda n: n.arrival)
        if n.cooling_until_at is not None
    ]
    sitting = "".join(f"; {text}" for text in first_few(texts, "sit out", total=len(nodes)))
    return sitting + health.explain(job) + programs.explain(job)


def _recovering(job: Job, recovery: Recovery, now: float) -> str:
    due_at = recover.due_at(job)
    assert due_at is not None
    return (
        f"the daemon was restarted: {len(recovery.reports)} of {_nodes(recovery.size)} of round {recovery.number} "
        f"came back, {_left(due_at, now)} left for the others"
    )


def _gathering(job: Job, wait: Wait, now: float) -> str:
    why = ""
    lost = wait.reason is WaitsFor.LOST_NODES  # the line already has the cause
    if job.round is not None and job.round.cause is not None and not lost:
        sure = "" if job.round.final else " (not final yet)"
        why = f"{_broke(job.round)}{job.round.cause.text}{sure}"
    if expects_survivors(job, now) and wait.reason is WaitsFor.LAST_CALL:
        why = "; other nodes may still look for the daemon at an old address"
    return f"{_waiting(job, wait, now)}{_sitting_out(job, now)}{why}"


def _waiting(job: Job, wait: Wait, now: float) -> str:
    """Return for people what a job without a running round waits for, and for how long, such as "1 of 2 nodes joined,
    590 s left"."""
    spec = job.spec
    match wait.reason:
        case WaitsFor.STOPPING:
            if worker := busy_worker(job):
                return f"waiting for a worker with the state: {worker}"
            stopping = _stopping(job)
            checks = _only_checks(stopping)
            return f"waiting for {'health checks' if checks else 'workers to stop'} on {_names(stopping)}"
        case WaitsFor.LOST_NODES:
            return _held_back(job, job.lost_at, job.hold_until_at, now)
        case WaitsFor.NODES:
            joined = min(shape.usable(job), spec.min_nodes)  # a job with enough nodes may lack a service
            wanted = f"{joined} of {spec.min_nodes} {'nodes' if spec.min_nodes > 1 else 'node'}"
            limits = (ending.too_few_due_at(job), giving_up.apart_due_at(job))
            return f"{wanted} joined, {_left(min(at for at in limits if at is not None), now)} left{shape.missing(job)}"
        case WaitsFor.READY:
            slow = _names(n for n in job.nodes.values() if n.usable and n.offer_state is OfferState.UNREADY)
            return f"waiting for {slow} to be ready"
        case WaitsFor.OUTAGE if job.retry_at is not None:
            return f"outage: next try in {_left(job.retry_at, now)}; {verdicts.describe_outage(job, now)}"
        case WaitsFor.WORKER_LEASE:
            return _unreachable(job, now)
        case _:
            left = f", starting in {_left(wait.until_at, now)} unless more arrive" if wait.until_at is not None else ""
            return f"{sealing.ready(job)} of up to {_nodes(spec.wanted_nodes)} ready{left}{shards.explain(job)}"


def _held_back(job: Job, lost_at: float | None, until_at: float | None, now: float) -> str:
    count = len(job.nodes) - len(job.failures.silence.nodes)
    assert lost_at is not None
    assert until_at is not None
    go = "this node continues" if count == 1 else f"{count} nodes continue"
    budget = f"restart {job.watermark.restarts_used}/{job.spec.max_restarts}"
    return (
        f"this job's nodes were lost {now - lost_at:.0f} s ago; {go} the job in {_left(until_at, now)} "
        f"unless they return, {budget}"
    )


def _unreachable(job: Job, now: float) -> str:
    due_at = worker_lease.due_at(job)
    assert due_at is not None
    names = sorted(f.name for f in job.unreachable_waits.values() if f.name)
    if not names:
        return f"workers of an earlier daemon may be alive for {_left(due_at, now)} more; see --on-daemon-loss"
    return f"workers may be alive on {listed(names)} for {_left(due_at, now)} more; see --on-daemon-loss"


def _left(due_at: float, now: float) -> str:
    return f"{max(0.0, due_at - now):.0f} s"


def _nodes(count: int) -> str:
    return _count(count, "node")


def _count(count: int, what: str) -> str:
    return f"{count} {what}{'s' if count != 1 else ''}"


def _names(nodes: Iterable[Node]) -> str:
    """List the names of the first few `nodes` by arrival, with the number of the others, so that the line changes only
    when those change."""
    named = list(nodes)
    return listed([n.name for n in nsmallest(NAMES_MAX, named, key=lambda n: n.arrival)], total=len(named)) or "no node"
