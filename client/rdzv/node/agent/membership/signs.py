"""Whether the round of this node still runs, and has succeeded, while no daemon says so (Pause, Seat given away).

no daemon ──→ look for steps, and ask the round's first node ──45 s without a sign──→ paused
                                                                                        │
          the workers go on ←── a sign ─────────────────────────────────────────────────┤
          they stop as usual ←── the daemon: the round is over, and no later one runs ──┤
          they are killed ←── anything else that ends the round ────────────────────────┘
"""

from __future__ import annotations

import signal

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.facts import FirstNodeAnswered, LeaveRequested, MemberAsked, SignFact, WorkersLooked
from rdzv.node.agent.membership import workers
from rdzv.node.agent.membership.signs_state import Signs
from rdzv.node.agent.membership.state import Decided, M, Member
from rdzv.node.agent.model import DesiredState, Ended, Removed, WorkerGroup
from rdzv.node.agent.orders import AskFirstNode, KillNow, LogLine, LookAtWorkers, Order, PauseWorkers, Stop, Topic
from rendezvousd.common.model import Outcome, WorkerGroupPhase

PAUSE_S = 45.0  # the daemon replaces a silent node after 60 s
LOOK_S = 1.0
ASKS_A_S = 200  # that the first node gets
ASK_MAX_S = 10.0
LINGER_ASKS = 3  # the first node stays for so many intervals, to tell the others that all have succeeded


def received(node: M, desired: DesiredState, now: float) -> M:
    """Count a reply of the daemon as a sign that the active round still runs, and keep the address at which the round's
    first node can be asked later."""
    it, uid = node.signs, desired.active_round_uid
    if not uid or (uid != it.round_uid and not node.no_processes):
        return node
    if uid != it.round_uid:
        it = Signs(round_uid=uid)
    link = desired.work.link or (None if desired.work.has_finished_node else it.link)  # a member may have left
    return replace(node, signs=replace(it, at=now, link=link, steps=None))


def apply(node: M, fact: SignFact, now: float, *, is_saving: bool) -> Decided[M]:
    """Record the signs of life of the round that come without a daemon: a new step of the workers, a member's question,
    or the first node's answer. Pause the workers if no sign has come for PAUSE_S, unless they save (`is_saving`)."""
    it, group = node.signs, node.worker_group
    if group is None or not fact.round_uid == it.round_uid == group.round_uid:
        return node, []
    match fact:
        case WorkersLooked():
            at = it.at if it.steps in (None, fact.steps) or it.paused_at is not None else now
            node = replace(node, signs=replace(it, at=at, steps=fact.steps))
            return (node, []) if fact.is_saving or is_saving else _pause_if_due(node, group, now)
        case MemberAsked() if 0 < fact.group_rank < group.assignment.group_size:
            succeeded = it.succeeded | {fact.group_rank} if fact.has_succeeded else it.succeeded
            it = replace(it, asked_at=it.asked_at.set(fact.group_rank, now), succeeded=succeeded)
            node = replace(node, signs=it)
            return _noted(node, *answer(node, fact.round_uid), now), []
        case FirstNodeAnswered():
            return _noted(node, fact.all_asked_at, fact.all_succeeded, now), []
        case _:
            return node, []


def answer(node: Member, round_uid: str) -> tuple[float | None, bool]:
    """Return what this node, the first of its round, replies to a member that has lost the daemon: since when all
    members have asked, or None, and whether all have succeeded.

    A first node that has a daemon gives no sign, because the daemon could form a round with it.
    """
    it, group, end = node.signs, node.worker_group, node.final_status
    if group is None or not round_uid == it.round_uid == group.round_uid:
        return None, False
    if isinstance(end, Ended):
        return None, end.outcome is Outcome.SUCCEEDED and node.watermark.round_uid == round_uid
    others = group.assignment.group_size - 1
    has_all = _takes_part(node, group) and node.away is not None and 0 < others == len(it.asked_at)
    return min(it.asked_at.values()) if has_all else None, node.succeeded and len(it.succeeded) == others


def _noted(node: M, all_asked_at: float | None, all_succeeded: bool, now: float) -> M:
    it = node.signs
    known_at = now if all_succeeded and it.all_succeeded_at is None else it.all_succeeded_at
    return replace(node, signs=replace(it, at=max(it.at, all_asked_at or 0.0), all_succeeded_at=known_at))


def _pause_if_due(node: M, group: WorkerGroup, now: float) -> Decided[M]:
    """Order `PauseWorkers` if no daemon answers, and there has been no sign for PAUSE_S that the round still runs.

    Rule "Pause": A launcher without a daemon pauses its workers after 45 s without a sign that their round runs. Signs
    are a finished step, and the first node's answer that all members have asked it in that time.
    Why: The daemon replaces a silent node after 60 s, and the old workers would write over the files of the new ones.
    Checked in tests/sim/world/one_round.py.

    Example: a node loses its network, and its workers block in a collective. After 45 s it pauses them, so they can
    write nothing when the daemon gives their ranks to another node.
    """
    it = node.signs
    if not _looks(node, group) or now < it.at + PAUSE_S:
        return node, []
    line = LogLine(Topic.WARN, messages.paused(group.assignment, PAUSE_S))
    return replace(node, signs=replace(it, paused_at=now)), [PauseWorkers(is_on=True), line]


