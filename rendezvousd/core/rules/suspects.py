"""A node whose workers keep failing, while those of the other nodes do not, sits out (Suspects).

The record belongs to a node name and not to a launcher. So a launcher that is started again on a bad host inherits it.
"""

from __future__ import annotations

from collections.abc import Iterable

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.hosts import NO_START
from rendezvousd.common.model import SPAWN
from rendezvousd.core import shape
from rendezvousd.core.counts import update_node
from rendezvousd.core.exit_text import OPTIONS
from rendezvousd.core.lease_math import pause_s
from rendezvousd.core.model import Cause, CauseKind, Job, Node, NodeUid, Round, SitOut, Suspect

# The most likely causes that are kept of one round. More cannot change the root cause, and 10,000 nodes may report
# failures at once.
CAUSES_MAX = 32
# A node that breaks this many rounds in a row sits out.
ROUNDS_IN_A_ROW = 2
# Names that are remembered. With more failing nodes than this, the hosts are not the problem.
SUSPECTS_MAX = 64


def hopeless(cause: Cause) -> bool:
    """Return whether no restart can repair this cause."""
    return cause.failure is not None and cause.failure.kind in OPTIONS


def weigh(job: Job, round_: Round, now: float) -> tuple[Job, frozenset[NodeUid]]:
    """Return the job with its suspects updated after `round_` broke, and the nodes that must sit out.

    The first failure of a node has no consequence. A node sits out after the second failure in a row, after a failure
    that directly follows a pause, or if its workers could not be started. It does so only if enough other nodes are
    there for a round.

    Rule "Suspects": A node that fails in two rounds in a row, also by its hardware, while the others do not fail by
    themselves, sits out for a growing time.
    Why: One bad host must not fail the job.
    Checked in tests/unit/daemon/core/rules/test_suspects.py.

    The time doubles with each further failure, from `--cooldown` to `--cooldown-max`. Ten minutes without a break clear
    the record of the node's name.
    """
    assert round_.broken_at is not None
    lasted = round_.broken_at - round_.sealed_at >= job.spec.timing.growth_backoff_reset_s
    if round_.cause is None or not (round_.cause.kind.is_failure or round_.cause.kind is CauseKind.HARDWARE):
        return (_clear(job, round_) if lasted else job), frozenset()
    blamed = to_blame(round_)
    seats = {uid: round_.seats[round_.index[uid]].name for uid in blamed}
    before = job.suspects
    job = _clear(job, round_, keep=set() if lasted else set(seats.values()))
    for name in sorted(set(seats.values())):
        old = job.suspects.get(name, Suspect())
        job = _remember(job, name, replace(old, rounds=old.rounds + 1, round=round_.number))
    spawn = _spawners(round_)
    out = frozenset(uid for uid, name in seats.items() if uid in spawn or _again(job.suspects[name]))
    if not out or hopeless(round_.cause) or pause_s(job.spec.timing, 0) <= 0:
        return job, frozenset()
    out |= _successors(job, round_, {seats[uid] for uid in out if uid not in job.nodes})
    if shape.usable_without(job, out) < job.spec.min_nodes:
        return job, frozenset()
    for uid, name in sorted(seats.items()):
        if uid in out:
            pauses = 0 if lasted else before.get(name, Suspect()).pauses
            until_at = now + pause_s(job.spec.timing, pauses)
            why = SitOut.SPAWN if uid in spawn else SitOut.FAILING
            job = _remember(job, name, replace(job.suspects[name], pauses=pauses + 1, until_at=until_at, why=why))
    return job, out


def clear_bystanders(job: Job, round_: Round) -> Job:
    """Return the job after a failure that counts against no node. It still ends the rows of those that did not fail."""
    blamed = {round_.seats[round_.index[uid]].name for uid in to_blame(round_)}
    return _clear(job, round_, keep=blamed) if blamed else job


def _successors(job: Job, round_: Round, names: set[str]) -> frozenset[NodeUid]:
    """Return the launchers that replaced members with these names before the root cause of the round was known."""
    if not names:
        return frozenset()
    return frozenset(n.uid for n in job.nodes.values() if n.name in names and n.uid not in round_.index)


def inherit(job: Job, node: Node, now: float) -> Node:
    """Return the new node. It sits out until the pause of the earlier node with its name would end."""
    suspect = job.suspects.get(node.name)
    if suspect is None or suspect.until_at is None or now >= suspect.until_at:
        return node
    return replace(node, cooling_until_at=suspect.until_at, sits_out=suspect.why)


def take_back(job: Job, now: float) -> Job:
    """Return the job without pauses for failed workers, if it has too few nodes otherwise. Workers that no longer
    start keep their pause, because their tries are free."""
    if not job.gathering or job.cause_open or not job.counts.suspended or shape.usable(job) >= job.spec.min_nodes:
        return job
    for node in list(job.nodes.values()):
        if node.cooling_until_at is None or node.sits_out is SitOut.UNREACHABLE:
            continue
        case = job.case_of(node)
        if case is None or case.verdict.evidence != NO_START:
            job = update_node(job, replace(node, cooling_until_at=None), now)
    return job


def to_blame(round_: Round) -> frozenset[NodeUid]:
    """Return the nodes that failed by themselves, if they are few enough that the nodes are the problem and not the
    script.

    A single node always counts as few; several nodes if they are less than half of the round. A worker that could not
    be started is always the node's problem, and so is a fault of its hardware.
    """
    if round_.causes[0].kind is CauseKind.HARDWARE:
        return frozenset({round_.causes[0].uid})
    own = [cause for cause in round_.causes if _own(cause)]
    few = frozenset(cause.uid for cause in own)
    counted = len(round_.causes) < CAUSES_MAX or not _own(round_.causes[-1])
    if counted and (len(few) == 1 or 2 * len(few) < len(round_.seats)):
        return few
    return _spawners(round_) if counted else frozenset()


def _own(cause: Cause) -> bool:
    victim = cause.failure is not None and cause.failure.likely_secondary and cause.failure.kind != SPAWN
    return cause.kind.is_failure and bool(cause.uid) and not victim


def _spawners(round_: Round) -> frozenset[NodeUid]:
    return frozenset(c.uid for c in round_.causes if c.failure is not None and c.failure.kind == SPAWN)


def _again(suspect: Suspect) -> bool:
    return suspect.rounds >= ROUNDS_IN_A_ROW


def _clear(job: Job, round_: Round, keep: Iterable[str] = ()) -> Job:
    """Return the job in which the members of `round_` are no longer suspects, except the names in `keep`."""
    if not job.suspects:
        return job
    members = {seat.name for seat in round_.seats} - set(keep)
    gone = [name for name in job.suspects if name in members]
    suspects = job.suspects
    for name in gone:
        suspects = suspects.delete(name)
    return replace(job, suspects=suspects) if gone else job


def _remember(job: Job, name: str, suspect: Suspect) -> Job:
    suspects: Map[str, Suspect] = job.suspects.set(name, suspect)
    if len(suspects) > SUSPECTS_MAX:
        suspects = suspects.delete(min(suspects, key=lambda n: (suspects[n].round, n)))
    return replace(job, suspects=suspects)
