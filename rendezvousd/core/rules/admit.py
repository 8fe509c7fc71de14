"""Decide which job a node belongs to, and whether it is admitted (Admit, Identity, Instance)."""

from __future__ import annotations

import enum
from itertools import chain

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.exit_codes import RUN_AGAIN, USAGE
from rendezvousd.common.explanations import About
from rendezvousd.common.model import JobUid, JobWatermark
from rendezvousd.common.services import needs_text
from rendezvousd.core.command import continues, is_same, or_entry
from rendezvousd.core.counts import drop_node, recompute
from rendezvousd.core.ledger import Ledger
from rendezvousd.core.lineup import Lineup
from rendezvousd.core.model import Departure, Job, JobSpec, Node, NodeReport, NodeUid
from rendezvousd.core.rules import decisions, lost, restored, trainings, worker_lease
from rendezvousd.core.rules.recover import begin, is_sole_member
from rendezvousd.core.settings import Limits
from rendezvousd.core.streak import Streak
from rendezvousd.core.users import is_stranger, with_user

DAEMON = "rendezvousd"
# The keys of --rdzv-conf that set these.
OPTIONS = {
    "join_s": "join_timeout",
    "last_call_s": "last_call_timeout",
    "last_call_max_s": "last_call_max",
    "growth_delay_s": "growth_delay",
    "growth_delay_max_s": "growth_delay_max",
    "heartbeat_s": "heartbeat",
    "lease_s": "lease",
    "short_round_s": "short_round",
}


class Instance(enum.Enum):
    """Which job a node means by a run id."""

    THIS = "this"  # the existing job
    NEW = "new"  # a new submission that replaces the existing job
    WAITS = "waits"  # a new submission that must wait until the existing job is over
    SUPERSEDED = "superseded"  # an earlier job that was replaced
    BESIDE = "beside"  # another command, which runs at the same time with its own run id
    FOREIGN = "foreign"  # another user's job has the run id


def instance(job: Job | None, report: NodeReport, now: float) -> Instance:
    """Return which job the reporting node belongs to.

    The outcome of an ended job is for its own nodes, and for launchers that were started before it ended. A new
    submission replaces a job without nodes. If those nodes were lost by silence, it waits for some time, because they
    may return with their workers; a node with the same options and command continues their job instead. A node of
    another submission joins a live job, unless it must be kept apart. Then it waits until the job is over.

    Rule "Instance": A run id names one live job. After its end, a new submission starts a new job. So does another
    command after the death of all nodes. No launcher receives the end of a job whose nodes died before it was started.
    Why: A requeued job must not receive the outcome of the job before it.
    Checked in tests/daemon/unit/core/rules/test_admit.py.
    """
    if job is None:
        return Instance.NEW
    if is_stranger(job, report):
        is_over = job.ending is not None and not in_the_way(job, now) and report.watermark.job_uid != job.uid
        return Instance.NEW if is_over else Instance.FOREIGN
    if report.uid in job.nodes or report.uid in job.gone or report.watermark.job_uid == job.uid:
        return Instance.THIS
    return _for_newcomer(lost.for_newcomer(job), report, now)


def _for_newcomer(job: Job, report: NodeReport, now: float) -> Instance:
    """Return which job a node belongs to that this job does not know."""
    if restored.is_outdated(job, report):
        return Instance.NEW
    if yields_to(job, report, now):
        return Instance.THIS
    waited = now < job.provisional_until_at and report.resumed and report.watermark.round == 0
    if waited and not kept_apart(job, report):
        return Instance.THIS  # it waited for a first round when the daemon was restarted, as this job does
    if not waited and report.watermark.job_uid and (job.watermark.round > 0 or report.watermark.round == 0):
        return Instance.SUPERSEDED
    if other_command(job, report):
        if job.ending is None and job.nodes:
            return Instance.BESIDE
    elif _joins(job, report, now):
        return Instance.THIS
    return Instance.WAITS if in_the_way(job, now) else Instance.NEW


def _joins(job: Job, report: NodeReport, now: float) -> bool:
    """Return whether a launcher that was never in this job joins it."""
    other = _other_submission(job, report)
    if job.ending is not None:
        return not other and job.ending.timed and report.uptime_s >= now - job.ending.at + job.ending.silent_s
    if kept_apart(job, report) or (other and not job.nodes):
        return False
    if job.nodes and not other:
        return True  # it is refused if its options differ
    if _other_options(job, report):
        return False
    if job.nodes:
        return True
    if runs_another(job, report):
        return False
    same = bool(report.submission) and report.submission == job.submission
    return same or job.recovering is not None or lost.may_return(job, now)


