"""No round is sealed while unreachable workers may be alive (Worker lease)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rendezvousd.common.model import OnDaemonLoss, WorkerGroupPhase
from rendezvousd.core.errors import BadRequest
from rendezvousd.core.identity.founding import found
from rendezvousd.core.machine import wakes_at
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.lease_math import CLOCK_RATE, worker_bound_s, worker_lease_min_s
from rendezvousd.core.persistence.record_reader import load
from rendezvousd.core.persistence.record_writer import dump
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.leader.election import takeover_s
from rendezvousd.rpc.spec import read_spec
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.job_sim import FakeNode, JobSim, job_spec

pytestmark = pytest.mark.smoke

LEASE_S = Timing().lease_s
BOUND_S = worker_bound_s(LEASE_S, Timing().kill_s)
SOON_S = 0.01


def stopping(nnodes: str = "1:2") -> JobSim:
    return JobSim(nnodes, on_daemon_loss=OnDaemonLoss.STOP)


def cut_off(sim: JobSim, node: FakeNode, silent_s: float) -> None:
    """Cut the node off for `silent_s`, until it is lost."""
    node.cut_off = True
    sim.wait(silent_s)
    sim.lose(node, silent_s=silent_s, why=f"silent for {silent_s:g} s")


def test_worker_lease_the_next_round_waits_until_the_workers_of_a_lost_node_must_have_ended() -> None:
    sim = stopping()
    _, b = sim.run("a", "b")
    cut_off(sim, b, LEASE_S)
    assert sim.job.running is None, "the round breaks at once"
    sim.exchange()
    sim.wait(BOUND_S - LEASE_S - SOON_S)
    sim.exchange()
    assert sim.job.running is None
    sim.wait(2 * SOON_S)
    sim.exchange()
    assert sim.roster() == ["a"]


def test_worker_lease_with_continue_there_is_no_wait() -> None:
    sim = JobSim("1:2")
    _, b = sim.run("a", "b")
    cut_off(sim, b, LEASE_S)
    sim.exchange()
    assert sim.roster() == ["a"]


def test_worker_lease_a_broken_stream_does_not_prove_that_the_workers_ended() -> None:
    sim = stopping()
    _, b = sim.run("a", "b")
    cut_off(sim, b, 1.0)
    sim.exchange()
    sim.wait(BOUND_S - 1.0 - SOON_S)
    assert sim.job.running is None
    sim.wait(2 * SOON_S)
    sim.exchange()
    assert sim.roster() == ["a"]


def test_worker_lease_the_explanation_names_the_node_and_the_time_left() -> None:
    sim = stopping()
    _, b = sim.run("a", "b")
    cut_off(sim, b, LEASE_S)
    sim.exchange()
    assert sim.explanation == (
        "workers may be alive on b for 2 s more; see --on-daemon-loss; round 1 "
        "broke because node b was lost: silent for 5 s"
    )
    assert wakes_at(sim.job) is not None


def test_worker_lease_a_report_that_the_workers_have_stopped_ends_the_wait() -> None:
    sim = stopping("2")
    a, b = sim.run("a", "b")
    cut_off(sim, b, LEASE_S)
    sim.exchange()
    assert b.worker_group is not None
    b.worker_group = replace(b.worker_group, phase=WorkerGroupPhase.LEASE_EXPIRED, alive=0)
    b.cut_off = False
    sim.exchange()
    assert sim.roster() == ["a", "b"]
    assert sim.job.watermark.restarts_used == 0
    del a


def test_worker_lease_a_node_that_stops_without_a_daemon_breaks_the_round_and_uses_no_restart() -> None:
    sim = stopping("2")
    _, b = sim.run("a", "b")
    assert b.worker_group is not None
    b.worker_group = replace(b.worker_group, phase=WorkerGroupPhase.LEASE_EXPIRED, alive=0)
    sim.report(b)
    cause = sim.round.cause
    assert cause is not None
    assert (cause.kind, cause.text) == (CauseKind.NETWORK, "node b stopped its workers because it reached no daemon")
    sim.exchange()
    assert sim.roster() == ["a", "b"]
    assert sim.job.watermark.restarts_used == 0


def test_worker_lease_a_report_of_live_workers_does_not_end_the_wait() -> None:
    sim = stopping("2")
    _, b = sim.run("a", "b")
    cut_off(sim, b, LEASE_S)
    sim.report(b)  # it has received nothing yet, and reports that its workers run
    assert sim.job.unreachable_waits
    assert sim.job.running is None


def test_worker_lease_the_end_of_an_older_round_does_not_end_the_wait() -> None:
    sim = stopping("2")
    _, b = sim.run("a", "b")
    before = b.worker_group
    sim.restart()
    sim.exchange()
    assert sim.job.running is not None
    assert before is not None
    cut_off(sim, b, LEASE_S)
    assert sim.job.unreachable_waits
    b.worker_group = replace(
        before, phase=WorkerGroupPhase.STOPPED, alive=0
    )  # it reports this before it has received the last round
    b.offer = None
    sim.report(b)
    assert sim.job.unreachable_waits


def test_worker_lease_there_is_no_wait_for_a_finished_member() -> None:
    sim = stopping("2:3")
    _, b, c = sim.run("a", "b", "c")
    c.finish()
    sim.report(c)
    cut_off(sim, c, LEASE_S)
    assert not sim.job.unreachable_waits
    del b


def test_worker_lease_the_next_round_waits_for_a_node_that_is_removed_while_it_is_cut_off() -> None:
    sim = stopping()
    _, b = sim.run("a", "b")
    b.cut_off = True
    sim.remove(b)
    sim.wait(LEASE_S)
    sim.lose(b, silent_s=LEASE_S)
    sim.exchange()
    assert sim.job.running is None
    sim.wait(BOUND_S - LEASE_S + SOON_S)
    sim.exchange()
    assert sim.roster() == ["a"]


@pytest.mark.parametrize("overlap_s", [0.0, 2.0])
def test_worker_lease_a_new_leader_counts_from_the_instant_at_which_it_leads_alone(overlap_s: float) -> None:
    sim = stopping()
    _, b = sim.run("a", "b")
    cut_off(sim, b, LEASE_S)
    sim.exchange()
    sim.wait(BOUND_S - LEASE_S - SOON_S)
    record = dump(sim.job)
    sim.job_or_none = load(record.head, record.parts, seed="new", now=sim.now, overlap_s=overlap_s)
    sim.wait(overlap_s + BOUND_S - SOON_S)
    sim.exchange()
    assert sim.job.running is None
    sim.wait(2 * SOON_S)
    sim.exchange()
    assert sim.roster() == ["a"]


def test_worker_lease_a_new_submission_waits_for_the_workers_of_the_last_one() -> None:
    sim = JobSim("1", on_daemon_loss=OnDaemonLoss.STOP, lease_intervals=20.0)
    (a,) = sim.run("a")
    cut_off(sim, a, 1.0)
    sim.spec = job_spec("1")
    (b,) = sim.start("b")
    sim.report(b)
    sim.wait(sim.spec.timing.recovery_s)
    sim.exchange()
    assert sim.job.spec.on_daemon_loss is OnDaemonLoss.CONTINUE, "it is the new job"
    assert sim.job.running is None
    sim.wait(worker_bound_s(20.0, Timing().kill_s) - 1.0 - sim.spec.timing.recovery_s + SOON_S)
    sim.exchange()
    assert sim.roster() == ["b"]


def test_worker_lease_a_daemon_without_memory_waits_for_workers_from_before_its_start() -> None:
    sim = stopping("1")
    sim.now = 0.5
    (a,) = sim.start("a")
    reported = a.state(sim.now)
    young = found("run", reported, uid=sim.node(a.uid).uid, seed="s", now=0.5, remembers=False)  # type: ignore[arg-type]
    assert max(f.until_at for f in young.unreachable_waits.values()) == pytest.approx(BOUND_S)
    assert not found("run", reported, uid=a.uid, seed="s", now=BOUND_S, remembers=False).unreachable_waits  # type: ignore[arg-type]
    assert not found("run", reported, uid=a.uid, seed="s", now=0.5).unreachable_waits  # type: ignore[arg-type]
    longer = found("run", replace(reported, lease_s=50.0), uid=a.uid, seed="s", now=0.5, remembers=False)  # type: ignore[arg-type]
    assert max(f.until_at for f in longer.unreachable_waits.values()) == pytest.approx(
        worker_bound_s(50.0, Timing().kill_s)
    )


def test_worker_lease_the_longest_lease_ever_sent_counts_and_extends_current_waits() -> None:
    sim = stopping("1:3")
    _, b, c = sim.run("a", "b", "c")
    cut_off(sim, b, LEASE_S)
    before = sim.job.unreachable_waits[b.uid].until_at
    sim.deliver(replace(c.state(sim.now), lease_s=20.0))
    assert sim.job.lease_s == 20.0
    assert sim.job.unreachable_waits[b.uid].until_at == pytest.approx(before + 15 * (1 + CLOCK_RATE) / (1 - CLOCK_RATE))
    sim.deliver(c.state(sim.now))
    assert sim.job.lease_s == 20.0, "it is never forgotten"


# ------------------------------------------------------------------------------------------- which leases will do


def learned_timing(lease_s: float | None, takeover: float) -> Timing:
    """Return the timing of a job whose nodes request this lease."""
    spec = pb.Spec(min_nodes=1, max_nodes=1, slots=1, on_daemon_loss=pb.ON_DAEMON_LOSS_STOP)
    if lease_s is not None:
        spec.timeouts.lease_ms = round(lease_s * 1000)
    specs = read_spec(spec, Timing(), Limits(), takeover)
    if specs.unfit:
        raise BadRequest(specs.unfit)
    return specs.job.timing


def test_worker_lease_the_default_is_long_enough_for_a_failover() -> None:
    assert learned_timing(None, takeover_s(2)).lease_s == pytest.approx(10.0)
    assert learned_timing(None, takeover_s(10)).lease_s == pytest.approx(31.0)
    assert learned_timing(None, 0.0).lease_s == LEASE_S


@pytest.mark.parametrize(("takeover", "edge_s"), [(takeover_s(2), 9.6), (takeover_s(5), 17.6), (0.0, 2.933)])
def test_worker_lease_a_lease_shorter_than_a_slow_failover_is_refused(takeover: float, edge_s: float) -> None:
    assert worker_lease_min_s(Timing(), takeover) == pytest.approx(edge_s, abs=0.001)
    assert learned_timing(edge_s + 0.01, takeover).lease_s == pytest.approx(edge_s + 0.01)
    with pytest.raises(BadRequest, match=r"--on-daemon-loss=stop needs a lease of more than .* --rdzv-conf lease="):
        learned_timing(edge_s - 0.01, takeover)


def test_worker_lease_the_refusal_names_the_numbers() -> None:
    with pytest.raises(BadRequest) as refused:
        learned_timing(5.0, takeover_s(2))
    assert str(refused.value) == (
        "--on-daemon-loss=stop needs a lease of more than 9.6 s, not 5 s: set --rdzv-conf lease=10, or lower the "
        "daemons' --leader-ttl"
    )
