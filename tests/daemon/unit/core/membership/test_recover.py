"""A daemon without memory learns the running round from its nodes (Recover)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rendezvousd.common.model import JobUid, JobWatermark, Outcome, RoundUid, WorkerGroupPhase
from rendezvousd.core.assignment import Assigned, Waiting, active_round_uid, desired_state
from rendezvousd.core.events import CloseRequested, Event, NodeLost, NodeReported, TimePassed
from rendezvousd.core.identity.founding import found
from rendezvousd.core.identity.instances import Instance, instance
from rendezvousd.core.job import Job
from rendezvousd.core.machine import step, wakes_at
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.counts import recount
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import (
    Assignment,
    Failure,
    NodeReport,
    NodeSpec,
    NodeUid,
    Offer,
    WorkerGroupStatus,
)
from rendezvousd.core.membership.recover import HOST_RETURNED_S
from rendezvousd.core.settings import Timing
from rendezvousd.core.status.explain import explain

pytestmark = pytest.mark.smoke

TIMING = Timing()
SPEC = JobSpec(min_nodes=1, max_nodes=3, max_restarts=2)
ROUND = RoundUid("r7")
KNOWN = JobWatermark(job_uid=JobUid("elder"), round=7, round_uid=ROUND, group_size=2, restarts_used=1)


class NewDaemon:
    """A daemon that has just started, and one of its jobs."""

    def __init__(self) -> None:
        self.job: Job | None = None
        self.now = 0.0
        self.superseded: list[str] = []

    def receive(self, report: NodeReport) -> Job:
        match instance(self.job, report, self.now):
            case Instance.NEW:
                self.job = found("job", report, uid=JobUid("mine"), seed="s", now=self.now, remembers=False)
            case Instance.SUPERSEDED:
                self.superseded.append(report.name)
                assert self.job is not None
                return self.job
            case Instance.THIS | Instance.WAITS:
                pass
        return self.step(NodeReported(report))

    def step(self, event: Event) -> Job:
        assert self.job is not None
        self.job = step(self.job, event, self.now)
        assert self.job.counts == recount(self.job)
        if self.job.ending is None:
            wake = wakes_at(self.job)
            assert wake is None or wake > self.now
        return self.job

    def wait(self, seconds: float) -> Job:
        self.now += seconds
        return self.step(TimePassed())

    def desired_state(self, name: str) -> object:
        assert self.job is not None
        return desired_state(self.job, NodeUid(name), self.now)


def member(
    name: str,
    rank: int,
    phase: WorkerGroupPhase = WorkerGroupPhase.RUNNING,
    *failures: Failure,
    watermark: JobWatermark = KNOWN,
    host_seat: int = 0,
) -> NodeReport:
    """Return the report of a member of round 7, which had two nodes with two workers each."""
    alive = 2 if phase in (WorkerGroupPhase.RUNNING, WorkerGroupPhase.STARTING) else 0
    seat = Assignment(
        group_rank=rank,
        group_size=2,
        first_rank=2 * rank,
        slots=2,
        world_size=4,
        role_first_rank=2 * rank,
        role_world_size=4,
        restart_count=1,
        master_addr="h",
        master_port=1234,
        master_offer_id="m",
        host_seat=host_seat,
    )
    worker_group = WorkerGroupStatus(
        round_uid=ROUND, round=7, phase=phase, alive=alive, failures=failures, assignment=seat
    )
    offer = Offer(offer_id=f"{name}8", after=ROUND, address="h", port=1) if phase is WorkerGroupPhase.STOPPED else None
    return replace(
        newcomer(name),
        watermark=watermark,
        worker_group=worker_group,
        resumed=True,
        offer=offer,
        spec=NodeSpec(slots=2),
    )


def newcomer(name: str, after: str = "") -> NodeReport:
    offer = Offer(offer_id=f"{name}{after}", after=RoundUid(after), address="h", port=1)
    return NodeReport(uid=NodeUid(name), name=name, job_spec=SPEC, spec=NodeSpec(), offer=offer)


def test_recover_adopts_a_complete_round_and_stops_no_worker() -> None:
    daemon = NewDaemon()
    job = daemon.receive(member("a", 0))
    assert active_round_uid(job) == ROUND
    assert isinstance(daemon.desired_state("a"), Waiting)
    assert "1 of 2 nodes of round 7 came back" in explain(job, daemon.now)
    job = daemon.receive(member("b", 1))
    assert job.uid == "elder"
    seated = daemon.desired_state("b")
    assert isinstance(seated, Assigned)
    assert (seated.round.uid, seated.round.number, seated.seat.group_rank, seated.seat.first_rank) == (ROUND, 7, 1, 2)
    assert (seated.round.world_size, seated.round.restart_count) == (4, 1)
    assert (seated.round.master.address, seated.round.master.port, seated.round.master.offer_id) == ("h", 1234, "m")
    assert (job.watermark.restarts_used, job.watermark.round) == (1, 7)


def test_recover_a_member_that_does_not_return_is_lost_after_the_window() -> None:
    daemon = NewDaemon()
    daemon.receive(member("a", 0))
    job = daemon.wait(TIMING.recovery_s - 0.1)
    assert active_round_uid(job) == ROUND
    job = daemon.wait(0.2)
    assert active_round_uid(job) == ""
    assert job.round is not None
    assert job.round.cause is not None
    assert job.round.cause.kind is CauseKind.NODE_LOST
    daemon.receive(member("a", 0, WorkerGroupPhase.STOPPED))
    seated = daemon.desired_state("a")
    assert isinstance(seated, Assigned)
    assert (seated.round.number, seated.seat.group_rank, seated.round.world_size) == (8, 0, 2)
    assert daemon.job is not None
    assert daemon.job.watermark.restarts_used == 1, "a lost node uses no restart"


def test_recover_a_host_of_the_daemon_that_returns_takes_its_rank_without_the_window() -> None:
    """The last daemon died with its launcher, which was rank 0. This daemon belongs to a new one."""
    daemon = NewDaemon()
    daemon.receive(replace(newcomer("a again"), name="a", hosts_daemon=True))
    daemon.receive(member("b", 1, host_seat=1))
    job = daemon.wait(HOST_RETURNED_S)
    assert active_round_uid(job) == ""
    daemon.receive(replace(newcomer("a again", ROUND), name="a", hosts_daemon=True))
    daemon.receive(member("b", 1, WorkerGroupPhase.STOPPED))
    desired = daemon.desired_state("a again")
    assert isinstance(desired, Assigned)
    assert [seat.name for seat in desired.round.seats] == ["a", "b"]


def test_recover_a_member_that_is_late_is_not_taken_for_the_host_of_the_last_daemon() -> None:
    """The host was not in the round, so its return ends no member's workers."""
    daemon = NewDaemon()
    daemon.receive(replace(newcomer("host"), hosts_daemon=True))
    daemon.receive(member("b", 1))
    daemon.wait(TIMING.recovery_s - 1)
    job = daemon.receive(member("a", 0))
    assert job.running is not None
    assert [seat.name for seat in job.running.seats] == ["a", "b"]