def takes_up(stored: Job, report: NodeReport, now: float) -> bool:
    """Return whether a new launcher continues a job of the local backend, none of whose nodes has returned.

    Rule "Continued job": If the daemon and all launchers of a job with a store die together, the job counts as lost at
    the daemon's start. A new launcher continues it as it would without that restart.
    Why: With an empty store, the script would train its data again.
    Checked in tests/daemon/wire/test_local_backend.py.
    """
    lost_at = stored.began_at if stored.nodes else stored.lost_at
    without_nodes = replace(stored, nodes=Map(), lost_at=lost_at, recovering=None)
    return not report.watermark.job_uid and instance(without_nodes, report, now) is Instance.THIS


def runs_another(job: Job, report: NodeReport) -> bool:
    """Return whether the node has another script or other arguments than the members of the last round."""
    return not report.spec.is_service and not continues(or_entry(report.command, report.entry), job.commands)


def other_command(job: Job, report: NodeReport) -> bool:
    """Return whether the node has this run id only because it shares an allocation with another command.

    Rule "One command": Nodes that share a run id only by default are one job only if they run the same command. No node
    receives the success of a command that is not its own.
    Why: An allocation may run several commands at once, and exit code 0 must mean that the script has run.
    Checked in tests/daemon/unit/core/rules/test_command.py.
    """
    command = report.command
    if command is None or not command.own_run_id or job.command is None or _other_submission(job, report):
        return False
    known = chain((job.command,), (node.command for node in job.nodes.values()))
    return not any(it is not None and is_same(command, it) for it in known)


def kept_apart(job: Job, report: NodeReport) -> bool:
    """Return whether this node must stay out of the live job: both have an exclusive token, and the tokens differ.

    A token that comes from a scheduler's job id does not keep a node apart if the user named the job. A second
    scheduler job is a usual way to add or replace nodes.
    """
    return report.exclusive and bool(job.exclusive) and report.submission != job.exclusive


def _other_submission(job: Job, report: NodeReport) -> bool:
    """Return whether both have a token and the tokens differ."""
    return bool(report.submission) and bool(job.submission) and report.submission != job.submission


def in_the_way(job: Job, now: float) -> bool:
    """Return whether a new submission must wait until this job is over."""
    if job.ending is not None:  # its workers stop, and its nodes read the outcome first
        return job.counts.busy > 0 or (bool(job.nodes) and now < job.ending.at + worker_lease.longest_lease_s(job))
    job = lost.for_newcomer(job)
    return bool(job.nodes) or job.recovering is not None or lost.expected(job, now)


def why_it_waits(job: Job, report: NodeReport, now: float) -> str:
    """Return why a node waits for the end of the job with its run id, for people."""
    if job.ending is not None:
        rest = "its last workers are stopping" if job.counts.busy else "its nodes are reading the outcome"
        return f"job {job.run_id!r} has ended, and {rest}; then a new one starts"
    job = lost.for_newcomer(job)
    if kept_apart(job, report):
        who = f"belongs to submission {job.exclusive}, and this node to {report.submission}"
    elif _other_submission(job, report) and not job.nodes:
        who = f"belongs to submission {job.submission}, and this node to {report.submission}"
    elif other_command(job, report):
        who = "ran another command"
    elif runs_another(job, report):
        who = "ran another script or other arguments"
    else:
        who = f"has other options ({_other_options(job, report)})"
    if job.lost_at is not None and not job.nodes:
        ago_s, left_s = now - job.lost_at, job.lost_at + job.spec.timing.recovery_s - now
        until = (
            f"its nodes were lost {ago_s:.0f} s ago; a new job starts in {max(0.0, left_s):.0f} s unless they return"
        )
    else:
        nodes = f"{len(job.nodes)} nodes are" if len(job.nodes) != 1 else "1 node is"
        until = f"this node waits until its {nodes} gone, then it starts a new job"
    return f"job {job.run_id!r} {who}; {until}"


def about_wait(job: Job) -> About:
    """Return what `why_it_waits` is about."""
    if job.ending is not None:
        return About.OTHER
    job = lost.for_newcomer(job)
    return About.OTHER if job.lost_at is not None and not job.nodes else About.BEHIND_JOB


def yields_to(job: Job, report: NodeReport, now: float) -> bool:
    """Return whether this job, which a newcomer founded, must yield to an older job that the reporting node still
    has."""
    provisional = now < job.provisional_until_at
    return provisional and report.resumed and report.watermark.round > 0 and report.watermark.job_uid != job.uid


