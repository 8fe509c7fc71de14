"""How a daemon without memory learns which round runs (Recover).

Every node reports the last round that it knows of, the size of that round, and the assignment of its workers. If a job
learns of a round that it did not seal, it seals nothing until all members of that round have reported or the window
ends. A complete round is adopted, and no worker restarts. If a round is incomplete, the missing members are lost.
"""

from __future__ import annotations

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.model import JobWatermark, Outcome, WorkerGroupPhase
from rendezvousd.core.job import Job
from rendezvousd.core.membership import worker_lease
from rendezvousd.core.membership.breaking import add_cause, end_membership, give_up_seat
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.command import or_entry
from rendezvousd.core.membership.counts import recompute
from rendezvousd.core.membership.ending import conclude
from rendezvousd.core.membership.lineup import Lineup, with_roles
from rendezvousd.core.membership.node import Assignment, Node, NodeReport, NodeUid
from rendezvousd.core.membership.ranks import seat_index
from rendezvousd.core.membership.state import Ending, MembershipEnd, Recovery, Seat
from rendezvousd.core.membership.worker_lease import wait_for_all, wait_for_workers
from rendezvousd.core.round import Round

# If all members of a round are in these phases, it has not been broken.
GOES_ON = (
    WorkerGroupPhase.STARTING,
    WorkerGroupPhase.RUNNING,
    WorkerGroupPhase.SUCCEEDED,
    WorkerGroupPhase.DRAINED,
)

# Nodes try to reach a lost daemon at least once a second.
HOST_RETURNED_S = 1.5


def begin(job: Job, watermark: JobWatermark, now: float) -> Job:
    """Set `job.recovering`, because a node's `watermark` names a round that an earlier daemon has sealed. The job then
    seals no round until the members of that one have reported, or its window ends."""
    # a new submission continues the numbers of the last job, and no round was formed since
    if watermark.group_size == 0:
        return recompute(job, now)
    recovery = Recovery(
        uid=watermark.round_uid, number=watermark.round, size=watermark.group_size, began_at=now, last_at=now
    )
    return recompute(replace(job, recovering=recovery), now)


def with_record(job: Job, stored: Job) -> Job:
    """Copy the departed nodes and the last cause from `stored`, the job's record in the local backend, into a `job`
    that a returning node has founded again. The rest of that record may be stale.

    Rule "Local state": The default backend takes the state of a live job only from its nodes. From its own record it
    takes the job's past.
    Why: The job may have gone on while the state folder could not be written, and no mark can be left on that disk.
    Checked in tests/daemon/wire/test_local_backend.py.
    """
    is_same_round = stored.round is not None and stored.round.uid == job.watermark.round_uid
    last_cause = stored.last_cause if is_same_round else None
    return replace(job, gone=stored.gone, departures=stored.departures, last_cause=last_cause)


def is_sole_member(report: NodeReport) -> bool:
    """Return whether the node is the only member of the last round that it knows, and its workers run or have
    succeeded."""
    worker_group = report.worker_group
    return (
        report.watermark.group_size == 1
        and worker_group is not None
        and worker_group.round_uid == report.watermark.round_uid
        and worker_group.phase in GOES_ON
    )


def add_report(job: Job, report: NodeReport, now: float) -> Job:
    """Collect `report` in `job.recovering.reports`, if its node is a member of the earlier daemon's round that the job
    is recovering."""
    recovery = job.recovering
    if recovery is None:
        return job
    seat = report.worker_group.assignment if report.worker_group is not None else None
    if seat is None or report.worker_group is None or report.worker_group.round_uid != recovery.uid:
        return job
    if seat.group_rank >= recovery.size:  # the round has no such seat, according to the node that reported it first
        return job
    last_at = recovery.last_at if report.uid in recovery.reports else now
    return replace(job, recovering=replace(recovery, reports=recovery.reports.set(report.uid, report), last_at=last_at))


def due_at(job: Job) -> float | None:
    """Return when the job stops waiting for the members of an earlier daemon's round to report. None: it recovers no
    round."""
    recovery, timing = job.recovering, job.spec.timing
    if recovery is None:
        return None
    returned = _returned_host(job, recovery) is not None and recovery.size == len(recovery.reports) + 1
    window_s = min(timing.recovery_s, HOST_RETURNED_S) if returned else timing.recovery_s
    return min(recovery.last_at + window_s, recovery.began_at + timing.recovery_max_s)