def test_recover_a_failure_after_the_loss_of_a_member_uses_no_restart() -> None:
    """The worker failed because the member was lost together with the last daemon."""
    daemon = NewDaemon()
    failure = Failure(rank=2, local_rank=0, exit_code=1, signal=0, text="", age_s=20.0)
    daemon.receive(member("b", 1, WorkerGroupPhase.FAILED, failure))
    job = daemon.wait(TIMING.recovery_s)
    assert job.round is not None
    assert job.round.cause is not None
    assert job.round.cause.kind is CauseKind.NODE_LOST
    assert job.watermark.restarts_used == KNOWN.restarts_used


def test_recover_the_window_starts_again_with_each_member_up_to_a_limit() -> None:
    spec = replace(SPEC, max_nodes=20)
    watermark = replace(KNOWN, group_size=20)
    daemon = NewDaemon()
    for i in range(10):
        job = daemon.receive(replace(member(f"n{i}", i, watermark=watermark), job_spec=spec))
        daemon.now += TIMING.recovery_s - 1
        job = daemon.step(TimePassed())
        if daemon.now < TIMING.recovery_max_s:
            assert active_round_uid(job) == ROUND
    assert active_round_uid(job) == ""


def test_recover_spares_and_newcomers_that_report_first_wait() -> None:
    daemon = NewDaemon()
    spare = replace(newcomer("s", ROUND), watermark=KNOWN, resumed=True)
    job = daemon.receive(spare)
    job = daemon.wait(5)
    assert job.running is None, "it is known that a round ran"
    daemon.receive(member("a", 0))
    job = daemon.receive(member("b", 1))
    assert job.running is not None
    assert [seat.uid for seat in job.running.seats] == ["a", "b"]