def overlap(job: Job | None, report: NodeReport) -> str:
    """Return a warning if this node trains in an older job while this job, with the same run id, has had a round.
    Empty: it does not."""
    group = report.worker_group
    if job is None or job.round is None or group is None or not group.alive:
        return ""
    if report.uid in job.nodes or report.uid in job.gone or report.watermark.job_uid in ("", job.uid):
        return ""
    return (
        f"two rounds of this job ran at the same time; node {report.name} was still in its round {group.round}; "
        f"{job.round.master.name} began another one as rank 0; check the files that both wrote"
    )


def found(run_id: str, report: NodeReport, *, uid: JobUid, seed: str, now: float, remembers: bool = True) -> Job:
    """Return a new job for its first node. The node itself is still to be admitted.

    Numbers continue from the greatest that this node ever received, and the job keeps the uid that the node reports. So
    the nodes of a job whose daemon lost its memory find each other again. `remembers`: this daemon would know of
    workers that ran before its clock started at 0.
    """
    watermark = report.watermark if report.watermark.job_uid else JobWatermark(job_uid=uid)
    job = Job(
        run_id=run_id,
        uid=watermark.job_uid,
        seed=seed,
        spec=report.job_spec,
        lineup=Lineup(needs=report.needs, awaits_options=report.spec.is_service),
        began_at=now,
        timed=not watermark.round,
        watermark=watermark,
        submission=report.submission,
        exclusive=report.submission if report.exclusive else "",
        provisional_until_at=0.0 if remembers or watermark.round else report.job_spec.timing.recovery_max_s,
    )
    job = worker_lease.note_lease(with_user(job, report), report.lease_s)
    if not remembers:
        job = worker_lease.drop_expired(worker_lease.wait_for_unknown(job), now)
    return begin(job, watermark, now) if watermark.round else job


def superseding(old: Job, report: NodeReport, *, uid: JobUid, seed: str, now: float) -> Job:
    """Return a new job that replaces `old` under the same run id.

    Round numbers continue, so offers for `old` are not valid. Nodes that were removed stay out: a launcher that has not
    yet read that it was removed cannot distinguish the new job from the old one.
    """
    job = found(old.run_id, report, uid=uid, seed=seed, now=now)
    is_own = not is_stranger(old, report)
    job = replace(job, trainings=trainings.inherited(old, report) if is_own else ())
    if restored.is_outdated(old, report):
        return job  # it has replaced `old` before, and its round may run
    job = decisions.inherit(job, old) if is_own else job
    old = worker_lease.wait_for_all(old, now if old.ending is None else old.ending.at)
    job = replace(
        job, gone=old.gone, departures=old.departures, recovering=None, unreachable_waits=old.unreachable_waits
    )
    if job.watermark.round >= old.watermark.round:
        return job
    return replace(job, watermark=replace(job.watermark, round=old.watermark.round, round_uid=old.watermark.round_uid))


def admit(job: Job, report: NodeReport, limits: Limits, now: float) -> tuple[Job, Node | None]:
    """Return the job and the new node, which is still to be added to it. None if the node is refused.

    Rule "Admit": A node whose options agree with the job's is admitted until the job ends. Otherwise it is refused, and
    the text names each difference.
    Why: Nodes with different options would form rounds that no user asked for.
    Checked in tests/daemon/unit/core/rules/test_admit.py.
    """
    difference = _other_options(job, report)
    if difference and job.ending is None:  # a node that arrives after the end only receives the outcome
        reason = f"{difference}; give all nodes of the job the same options"
        gone = Departure(by=DAEMON, reason=reason, exit_code=USAGE)
        return block(job, report.uid, gone, limits), None
    if job.lineup.awaits_options and not report.spec.is_service and job.ending is None:
        return block(job, report.uid, Departure(by=DAEMON, reason=report.unfit, exit_code=USAGE), limits), None
    if len(job.nodes) >= limits.nodes_per_job:
        reason = f"job {job.run_id!r} has {len(job.nodes)} nodes, the limit of this daemon (--max-nodes-per-job)"
        return block(job, report.uid, Departure(by=DAEMON, reason=reason, exit_code=RUN_AGAIN), limits), None
    node = Node(
        uid=report.uid, name=report.name, arrival=job.arrivals, spec=report.spec, started_at=report.started_at(now)
    )
    job = lost.admitted(job, report.uid, report.name, now)
    if job.provisional_until_at and now < limits.first_round_delay_s:
        until_at = float(limits.first_round_delay_s)
        job = replace(job, expects_until_at=until_at, provisional_until_at=max(job.provisional_until_at, until_at))
    if report.exclusive and not job.exclusive:
        job = replace(job, exclusive=report.submission)
    return replace(job, arrivals=job.arrivals + 1, last_arrival_at=now), node