def _returned_host(job: Job, recovery: Recovery) -> Node | None:
    """Return the node that hosts this daemon, if the member that hosted the last one has not reported. That launcher
    has ended with its daemon, and this node is its successor."""
    groups = (report.worker_group for report in recovery.reports.values())
    ranks = {group.assignment.group_rank for group in groups if group is not None and group.assignment is not None}
    seat = _host_seat(recovery)
    return _new_host(job, recovery) if seat > 0 and seat - 1 not in ranks else None


def _host_seat(recovery: Recovery) -> int:
    """Return the group rank, plus 1, of the member that hosted the daemon in the recovered round, as the members report
    it. 0: none did."""
    groups = (report.worker_group for report in recovery.reports.values())
    seats = (group.assignment.host_seat for group in groups if group is not None and group.assignment is not None)
    return max(seats, default=0)


def _new_host(job: Job, recovery: Recovery) -> Node | None:
    """Return the node that hosts this daemon, if it is no member of the round. Then the last daemon's host was lost
    before the job ended, because a host goes last."""
    hosts = (node for node in job.nodes.values() if node.hosts_daemon and node.uid not in recovery.reports)
    return next(hosts, None)


def complete(job: Job) -> bool:
    """Return whether every member of the round in `job.recovering` has reported to this daemon."""
    recovery = job.recovering
    return recovery is not None and 0 < recovery.size <= len(recovery.reports)


def adopt(job: Job, now: float) -> Job:
    """Rebuild the round of an earlier daemon from the reports in `job.recovering`, and make it `job.round`. If all its
    members have reported, it runs on. Otherwise it breaks, and the missing members count as lost.

    Rule "Recover": A daemon without memory learns the running round from its nodes. It adopts the round if all members
    return within the recovery window.
    Why: The workers must not notice a restart of the daemon.
    Checked in tests/daemon/unit/core/membership/test_recover.py.

    For example, the daemon restarts during round 3 of four nodes. Each reports round 3 with its ranks, and no worker is
    stopped.
    """
    recovery = job.recovering
    assert recovery is not None
    host = _returned_host(job, recovery)
    round_ = _round(recovery, now, host="" if host is None else host.name)
    # the job forgets its round; wait for the workers of that round
    job = wait_for_all(job, now) if job.round is not None else job
    job = replace(job, lineup=_lineup(job, recovery, round_))
    job = replace(job, recovering=None, round=round_, short_at=None, enough_at=None, waiting_at=None)
    missing = [seat.uid for seat in round_.members if seat.uid not in job.nodes]
    if missing and _all_succeeded(recovery) and _new_host(job, recovery) is None:
        # The missing members have read the outcome and exited. It was a success, because all others have succeeded.
        return conclude(job, Ending(outcome=Outcome.SUCCEEDED, at=now, exit_code=0), now)
    for uid in missing:
        end = MembershipEnd.LEFT if uid in job.gone else MembershipEnd.LOST
        if uid not in recovery.reports:  # a member that reported and was lost has its unreachable wait already
            job = wait_for_workers(job, uid, f"of group rank {round_.index[uid]}", round_.uid, recovery.began_at)
        job = end_membership(give_up_seat(job, uid, end), uid, end)
    job = recompute(job, now)
    if missing:
        text = f"{len(missing)} of {len(round_.index)} nodes did not return after the daemon was restarted"
        if host is not None and len(missing) == 1:
            text = f"node {host.name} was lost, and the daemon with it"
        return add_cause(job, Cause(kind=CauseKind.NODE_LOST, at=_lost_at(recovery, now), text=text), now)
    return _resume_stopping(job, recovery, now)


def _lineup(job: Job, recovery: Recovery, round_: Round) -> Lineup:
    """Return the job's lineup with the roles of the recovered `round_`, if all its members have reported and it has no
    roles yet."""
    if job.lineup.roles or job.spec.segment_size or not complete(job):
        return job.lineup
    reports = (recovery.reports[seat.uid] for seat in round_.seats if seat.uid in recovery.reports)
    return with_roles(job.lineup, [(report.spec.role, or_entry(report.command, report.entry)) for report in reports])


def _lost_at(recovery: Recovery, now: float) -> float:
    """Return when the missing members count as lost: before all failures, which may be consequences. The daemon that
    received their last reports is gone."""
    groups = (report.worker_group for report in recovery.reports.values())
    return now - max(
        (failure.age_s for group in groups if group is not None for failure in group.failures), default=0.0
    )