def follow(node: M, now: float) -> Decided[M]:
    """While no daemon answers, order `LookAtWorkers` and `AskFirstNode` at intervals, to learn whether the round still
    runs. Let paused workers go on after a sign, or leave the job if none comes within the join timeout."""
    it, group = node.signs, node.worker_group
    if group is None or it.round_uid != group.round_uid:
        return node, []
    orders: list[Order] = []
    if it.paused_at is not None:
        node, orders = _end_pause(node, group, it.paused_at, now)
    if node.succeeded and len(it.succeeded) == group.assignment.group_size - 1 > 0:
        node = _noted(node, None, True, now)
    if now >= node.signs.look_at and _looks(node, group):
        node = replace(node, signs=replace(node.signs, look_at=now + LOOK_S))
        orders.append(LookAtWorkers(group.round_uid))
    if it.link is not None and now >= it.ask_at and _asks(node, group):
        node = replace(node, signs=replace(node.signs, ask_at=now + _ask_s(group)))
        rank = group.assignment.group_rank
        orders.append(AskFirstNode(link=it.link, round_uid=it.round_uid, group_rank=rank, has_succeeded=node.succeeded))
    return node, orders


def due_at(node: Member) -> float | None:
    """Return when `follow` next looks at the workers, asks the round's first node, or gives up on paused workers. None:
    it has nothing to do."""
    it, group = node.signs, node.worker_group
    if group is None or it.round_uid != group.round_uid or it.link is None:
        return None
    instants = [it.look_at] * _looks(node, group) + [it.ask_at] * _asks(node, group)
    if it.paused_at is not None and not node.leaving_for_good:
        instants.append(it.paused_at + node.config.join_timeout_s)
    return min(instants, default=None)


def _takes_part(node: Member, group: WorkerGroup) -> bool:
    is_well = group.phase in (*workers.LIVE, WorkerGroupPhase.SUCCEEDED) and not group.cannot_continue
    return is_well and node.is_current and not node.leaving_for_good and not node.config.service


def _looks(node: Member, group: WorkerGroup) -> bool:
    it = node.signs
    may_pause = node.away is not None and it.link is not None and it.paused_at is None
    return may_pause and group.phase is WorkerGroupPhase.RUNNING and _takes_part(node, group)


def _asks(node: Member, group: WorkerGroup) -> bool:
    needs_link = node.away is not None or (node.unstored is not None and node.succeeded)
    return needs_link and group.assignment.group_rank > 0 and _takes_part(node, group)


def _ask_s(group: WorkerGroup) -> float:
    return min(max(LOOK_S, group.assignment.group_size / ASKS_A_S), ASK_MAX_S)


def _end_pause(node: M, group: WorkerGroup, paused_at: float, now: float) -> Decided[M]:
    over = replace(node, signs=replace(node.signs, paused_at=None, steps=None))
    if group.stop_at is not None:
        return over, []
    keeps_seat = node.away is None and not isinstance(node.final_status, Removed)
    if (keeps_seat or now < node.signs.at + PAUSE_S) and not _is_replaced(node, group):
        line = LogLine(Topic.NEWS, messages.goes_on_after_pause(now - paused_at))
        return over, [PauseWorkers(is_on=False), *([line] if node.is_current else [])]
    timeout_s = node.config.join_timeout_s
    if now >= paused_at + timeout_s and not node.leaving_for_good:
        reason = messages.paused_for_good(timeout_s, node.config.endpoints)
        return replace(node, leaving=LeaveRequested(signal=0, reason=reason)), []
    return node, []


def kill(node: M, now: float, *, can_leave_round: bool) -> Decided[M] | None:
    """Order SIGKILL without a grace for workers that must stop, if they are paused or a later round has begun without
    this node. None: they stop as usual. `can_leave_round`: they loop over `rdzv.rounds()`, so a later round only makes
    them leave theirs.

    Rule "Seat given away": A node kills its workers without a chance to save if a later round has begun without it, or
    if their round ends on this node while they are paused.
    Why: A handler of SIGTERM, or a rescue, would save an old step over a newer one.
    Checked in tests/node/unit/agent/membership/test_signs.py.

    Example: a node returns from a partition, and learns that round 3 trains without it. Its workers of round 2 get
    SIGKILL, so they cannot save step 100 over step 400.
    """
    it, group = node.signs, node.worker_group
    if group is None or not group.spawned or group.terminated or it.round_uid != group.round_uid or it.is_killed:
        return None
    is_paused, is_replaced = it.paused_at is not None, _is_replaced(node, group)
    if not is_paused and (not is_replaced or can_leave_round):
        return None
    node = replace(node, signs=replace(it, is_killed=True, paused_at=None))
    if group.stop_at is not None:
        return node, [KillNow()]
    stopping = replace(group.moved(dict.fromkeys(workers.LIVE, WorkerGroupPhase.STOPPING)), stop_at=now)
    stop = Stop(round_uid=group.round_uid, signal=int(signal.SIGKILL), grace_s=0.0, next_round=True)
    line = LogLine(Topic.WARN, messages.killed_unsaved(is_replaced=is_replaced))
    return replace(node, worker_group=stopping), [stop, KillNow(), line]


def _is_replaced(node: Member, group: WorkerGroup) -> bool:
    watermark, number = node.watermark, group.assignment.round
    return node.signs.later_round > number or (watermark.round > number and watermark.round_uid != group.round_uid)


def lingers_until(node: Member) -> float | None:
    """Return until when a node that knows of all members' success must stay, so that the others can still ask it.

    Only the first node has to wait. None: it does not know of that success.
    """
    it, group = node.signs, node.worker_group
    if group is None or it.round_uid != group.round_uid or it.all_succeeded_at is None:
        return None
    return it.all_succeeded_at + (0.0 if group.assignment.group_rank else LINGER_ASKS * _ask_s(group))
