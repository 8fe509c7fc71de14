"""Choose the launcher that acts on the events of a job, and collect what it must know (Notifier)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.hosts import REPORTS_END, Hosts, LostHost, host_of
from rendezvousd.common.notices import OUTAGE_S
from rendezvousd.core.failures import verdicts
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import Node, NodeReport, NodeUid
from rendezvousd.core.status.state import LostNode

LOSSES_KEPT = 32
LOSS_SHOWN_S = 60.0  # far longer than a heartbeat


def note(job: Job, uid: NodeUid) -> Job:
    """Make the node `uid` the notifier, the one launcher that runs the command of `--on-event`, if it is fitter for
    that than the present one.

    Rule "Notifier": One launcher runs the command of `--on-event`. It keeps that task until it is lost, or a sounder
    one is there.
    Why: A person wants one message, and a bad host may be unable to send it.
    Checked in tests/daemon/sim/test_bad_hosts.py.
    """
    node = job.nodes.get(uid)
    if node is None or node.work is None or not node.work.for_status.duties or job.ending is not None:
        return job
    is_better = not job.status.notifier_flaws or _flaws(job, node) < job.status.notifier_flaws
    return _choose(job, node) if is_better else job


def note_end(job: Job, report: NodeReport) -> Job:
    """Remember which launcher has notified people that all nodes leave, so that those that leave later do not repeat
    it. Forget it when a node reports that stays."""
    if report.work is not None and report.work.for_status.duties & REPORTS_END and not job.status.end_reporter:
        return replace(job, status=replace(job.status, end_reporter=report.uid))
    if job.status.end_reporter and report.leaving is None:
        return replace(job, status=replace(job.status, end_reporter=""))
    return job


def settle(job: Job) -> Job:
    """Choose another launcher to run the command of `--on-event`, if the present one is gone or has become less fit.
    Only then it looks at every node."""
    if not job.status.notifier_flaws or job.ending is not None:
        return job
    node = job.nodes.get(NodeUid(job.status.notifier))
    if node is not None and _flaws(job, node) <= job.status.notifier_flaws:
        return job
    able = (other for other in job.nodes.values() if other.work is not None and other.work.for_status.duties)
    best = min(able, key=lambda other: (_flaws(job, other), other is not node, other.arrival), default=None)
    return _choose(job, best)


def note_loss(job: Job, node: Node, why: str, now: float) -> Job:
    """Remember that `node` was lost, so that the notifier can report it."""
    lean = Node(uid=node.uid, name=node.name, arrival=node.arrival, spec=node.spec, machine=node.machine)
    return replace(
        job, status=replace(job.status, losses=(*job.status.losses, LostNode(lean, why, now))[-LOSSES_KEPT:])
    )


def for_nodes(job: Job, now: float) -> Hosts:
    """Return what all nodes receive about the job's hosts: which are bad or cleared, which launcher is the notifier,
    and what it must report."""
    if not job.status.notifier:
        return Hosts(bad=tuple(case.verdict for case in job.failures.hosts.cases), cleared=job.failures.hosts.cleared)
    has_others = any(node.uid != job.status.notifier and node.leaving is None for node in job.nodes.values())
    has_others = has_others or job.status.end_reporter not in ("", job.status.notifier)
    return replace(for_messages(job, now), notifier_uid=job.status.notifier, has_others=has_others)


def for_messages(job: Job, now: float) -> Hosts:
    """Return the bad, cleared, lost and silent hosts, and a lasting outage, from which the messages of `--on-event` are
    made."""
    streak = job.failures.streak
    lasts = streak.outage is not None and streak.age_s - streak.outage.began_s >= OUTAGE_S
    return Hosts(
        bad=tuple(case.verdict for case in job.failures.hosts.cases),
        cleared=job.failures.hosts.cleared,
        lost=tuple(_lost_host(loss) for loss in job.status.losses if now - loss.at < LOSS_SHOWN_S),
        outage=verdicts.describe_outage(job, now) if job.retry_at is not None and lasts else "",
        silent=_silent_machines(job),
    )


def _silent_machines(job: Job) -> tuple[str, ...]:
    uids = job.failures.silence.nodes if job.failures.silence.is_announced else ()
    nodes = (job.nodes[NodeUid(uid)] for uid in uids if uid in job.nodes)
    return tuple(sorted({node.machine or node.name for node in nodes})[:LOSSES_KEPT])


def _lost_host(loss: LostNode) -> LostHost:
    machine = loss.node.machine or loss.node.name
    text = f"{host_of(loss.node.name, machine)} was lost: {loss.why}"
    return LostHost(node_uid=loss.node.uid, machine=machine, text=text)


def _flaws(job: Job, node: Node) -> tuple[int, ...]:
    """Return the sort key by which the notifier is chosen; the least wins. It prefers a node with more duties, then one
    that is not silent, stays, is sound, and does not host the daemon. If that host dies, another node must be left to
    report it."""
    duties = 0 if node.work is None else node.work.for_status.duties
    is_unsound = bool(node.unfit) or job.case_of(node) is not None
    leaves = node.leaving is not None or node.drain is not None
    return -duties, node.uid in job.failures.silence.nodes, leaves, is_unsound, node.hosts_daemon


def _choose(job: Job, node: Node | None) -> Job:
    if node is None:  # the last one may still have to read that it reports the end
        return replace(job, status=replace(job.status, notifier_flaws=()))
    return replace(job, status=replace(job.status, notifier=node.uid, notifier_flaws=_flaws(job, node)))