def block(job: Job, uid: NodeUid, departure: Departure, limits: Limits) -> Job:
    """Return the job without this node, which is never admitted again. The oldest such entries are dropped."""
    gone = job.gone.set(uid, replace(departure, order=job.departures))
    if len(gone) > limits.tombstones:
        gone = gone.delete(min(gone, key=lambda u: gone[u].order))
    return replace(drop_node(job, uid), gone=gone, departures=job.departures + 1)


def nnodes(min_nodes: int, max_nodes: int) -> str:
    """Return the value of --nnodes as users write it."""
    return f"{min_nodes}" if min_nodes == max_nodes else f"{min_nodes}:{max_nodes}"


def _other_options(job: Job, report: NodeReport) -> str:
    """Return how a node's options differ from the job's, for people. A service has none of them."""
    if report.spec.is_service or job.lineup.awaits_options:
        return ""
    parts = [disagreement(job.agreed, report.job_spec)]
    if job.lineup.needs != report.needs:
        ours, theirs = (needs_text(needs) or "not set" for needs in (job.lineup.needs, report.needs))
        parts.append(f"--needs is {ours} in this job, {theirs} on this node")
    return "; ".join(filter(None, parts))


def disagreement(job: JobSpec, node: JobSpec) -> str:
    """Return how a node's options differ from the job's, for people. Empty if they agree.

    A duration that the node does not set is a default of its daemon and not an option. The job's value applies, because
    the job may have begun on a daemon with other options.
    """
    if job is node:
        return ""
    parts = []
    for name, ours, theirs in (
        ("--nnodes", nnodes(job.min_nodes, job.max_nodes), nnodes(node.min_nodes, node.max_nodes)),
        ("--max-restarts", job.max_restarts, node.max_restarts),
        ("--on-daemon-loss", job.on_daemon_loss.value, node.on_daemon_loss.value),
        ("--node-multiple", job.node_multiple, node.node_multiple),
        ("--segment-size", job.segment_size or "not set", node.segment_size or "not set"),
        ("grow", job.grow.value, node.grow.value),
    ):
        if ours != theirs:
            parts.append(f"{name} is {ours} in this job, {theirs} on this node")
    for name in node.given:
        ours, theirs = getattr(job.timing, name), getattr(node.timing, name)
        if round(ours * 1000) != round(theirs * 1000):  # a lease is stored as a quotient
            default = "" if name in job.given else " by default"
            parts.append(f"{OPTIONS.get(name, name)} is {ours:g} in this job{default}, {theirs:g} on this node")
    return "; ".join(parts)


def merge_watermark(job: Job, report: NodeReport, now: float) -> Job:
    """Return the job with the greatest values that this node ever received. Numbers never decrease, and no restart is
    forgotten.

    A later round than the running one was sealed by an earlier daemon. While its other members may return, the job
    waits for them. After that, a node that was away does not stop a round whose members are all here: only the numbers
    are taken over, unless the later round is complete too.
    """
    watermark, mine = report.watermark, job.watermark
    if watermark.job_uid != mine.job_uid or (
        watermark.round <= mine.round
        and watermark.restarts_used <= mine.restarts_used
        and watermark.charged_round <= mine.charged_round
    ):
        return job
    later = watermark.round > mine.round
    if later:
        mine = replace(mine, round=watermark.round, round_uid=watermark.round_uid, group_size=watermark.group_size)
    if watermark.restarts_used > mine.restarts_used:
        mine = replace(mine, restarts_used=watermark.restarts_used)
    if watermark.charged_round > mine.charged_round:
        mine = replace(mine, charged_round=watermark.charged_round, charged_round_uid=watermark.charged_round_uid)
    job = replace(job, watermark=mine)
    learning = job.running is None or now < job.spec.timing.recovery_max_s or is_sole_member(report)
    return begin(job, watermark, now) if later and learning else recompute(job, now)


def yield_to(job: Job, report: NodeReport, now: float) -> Job:
    """Return the older job that the reporting node belongs to. It replaces what was formed since."""
    job = replace(job, notice=overlap(job, report))
    watermark = replace(report.watermark, round=max(report.watermark.round, job.watermark.round))
    job = worker_lease.wait_for_all(job, now)
    job = replace(job, uid=report.watermark.job_uid, watermark=watermark, round=None, last_cause=None, ending=None)
    job = replace(job, provisional_until_at=0.0, work=replace(job.work, streak=Streak(), retry_at=None))
    job = replace(job, hosts=Ledger())
    return begin(job, report.watermark, now)