def test_recover_a_round_that_newcomers_formed_first_is_replaced_by_the_older_one() -> None:
    daemon = NewDaemon()
    daemon.receive(newcomer("x"))
    job = daemon.wait(TIMING.last_call_s)
    assert job.running is not None
    young = job.running.uid
    x = replace(
        newcomer("x"),
        watermark=job.watermark,
        worker_group=WorkerGroupStatus(round_uid=young, round=1, phase=WorkerGroupPhase.RUNNING, alive=1),
        offer=None,
    )
    daemon.receive(x)
    job = daemon.receive(member("a", 0))
    assert (job.uid, active_round_uid(job)) == ("elder", ROUND)
    daemon.receive(x)
    job = daemon.receive(member("b", 1))
    assert isinstance(daemon.desired_state("a"), Assigned)
    assert isinstance(daemon.desired_state("x"), Waiting)
    assert job.running is not None
    assert "x" not in job.running.index


def test_recover_the_greatest_round_number_counts_and_members_of_earlier_rounds_stop() -> None:
    daemon = NewDaemon()
    late = JobWatermark(job_uid=JobUid("elder"), round=6, round_uid=RoundUid("r6"), group_size=2)
    behind = member("c", 1, watermark=late)
    assert behind.worker_group is not None
    daemon.receive(replace(behind, worker_group=replace(behind.worker_group, round_uid=RoundUid("r6"), round=6)))
    assert daemon.job is not None
    assert active_round_uid(daemon.job) == "r6"
    daemon.receive(member("a", 0))
    assert active_round_uid(daemon.job) == ROUND
    daemon.receive(member("b", 1))
    assert daemon.job.running is not None
    assert daemon.job.running.uid == ROUND
    assert isinstance(daemon.desired_state("c"), Waiting)


def test_recover_charges_a_new_failure_once_and_an_old_one_not_again() -> None:
    for charged, used in ((RoundUid(""), 2), (ROUND, 1)):
        watermark = replace(KNOWN, charged_round=7 if charged else 0, charged_round_uid=charged)
        daemon = NewDaemon()
        daemon.receive(member("a", 0, WorkerGroupPhase.STOPPED, watermark=watermark))
        job = daemon.receive(member("b", 1, WorkerGroupPhase.FAILED, Failure(rank=2, exit_code=3), watermark=watermark))
        assert job.round is not None
        assert job.round.cause is not None
        assert job.round.cause.failure is not None
        assert job.watermark.restarts_used == used


def test_recover_a_job_whose_members_all_succeeded_has_succeeded_even_if_some_have_exited() -> None:
    daemon = NewDaemon()
    daemon.receive(member("a", 0, WorkerGroupPhase.SUCCEEDED))
    job = daemon.receive(member("b", 1, WorkerGroupPhase.SUCCEEDED))
    assert job.ending is not None
    assert job.ending.outcome is Outcome.SUCCEEDED

    daemon = NewDaemon()
    daemon.receive(member("a", 0, WorkerGroupPhase.SUCCEEDED))
    job = daemon.wait(TIMING.recovery_s)
    assert job.ending is not None
    assert job.ending.outcome is Outcome.SUCCEEDED


def test_recover_a_job_has_not_succeeded_if_the_host_of_its_daemon_was_lost() -> None:
    """The workers of the lost host may not have finished."""
    daemon = NewDaemon()
    daemon.receive(replace(newcomer("host"), hosts_daemon=True))
    daemon.receive(member("b", 1, WorkerGroupPhase.SUCCEEDED, host_seat=1))
    job = daemon.wait(TIMING.recovery_s)
    assert job.ending is None
    assert job.round is not None
    assert job.round.cause is not None
    assert job.round.cause.text == "node host was lost, and the daemon with it"