def _resume_stopping(job: Job, recovery: Recovery, now: float) -> Job:
    """Break the recovered round if its members were already stopping their workers and none reports a failure. The
    cause is then the restart of the daemon."""
    groups = [report.worker_group for report in recovery.reports.values() if report.worker_group is not None]
    if any(group.failures for group in groups) or all(group.phase in GOES_ON for group in groups):
        return job
    text = "the daemon was restarted while the round was being stopped"
    return add_cause(job, Cause(kind=CauseKind.DAEMON_RESTARTED, at=now, text=text), now)


def _all_succeeded(recovery: Recovery) -> bool:
    trainers = (report for report in recovery.reports.values() if not report.spec.is_service)
    groups = [report.worker_group for report in trainers if report.worker_group is not None]
    return bool(groups) and all(group.phase is WorkerGroupPhase.SUCCEEDED for group in groups)


def _round(recovery: Recovery, now: float, host: str) -> Round:
    """Return the round as its members reported it. A member that did not report gets an empty seat. `host`: the name of
    the member that hosted the last daemon, if it did not report."""
    seats: dict[int, Seat] = {}
    trainers = recovery.size
    world_size, restart_count, host_seat = 0, 0, _host_seat(recovery)
    same_training, elastic_nodes = False, 0
    for uid, report in recovery.reports.items():
        assert report.worker_group is not None
        assignment = report.worker_group.assignment
        assert assignment is not None
        seats[assignment.group_rank] = _seat(uid, report, assignment)
        world_size, restart_count = assignment.world_size, assignment.restart_count
        if assignment.same_training:  # an older node does not return it
            same_training, elastic_nodes = True, assignment.elastic_nodes
        master = assignment
        if report.spec.is_service:  # both of its numbers count the services before it
            trainers = assignment.group_rank - (assignment.first_rank - assignment.world_size)
        elif report.needs:
            trainers = assignment.group_size
    for rank in range(recovery.size):
        if rank not in seats:
            seats[rank] = _unknown_seat(rank, host if host and rank + 1 == host_seat else f"of group rank {rank}")
    if recovery.reports:
        seats[0] = replace(
            seats[0], address=master.master_addr, port=master.master_port, offer_id=master.master_offer_id
        )
    ordered = tuple(seats[rank] for rank in sorted(seats))
    return Round(
        uid=recovery.uid,
        number=recovery.number,
        seats=ordered[: max(1, trainers)],
        services=ordered[max(1, trainers) :],
        index=Map(seat_index(ordered)),
        world_size=world_size,
        restart_count=restart_count,
        sealed_at=now,
        admitted=False,
        host_seat=host_seat,
        same_training=same_training,
        elastic_nodes=elastic_nodes,
    )


def _seat(uid: NodeUid, report: NodeReport, assignment: Assignment) -> Seat:
    return Seat(
        uid=uid,
        name=report.name,
        group_rank=assignment.group_rank,
        slots=assignment.slots,
        first_rank=assignment.first_rank,
        role=report.spec.role,
        role_first_rank=assignment.role_first_rank,
        role_world_size=assignment.role_world_size,
        address="",
        port=0,
        offer_id="",
        domain=(report.health is not None and report.health.domain) or report.spec.topology,
    )


def _unknown_seat(rank: int, name: str) -> Seat:
    return Seat(
        uid=NodeUid(f"unknown, group rank {rank}"),
        name=name,
        group_rank=rank,
        slots=0,
        first_rank=0,
        role="",
        role_first_rank=0,
        role_world_size=0,
        address="",
        port=0,
        offer_id="",
    )


def merge_watermark(job: Job, report: NodeReport, now: float) -> Job:
    """Raise the job's round number and its count of used restarts to those in `report.watermark`, which the node has
    from an earlier daemon. So numbers never decrease, and no restart is forgotten.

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


def yields_to(job: Job, report: NodeReport, now: float) -> bool:
    """Return whether the reporting node belongs to an older job with this run id, which must replace this job. That can
    happen until `job.provisional_until_at`, if a new launcher has reached a restarted daemon before the nodes of the
    older job."""
    provisional = now < job.provisional_until_at
    return provisional and report.resumed and report.watermark.round > 0 and report.watermark.job_uid != job.uid


def yield_to(job: Job, report: NodeReport, now: float) -> Job:
    """Turn this provisional job into the older job of the reporting node: take its uid and its watermark, drop the
    round that was formed since, and begin to recover the older job's round."""
    job = replace(job, notice=overlap(job, report))
    watermark = replace(report.watermark, round=max(report.watermark.round, job.watermark.round))
    job = worker_lease.wait_for_all(job, now)
    job = replace(job, uid=report.watermark.job_uid, watermark=watermark, round=None, last_cause=None, ending=None)
    return begin(replace(job, provisional_until_at=0.0), report.watermark, now)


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
