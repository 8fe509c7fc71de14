"""Why a round broke, and what follows from it (Root cause, Charge, Success is kept, Unreachable peers).

A round breaks at the first failure that is reported. Its cause may change until the end of every member is known. Then
it is fixed once and uses a restart at most once.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.exit_codes import BAD_NUMBERS, DO_NOT_RUN_AGAIN, RUN_AGAIN
from rendezvousd.common.model import DIVERGED, HOPELESS, SPAWN, Outcome, WorkerGroupPhase
from rendezvousd.common.resumes import may_follow_from_resume
from rendezvousd.common.text import NAMES_MAX
from rendezvousd.core.counts import recompute, update_node
from rendezvousd.core.exit_text import timeout_in
from rendezvousd.core.lease_math import pause_s
from rendezvousd.core.model import Cause, CauseKind, Ending, Job, MembershipEnd, Node, NodeUid, PeerCheck, Round, SitOut
from rendezvousd.core.rules import flaky_hosts, pauses, verdicts
from rendezvousd.core.rules.growth import backoff_after
from rendezvousd.core.rules.suspects import CAUSES_MAX, clear_bystanders, hopeless, weigh


def add_cause(job: Job, cause: Cause, now: float) -> Job:
    """Return the job with this cause added to its last round. The round breaks if it was running."""
    round_ = job.round
    if job.ending is not None or round_ is None or round_.final:
        return job
    if len(round_.causes) >= CAUSES_MAX and _order(cause) >= _order(round_.causes[-1]):
        return job  # thousands of victims must not sort the causes again
    causes = tuple(sorted((*round_.causes, cause), key=_order)[:CAUSES_MAX])
    if round_.broken_at is not None:
        return replace(job, round=replace(round_, causes=causes))
    round_ = replace(round_, causes=causes, broken_at=now)
    return recompute(replace(job, round=round_, short_at=None, enough_at=None, waiting_at=None), now)


def end_membership(job: Job, uid: NodeUid, end: MembershipEnd) -> Job:
    """Return the job with the end of this membership in the last round. The first end that is reported stands."""
    round_ = job.round
    if round_ is None or uid not in round_.index or uid in round_.ends:
        return job
    done = round_.done + (end is MembershipEnd.SUCCEEDED and round_.broken_at is None)
    return replace(job, round=replace(round_, ends=round_.ends.set(uid, end), done=done))


def give_up_seat(job: Job, uid: NodeUid, end: MembershipEnd) -> Job:
    """Return the job in which this member has given up its seat for good. The caller must update the node, if it is
    attached."""
    round_ = job.round
    if round_ is None or uid not in round_.index or uid in round_.given_up:
        return job
    return replace(job, round=replace(round_, given_up=round_.given_up.set(uid, end)))


def give_up_surplus(job: Job, now: float) -> Job:
    """Return the job in which the last members of its round are spares, if an operator wants fewer nodes."""
    if job.round is None:
        return job
    seated = [seat.uid for seat in job.round.seats if seat.uid not in job.round.given_up]
    for uid in seated[job.spec.wanted_nodes :]:
        job = give_up_seat(job, uid, MembershipEnd.STOPPED)
        if (node := job.nodes.get(uid)) is not None:
            job = update_node(job, node, now)
    return job


def has_succeeded(job: Job, uid: NodeUid) -> bool:
    """Return whether the member succeeded in the last round before the round broke. This success is kept.

    Rule "Success is kept": If all workers of a node succeeded before the round broke, this success stands when the node
    leaves or is lost.
    Why: A finished node has nothing left to lose.
    Checked in tests/unit/daemon/core/rules/test_root_cause.py.
    """
    return job.round is not None and job.round.ends.get(uid) is MembershipEnd.SUCCEEDED


def has_saved(node: Node, round_: Round) -> bool:
    """Return whether its workers of this round have stopped as agreed. A member that has not heard of the round yet
    still reports those of an earlier one."""
    group = node.worker_group
    return group is not None and group.round_uid == round_.uid and group.phase is WorkerGroupPhase.DRAINED


def is_missed(job: Job, uid: NodeUid) -> bool:
    """Return whether the round breaks if this member goes. It does not if all its workers have succeeded, or have saved
    their state for an agreed stop, which others may still do."""
    if job.running is not None and uid in job.running.ends and has_saved(job.nodes[uid], job.running):
        return False
    return not has_succeeded(job, uid)


def fix_root_cause(job: Job, now: float) -> Job:
    """Return the job with the root cause of its broken round fixed, if the end of every member is known.

    Rule "Root cause": A round breaks at the first failure. Its cause is fixed when the end of every member is known: a
    lost node comes before the failures that follow from it, and secondary failures come last. A member that never
    reports to a new leader counts as lost before all failures, unless it is known to have outlived the break.
    Why: A collective fails faster than a lease expires, so the first report often blames the wrong node.
    Checked in tests/unit/daemon/core/rules/test_root_cause.py.

    While only peers of a failed worker have ended on a node, its other workers have 2 s to end by themselves, because
    the first one to fail may exit last (rdzv.node.agent.first_failure).
    """
    round_ = job.round
    if job.ending is not None or round_ is None or round_.broken_at is None or round_.final:
        return job
    if len(round_.ends) < len(round_.seats):
        return job
    if job.peer_check.members:
        return job  # it may find another cause
    assert round_.cause is not None
    apart_at = _apart_at(job, round_)
    short_rounds = job.backoff.short_rounds
    job = replace(job, round=replace(round_, final=True), backoff=backoff_after(job, round_), apart_at=apart_at)
    hosts = flaky_hosts.judge(verdicts.decide(job, round_, now), round_, now)
    job = verdicts.excuse(hosts.job) if hosts.pauses else hosts.job
    is_free = verdicts.is_free(job, round_)
    if is_free:
        job = replace(job, backoff=replace(job.backoff, short_rounds=min(short_rounds, job.backoff.short_rounds)))
    if hosts.pauses:
        return _wait_for_starts(job, round_.cause, hosts, now)
    return _after_root_cause(job, round_, now, is_free=is_free, is_replaced=hosts.is_replaced)


def _after_root_cause(job: Job, round_: Round, now: float, *, is_free: bool, is_replaced: bool) -> Job:
    """Let the nodes sit out that must, or else use a restart. `is_replaced`: a spare takes the seat of the cause."""
    assert round_.cause is not None
    if verdicts.has_own_rule(job, round_, round_.cause):
        return job
    if is_free and round_.cause.kind.is_failure and not verdicts.may_shrink(job, round_):
        return clear_bystanders(job, round_)
    job, out = weigh(job, round_, now)
    if out:
        job = _suspend(job, out, now)
    is_excused = is_free or is_replaced or round_.cause.uid in out or _follows_resume(job, round_, round_.cause)
    if round_.cause.kind.is_failure and not is_excused:
        return _charge(job, round_, round_.cause, now)
    if round_.cause.kind is CauseKind.NETWORK:  # members that cannot reach a lost host do not sit out
        return _cool_down(job, round_, now)
    return job


def _wait_for_starts(job: Job, cause: Cause, hosts: flaky_hosts.Outcome, now: float) -> Job:
    """Let the nodes sit out whose workers no longer start, or end the job that has tried them for long enough."""
    if hosts.is_in_vain:
        text = f"the workers of {cause.name} have not started for {job.spec.timing.join_s:g} s (join timeout)"
        return end_failed(job, Cause(kind=CauseKind.JOIN_TIMEOUT, at=now, text=f"{text}; {cause.text}"), now)
    notes = []
    for node, seconds in hosts.pauses:
        notes.append(f"node {node.name} sits out for {seconds:g} s: {SitOut.SPAWN.text}")
        job = sit_out(job, node, now + seconds, SitOut.SPAWN, now)
    return verdicts.with_note(job, "; ".join(notes[:NAMES_MAX]))


def _follows_resume(job: Job, round_: Round, cause: Cause) -> bool:
    """Return whether a launcher before 0.8 suspects its rescue of a failure. It limits these rounds by itself."""
    node, failure = job.nodes.get(cause.uid or round_.master.uid), cause.failure
    if node is None or node.work is None or node.worker_group is None or node.worker_group.round_uid != round_.uid:
        return False
    is_suspected = node.work.has_resumed and node.work.recap is None
    return is_suspected and (failure is None or may_follow_from_resume(failure.kind, failure.signal))


def _apart_at(job: Job, round_: Round) -> float | None:
    """Return since when members of consecutive rounds have not reached each other. None: they have."""
    assert round_.broken_at is not None
    if round_.unreachable:
        return job.apart_at if job.apart_at is not None else round_.sealed_at
    lasted = round_.broken_at - round_.sealed_at >= job.spec.timing.short_round_s
    return None if lasted else job.apart_at  # a short round may have broken before a node noticed it


def _order(cause: Cause) -> tuple[bool, bool, bool, float]:
    """Return the sort key of a cause. Causes that no restart can repair come first, consequences of other failures
    last. Of those, a timeout comes first, because it closes connections. A lost node counts from its last message, a
    failure from the time when it happened."""
    victim = cause.failure if cause.failure is not None and cause.failure.likely_secondary else None
    return (not hopeless(cause), victim is not None, victim is not None and not timeout_in(victim.text), cause.at)


def _charge(job: Job, round_: Round, cause: Cause, now: float) -> Job:
    """Use one restart, or end the job if none is left. A round uses at most one.

    Rule "Charge": A worker that fails or hangs uses one of the job's restarts, at most one for each round. Lost nodes,
    growth, operators, the tries of an outage and failures that a resume may have caused use none.
    Why: All nodes must agree on the restart count, also after the daemon was restarted.
    Checked in tests/unit/daemon/core/rules/test_root_cause.py.

    The budget belongs to the job. torchrun counts restarts on each node, so its nodes can disagree.
    """
    watermark = job.watermark
    if watermark.charged_round_uid == round_.uid:
        return job
    if watermark.restarts_used >= job.spec.max_restarts or hopeless(cause):
        return end_failed(job, cause, now)
    watermark = replace(
        watermark, restarts_used=watermark.restarts_used + 1, charged_round=round_.number, charged_round_uid=round_.uid
    )
    job = pauses.note_charge(job, round_)
    hangs = job.work.hangs + (cause.kind is CauseKind.WORKER_HUNG)
    return replace(job, watermark=watermark, work=replace(job.work, hangs=hangs))


def end_failed(job: Job, cause: Cause, now: float) -> Job:
    """Return the job, ended as failed with the exit code of its root cause."""
    code = exit_code_of(cause)
    return conclude(job, Ending(outcome=Outcome.FAILED, at=now, exit_code=code, cause=cause), now)


def conclude(job: Job, ending: Ending, now: float) -> Job:
    """Return the job with this end. All its waits are over."""
    return recompute(
        replace(job, ending=ending, peer_check=PeerCheck(), short_at=None, enough_at=None, waiting_at=None), now
    )


def _cool_down(job: Job, round_: Round, now: float) -> Job:
    """Let the members sit out that could not reach the bootstrap store. If these are most nodes, its host sits out
    instead. Nodes without a seat that failed in earlier rounds count too, because the first report stops all others.

    Rule "Unreachable peers": A node that cannot reach the round's bootstrap store sits out for a growing time. If most
    nodes cannot, in one round or one after the other, the store's host sits out. This uses no restart.
    Why: A broken link between two hosts must not use up the restarts of the job.
    Checked in tests/unit/daemon/core/rules/test_unreachable.py.
    """
    culprits, master = round_.unreachable, round_.master.uid
    earlier = {uid for uid, node in job.nodes.items() if node.unreachables and uid not in round_.index}
    failed = len(culprits) + len(earlier)
    if failed > 1 and 2 * failed > len(round_.seats) - 1 + len(earlier):
        culprits = frozenset({master})
    for uid in culprits:
        node = job.nodes.get(uid)
        if node is None:
            continue
        until_at = now + pause_s(job.spec.timing, node.unreachables)
        node = replace(node, unreachables=node.unreachables + 1)
        job = sit_out(job, node, until_at, SitOut.UNREACHABLE, now)
    return job


def _suspend(job: Job, out: frozenset[NodeUid], now: float) -> Job:
    """Let the nodes sit out whose workers keep failing. A note in the cause reports this to all nodes."""
    notes: dict[str, None] = {}
    for node in sorted((job.nodes[uid] for uid in out if uid in job.nodes), key=lambda n: n.arrival):
        suspect = job.suspects[node.name]
        assert suspect.until_at is not None
        notes[f"node {node.name} sits out for {suspect.until_at - now:g} s: {suspect.why.text}"] = None
        job = sit_out(job, node, suspect.until_at, suspect.why, now)
    return verdicts.with_note(job, "; ".join(list(notes)[:NAMES_MAX]))


def sit_out(job: Job, node: Node, until_at: float, why: SitOut, now: float) -> Job:
    """Return the job in which this node gets no seat until that instant."""
    job = give_up_seat(job, node.uid, MembershipEnd.STOPPED)
    return update_node(job, replace(node, cooling_until_at=until_at, sits_out=why), now)


def exit_code_of(cause: Cause) -> int:
    """Return the exit code of a job that failed for this cause: that of the failed worker, or 128 + n for signal n.
    Whether it helps to run the job again is then unknown."""
    failure = cause.failure
    if failure is None or failure.kind == SPAWN:
        return RUN_AGAIN
    if failure.kind in HOPELESS:
        return BAD_NUMBERS if failure.kind == DIVERGED else DO_NOT_RUN_AGAIN
    return 128 + failure.signal if failure.signal else failure.exit_code or 1