def test_recover_a_round_that_was_being_stopped_is_replaced_by_the_next_at_once() -> None:
    daemon = NewDaemon()
    daemon.receive(member("a", 0, WorkerGroupPhase.STOPPED))
    job = daemon.receive(member("b", 1, WorkerGroupPhase.STOPPED))
    assert job.running is not None
    assert (job.running.number, job.watermark.restarts_used) == (8, 1)
    assert job.last_cause is not None
    assert job.last_cause.kind is CauseKind.DAEMON_RESTARTED


def test_recover_a_member_that_is_lost_during_the_window_is_not_in_the_next_round() -> None:
    daemon = NewDaemon()
    daemon.receive(member("a", 0))
    daemon.step(NodeLost(uid=NodeUid("a"), silent_s=1, why="its connection broke"))
    job = daemon.receive(member("b", 1))
    assert job.running is None
    assert job.round is not None
    daemon.receive(member("b", 1, WorkerGroupPhase.STOPPED))
    seated = daemon.desired_state("b")
    assert isinstance(seated, Assigned)
    assert seated.round.world_size == 2


def test_recover_without_returning_nodes_there_is_no_wait() -> None:
    daemon = NewDaemon()
    for name in ("a", "b", "c"):
        job = daemon.receive(newcomer(name))
    assert job.running is not None
    assert job.running.number == 1


def test_recover_a_job_may_be_closed_during_the_window() -> None:
    daemon = NewDaemon()
    daemon.receive(member("a", 0))
    job = daemon.step(CloseRequested(by="op", reason=""))
    assert job.ending is not None
    assert active_round_uid(job) == ""


def test_recover_a_second_restart_of_the_daemon_changes_nothing() -> None:
    for _ in range(2):
        daemon = NewDaemon()
        daemon.receive(member("b", 1))
        job = daemon.receive(member("a", 0))
        assert job.running is not None
        assert job.running.uid == ROUND


def test_recover_a_node_that_waited_for_a_first_round_keeps_waiting_for_it() -> None:
    daemon = NewDaemon()
    daemon.receive(newcomer("x"))
    waited = replace(newcomer("a"), watermark=JobWatermark(job_uid=JobUid("of the daemon before")), resumed=True)
    daemon.receive(waited)
    assert not daemon.superseded
    job = daemon.wait(TIMING.last_call_s)
    assert job.running is not None
    assert sorted(seat.uid for seat in job.running.seats) == ["a", "x"]


def test_recover_a_waiting_node_of_another_submission_does_not_join_the_job() -> None:
    daemon = NewDaemon()
    daemon.receive(replace(newcomer("x"), submission="one", exclusive=True))
    waited = replace(newcomer("a"), watermark=JobWatermark(job_uid=JobUid("of the daemon before")), resumed=True)
    waited = replace(waited, exclusive=True)
    assert instance(daemon.job, replace(waited, submission="one"), daemon.now) is Instance.THIS
    assert instance(daemon.job, replace(waited, submission="another"), daemon.now) is Instance.WAITS


def test_recover_uses_the_greatest_restart_count_that_any_node_knows() -> None:
    daemon = NewDaemon()
    daemon.receive(member("a", 0))
    later = replace(KNOWN, restarts_used=2, charged_round=6, charged_round_uid=RoundUid("r6"))
    job = daemon.receive(member("b", 1, watermark=later))
    assert job.watermark.restarts_used == 2
    assert (job.watermark.charged_round, job.watermark.charged_round_uid) == (6, "r6")
    assert daemon.receive(member("a", 0)).watermark.restarts_used == 2


