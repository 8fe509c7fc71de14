"""Find nodes that cannot reach each other, and train without one of them (Broken links).

Such nodes fail like victims, and so do all others. Their errors do not name the peer. So if a round has only secondary
failures, or hangs, each node connects to the stores that the others offer for the next round. This takes milliseconds
if all links work. A node that is left out stays out until its peers reach it again, because another attempt to train
would cost the timeout of a collective.

If gloo or NCCL has failed before a first step, the nodes also exchange a large message on the path of that library.
"""

from __future__ import annotations

from collections import Counter

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.alert_kinds import NETWORK
from rendezvousd.common.model import COLLECTIVE
from rendezvousd.common.paths import GLOO, NCCL
from rendezvousd.common.text import exception_at, first_few
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.failures.state import PeerCheck
from rendezvousd.core.job import Examined, Job
from rendezvousd.core.membership.breaking import sit_out
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.counts import update_node
from rendezvousd.core.membership.host import SitOut
from rendezvousd.core.membership.node import NodeUid, Offer
from rendezvousd.core.round import Round

CHECK_S = 5.0  # for offers and replies; a node gives up a connection after 2 s
AGAIN_S = 5.0  # between two looks at a node that is left out
MEMBERS_MAX = 64  # the number of connections grows with the square


def examine(job: Job, round_: Round, now: float) -> Examined:
    """Let the members connect to each other, and blame a link that fails once all have replied or CHECK_S is over.

    Rule "Broken links": If a round has only secondary failures, or hangs, its nodes connect to each other. Of two that
    fail, one sits out until the other reaches it. This uses no restart.
    Why: All ranks fail alike, and the first one is often on a healthy node.
    Checked in tests/daemon/unit/core/failures/test_peers.py.

    For example, all ranks fail with a reset connection, and b cannot connect to c. Node c sits out until b reaches it
    again.
    """
    if job.failures.peer_check.round_uid != round_.uid:
        if job.failures.peer_check.members:
            return job, None  # it is of an earlier round, and `settle` drops it
        job = _begin(job, round_, now)
    due_at = job.failures.peer_check.due_at
    return _finish(job, round_, now) if due_at is not None and (now >= due_at or _is_complete(job)) else (job, None)


def settle(job: Job, now: float) -> Job:
    """Drop the check of an earlier round, and keep each node out that its peers still do not reach."""
    round_, check = job.round, job.failures.peer_check
    if job.ending is not None:
        return job
    if round_ is None or (check.members and check.round_uid != round_.uid):
        return (
            replace(job, failures=replace(job.failures, peer_check=PeerCheck()))
            if check.members or check.apart
            else job
        )
    return _keep_apart(job, now) if check.apart else job


def wanted(job: Job) -> tuple[tuple[NodeUid, ...], tuple[Offer, ...]] | None:
    """Return the nodes that must test their connections to their peers, and the offers with the addresses to connect
    to. None: no peer check is open, and no node is kept out by one."""
    check = job.failures.peer_check
    if not check.members and not check.apart:
        return None
    nodes = {*check.members, *(uid for others in check.apart.values() for uid in others)}
    offers = (job.nodes[uid].offer for uid in sorted({*check.members, *check.apart}) if uid in job.nodes)
    return tuple(sorted(nodes)), tuple(offer for offer in offers if offer is not None)


def _begin(job: Job, round_: Round, now: float) -> Job:
    cause = round_.cause
    assert cause is not None
    failure = cause.failure
    only_victims = failure is not None and failure.likely_secondary and failure.kind in ("", COLLECTIVE)
    if not only_victims and cause.kind is not CauseKind.WORKER_HUNG:
        return job
    # In a large job: the nodes that failed first, and other ones in each round.
    first = round_.number * MEMBERS_MAX // 2 % len(round_.seats)
    seats = (*round_.seats[first:], *round_.seats[:first])
    failed = (it.uid for it in round_.causes if not round_.is_service(it.uid))
    uids = dict.fromkeys((*failed, *(seat.uid for seat in seats)))
    able = [uid for uid in uids if (it := job.nodes.get(uid)) is not None and it.member and it.reached is not None]
    if len(able) < 2:
        return job
    members = tuple(sorted(able[:MEMBERS_MAX], key=round_.index.__getitem__))
    check = replace(job.failures.peer_check, round_uid=round_.uid, members=members, due_at=now + CHECK_S)
    library = _library(job, round_) if only_victims else ""
    return replace(
        job,
        failures=replace(
            job.failures, peer_check=replace(check, library=library or (check.library if check.apart else ""))
        ),
    )


def _library(job: Job, round_: Round) -> str:
    """Return "gloo" or "nccl" if the round has failed in that library before its first step, so that the peer check
    tests that library's network path too. Otherwise return an empty text, because a path that workers do not use may be
    broken in a healthy job."""
    if job.status.reached is not None and job.status.reached.round == round_.number:
        return ""
    failure = round_.causes[0].failure
    error = "" if failure is None else failure.text[exception_at(failure.text) or 0 :].lower()
    return next((it for it in (GLOO, NCCL) if it in error), "")


def _reaches(job: Job, uid: NodeUid, other: NodeUid) -> bool | None:
    """Return whether the node `uid` could connect to the address in the present offer of the node `other`. None: it has
    not reported that."""
    node, target = job.nodes.get(uid), job.nodes.get(other)
    if node is None or node.reached is None or target is None or target.offer is None:
        return None
    return node.reached.get(target.offer.offer_id)


def _is_complete(job: Job) -> bool:
    members = [uid for uid in job.failures.peer_check.members if uid in job.nodes]
    return all(_reaches(job, uid, other) is not None for uid in members for other in members if uid != other)


def _finish(job: Job, round_: Round, now: float) -> Examined:
    broken = _broken(job)
    out = _to_leave_out(broken, round_)
    apart = job.failures.peer_check.apart.update(
        {it: tuple(uid for uid, to in broken if to == it and uid not in out) for it in out}
    )
    library = job.failures.peer_check.library
    job = replace(
        job, failures=replace(job.failures, peer_check=PeerCheck(round_uid=round_.uid, apart=apart, library=library))
    )
    if not broken:
        return job, None
    node, at = job.nodes[out[0]], min(it.at for it in round_.causes)
    text = _describe(job, broken) + (f" on the network path of {library}" if library and node.paths else "")
    cause = Cause(kind=CauseKind.NETWORK, at=at, text=text, uid=node.uid, name=node.name)
    for uid in out:
        job = sit_out(job, job.nodes[uid], now + AGAIN_S, SitOut.UNREACHABLE, now)
    return job, (cause,)


def _broken(job: Job) -> list[tuple[NodeUid, NodeUid]]:
    """Return the pairs of nodes (from, to) whose connection has failed in the peer check. A node without any reply may
    have died, which is no fault of a link. But if the workers' path is known to fail, the same fault may hold up its
    messages to the daemon, so it counts."""
    is_known = job.failures.peer_check.library and any(it.kind == NETWORK for it in alerts.standing(job))
    members = [
        uid for uid in job.failures.peer_check.members if uid in job.nodes and (is_known or job.nodes[uid].reached)
    ]
    unready = {uid for uid in members if is_known and job.nodes[uid].offer is None}
    links = ((uid, other) for uid in members if uid not in unready for other in members)
    return [(uid, other) for uid, other in links if other in unready or _reaches(job, uid, other) is False]


def _to_leave_out(broken: list[tuple[NodeUid, NodeUid]], round_: Round) -> list[NodeUid]:
    """Return a few nodes without which none of the `broken` links remains. Prefer those in the most links, then those
    that cannot be reached, then high ranks."""
    out = []
    while broken:
        links, targets = Counter(uid for link in broken for uid in link), {target for _, target in broken}
        *_, worst = max((count, uid in targets, round_.index[uid], uid) for uid, count in links.items())
        out.append(worst)
        broken = [link for link in broken if worst not in link]
    return out


def _describe(job: Job, broken: list[tuple[NodeUid, NodeUid]]) -> str:
    texts: dict[frozenset[NodeUid], str] = {}
    for link in broken:
        one, other = (job.nodes[uid].name for uid in link)
        both = frozenset(link) in texts
        texts[frozenset(link)] = (
            f"nodes {other} and {one} cannot reach each other" if both else f"node {one} cannot reach {other}"
        )
    return "; ".join(first_few(list(texts.values()), "links are broken"))


def _keep_apart(job: Job, now: float) -> Job:
    """Extend the pause of each node that a peer check has left out and that its peers still do not reach. Forget those
    that they reach again."""
    apart = {}
    for uid, others in job.failures.peer_check.apart.items():
        node = job.nodes.get(uid)
        if node is None or all(_reaches(job, other, uid) for other in others if other in job.nodes):
            continue
        apart[uid] = others
        if node.cooling_until_at is None or now >= node.cooling_until_at:
            job = update_node(job, replace(node, cooling_until_at=now + AGAIN_S), now)
    if len(apart) == len(job.failures.peer_check.apart):
        return job
    return replace(job, failures=replace(job.failures, peer_check=replace(job.failures.peer_check, apart=Map(apart))))