def test_recover_a_newcomer_does_not_replace_a_job_that_is_being_recovered() -> None:
    daemon = NewDaemon()
    daemon.receive(replace(newcomer("spare", ROUND), watermark=KNOWN, resumed=True))
    daemon.step(NodeLost(uid=NodeUid("spare"), silent_s=1.0, why="its connection broke"))
    job = daemon.receive(newcomer("x"))
    assert job.uid == "elder", "its members may return"
    daemon.receive(member("a", 0))
    job = daemon.receive(member("b", 1))
    assert active_round_uid(job) == ROUND
    assert job.running is not None


def test_recover_a_job_that_newcomers_began_is_replaced_only_during_the_recovery_window() -> None:
    daemon = NewDaemon()
    daemon.receive(newcomer("x"))
    job = daemon.wait(TIMING.recovery_max_s)
    assert job.running is not None
    daemon.receive(member("stale", 0))
    assert daemon.superseded == ["stale"]
    assert daemon.job is not None
    assert daemon.job.uid == "mine"
    assert active_round_uid(daemon.job) == job.running.uid


def test_recover_no_job_is_replaced_by_an_older_one_where_the_backend_remembers() -> None:
    job = step(found("job", newcomer("x"), uid=JobUid("mine"), seed="s", now=0.5), NodeReported(newcomer("x")), 0.5)
    job = step(job, TimePassed(), 5.0)
    assert job.running is not None
    assert instance(job, member("stale", 0), 5.1) is Instance.SUPERSEDED


LATER = replace(KNOWN, round=8, round_uid=RoundUid("r8"))


def straggler(size: int = 2) -> NodeReport:
    """Return the report of a member of a round after the one that the others know."""
    reported = member("c", 0)
    assert reported.worker_group is not None
    worker_group = replace(reported.worker_group, round_uid=LATER.round_uid, round=8)
    return replace(reported, watermark=replace(LATER, group_size=size), worker_group=worker_group)


def stopped(reported: NodeReport) -> NodeReport:
    assert reported.worker_group is not None
    return replace(reported, worker_group=replace(reported.worker_group, phase=WorkerGroupPhase.STOPPED, alive=0))


def test_recover_a_straggler_of_a_later_round_does_not_stop_a_running_round() -> None:
    daemon = NewDaemon()
    daemon.receive(member("a", 0))
    daemon.receive(member("b", 1))
    daemon.wait(TIMING.recovery_max_s)
    job = daemon.receive(straggler())
    assert active_round_uid(job) == ROUND
    assert job.running is not None
    assert job.watermark.round == 8, "its number is never used again"
    assert isinstance(daemon.desired_state("c"), Waiting)
    job = daemon.step(NodeLost(uid=NodeUid("b"), silent_s=1.0, why="its connection broke"))
    for reported in (member("a", 0, WorkerGroupPhase.STOPPED), stopped(straggler())):
        job = daemon.receive(
            replace(reported, watermark=job.watermark, offer=newcomer(reported.name, LATER.round_uid).offer)
        )
    assert job.running is not None
    assert [seat.uid for seat in job.running.seats] == ["a", "c"]
    assert job.running.number == 9


def test_recover_while_nodes_return_the_round_of_a_straggler_is_recovered_first() -> None:
    daemon = NewDaemon()
    daemon.receive(member("a", 0))
    daemon.receive(member("b", 1))
    assert active_round_uid(daemon.receive(straggler())) == LATER.round_uid


def test_recover_a_complete_later_round_replaces_a_running_one() -> None:
    daemon = NewDaemon()
    daemon.receive(member("a", 0))
    daemon.receive(member("b", 1))
    daemon.wait(TIMING.recovery_max_s)
    job = daemon.receive(straggler(size=1))
    assert active_round_uid(job) == LATER.round_uid
    assert job.running is not None
    assert [seat.uid for seat in job.running.seats] == ["c"]


def test_recover_a_node_that_reports_a_rank_outside_the_round_is_no_member() -> None:
    daemon = NewDaemon()
    daemon.receive(member("a", 0))
    daemon.receive(member("c", 4))
    daemon.receive(member("d", 0))  # nor can two nodes have had the same one
    job = daemon.receive(member("b", 1))
    job = daemon.wait(TIMING.recovery_s + 0.1)
    assert job.round is not None
    assert [seat.group_rank for seat in job.round.seats] == [0, 1]
    assert "c" not in job.round.index
