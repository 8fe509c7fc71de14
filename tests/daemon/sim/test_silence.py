"""A launcher's silence is not the death of its workers: the times of the engine, and whole calm clusters."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
from unittest import mock

import pytest
from msgspec.structs import replace

from rdzv.page import layout
from rendezvousd.common.alert_kinds import SILENCE, SILENCE_OVER
from rendezvousd.common.model import Hang, OnDaemonLoss, Outcome, Progress, WorkerEvidence, WorkerGroupPhase
from rendezvousd.common.risk import Loss, Risk
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.events import NodeRemoved
from rendezvousd.core.failures import silence
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import Failure, WorkerGroupStatus
from rendezvousd.core.settings import Timing
from rendezvousd.core.status.explain import explain_spare
from rendezvousd.core.work import Work
from rendezvousd.rpc.startups import restart_s
from rendezvousd.rpc.views import Views
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.daemon.sim.engine_sim import SimNode, engine_running
from tests.daemon.sim.marks import KILLS_PROCESSES
from tests.sim.world import cluster, moving, wide
from tests.sim.world.plan import Fault, Wide
from tests.support.mutations import mutated
from tests.support.simloop import simulate
from tests.support.slow import HUNT, SEED, slow
from tests.support.work import work_with

pytestmark = KILLS_PROCESSES

STEP_S = 0.5
RESTART_S = 8.0
RESCUE = Work(has_shards=True)


class Pair:
    """The members a and b of a running round, which send a heartbeat after each step."""

    def __init__(self, engine, min_nodes=1, work=None, in_process=False, **options):
        self.engine = engine
        self.spec = JobSpec(min_nodes=min_nodes, max_nodes=2, **options)
        self.a = SimNode(engine, "a", spec=self.spec)
        self.b = SimNode(engine, "b", spec=self.spec)
        self.progress = Progress(workers=1, step=0, idle_s=0.0, step_s=STEP_S)
        for node in (self.a, self.b):
            node.work = work
            node.in_process = in_process

    @property
    def job(self):
        return self.a.job()

    async def start(self):
        self.a.offers()
        self.b.offers()
        await asyncio.sleep(0.1)
        while self.job.running is None:
            await self.run(1, self.a, self.b)
        for node in (self.a, self.b):
            uid = self.job.running.uid
            node.worker_group = WorkerGroupStatus(round_uid=uid, round=1, phase=WorkerGroupPhase.RUNNING, alive=1)
            node.watermark = self.job.watermark
            node.offer = None
            node.report()
            node.row.restart_s = RESTART_S
        await self.run(3, self.a, self.b, steps=True)

    async def run(self, seconds, *nodes, steps=False):
        """Let time pass in which only these nodes report."""
        for _ in range(round(seconds / STEP_S)):
            await asyncio.sleep(STEP_S)
            self.progress = replace(self.progress, step=self.progress.step + steps)
            for node in nodes:
                if not node.beat() or node.row.confirmed < node.row.sent:
                    node.report()
                node.row.record_progress(self.progress, self.engine.now())

    async def breaks_after_s(self, *nodes, steps=False):
        began_at = self.engine.now()
        while self.job.running is not None and self.job.running.number == 1:
            assert self.engine.now() < began_at + 200
            await self.run(STEP_S, *nodes, steps=steps)
        return pytest.approx(self.engine.now() - began_at, abs=1.01)

    def reports(self, node, **changes):
        node.worker_group = replace(node.worker_group, **changes)
        node.report()

    def newcomer(self, name):
        node = SimNode(self.engine, f"new {name}", spec=self.spec)
        node.label = name
        node.offers(self.job.watermark.round_uid)
        return node

    def events(self):
        return [recorded.event.text for recorded in self.engine.history.of(self.job)]


def play(story, **options):
    """Run an async function with a Pair."""

    async def main():
        async with engine_running() as (engine, _):
            pair = Pair(engine, **options)
            await pair.start()
            await story(pair)

    simulate(main())


def with_pair(**options):
    """Make a test of an async function that takes a Pair."""

    def decorate(story):
        test = functools.wraps(story)(lambda: play(story, **options))
        del test.__wrapped__  # pytest would take its argument for a fixture
        return test

    return decorate


def risk(**loss):
    return {"risk": Risk(worker=Loss(), host=Loss(**loss))}


def own_lease(seconds):
    return {"timing": Timing(lease_intervals=seconds), "given": ("lease_s",)}


WAITS = {
    "no rescue": ({}, {}, 60),
    "steps of a minute": ({}, {"step_s": 60.0}, 91),
    "rescue": ({"work": RESCUE}, {}, 1.5 * STEP_S + RESTART_S + STEP_S),
    "rescue that lags": ({"work": RESCUE}, risk(ms=20_000), 1.5 * STEP_S + RESTART_S + 20),
    "rescue that lags much": ({"work": RESCUE}, risk(ms=900_000), 61),
    "rescue without a saved step": ({"work": RESCUE}, risk(to_checkpoint=True), 61),
    "rescue in a phase": ({"work": RESCUE}, {"phase": "checkpoint"}, 60),
    "in process": ({"in_process": True}, {}, 5),
    "in process, waiting": ({"in_process": True}, {"phase": layout.WAITS}, 5),
    "one writer": ({"on_daemon_loss": OnDaemonLoss.STOP}, {}, 5),
    "short lease": (own_lease(5), {}, 5),
    "long lease": (own_lease(120), {}, 120),
    "lease of the daemon": ({"timing": Timing(lease_intervals=20)}, {}, 20),
}


@pytest.mark.parametrize("case", WAITS)
def test_wait_for_silence_of_a_host_that_has_lost_its_power(case):
    options, progress, wait_s = WAITS[case]

    async def story(pair):
        pair.progress = replace(pair.progress, **progress)
        await pair.run(1, pair.b, pair.a, steps=True)
        asyncio.get_running_loop().call_later(4.5, pair.engine.stream_ended, pair.b.row, pair.b)  # the keepalive
        assert await pair.breaks_after_s(pair.a) == wait_s
        assert (pair.job.round.cause.kind, pair.job.round.cause.name) == (CauseKind.NODE_LOST, "b")
        assert sum(text.startswith("node b is lost") for text in pair.events()) == 1

    play(story, **options)


@pytest.mark.parametrize(
    ("phases", "seconds"),
    [
        ({"imports_ms": 20_000, "learning": "learned", "not_preloaded": [{"cost_ms": 2000}]}, 5),
        ({"imports_ms": 20_000, "learning": "off"}, 23),
        ({"imports_ms": 20_000, "learning": "learned", "stop_ms": 1000, "rendezvous_ms": 99_000}, 34),
        ({"learning": "off"}, 13),
    ],
    ids=["first start", "without learning", "restart", "without a zygote"],
)
def test_the_estimate_of_a_restart_leaves_out_the_imports_that_the_zygote_keeps(phases, seconds):
    assert restart_s(pb.Startup(start_ms=10_000, first_step_ms=3000, **phases).SerializeToString()) == seconds


@with_pair(work=RESCUE)
async def test_the_phase_of_the_silent_node_counts_too(pair):
    pair.b.row.record_progress(replace(pair.progress, phase="checkpoint"), pair.engine.now())
    assert await pair.breaks_after_s(pair.a) == 60


@with_pair(in_process=True, timing=Timing(join_s=100))
async def test_while_the_others_finish_steps_the_round_goes_on_up_to_the_join_timeout(pair):
    assert await pair.breaks_after_s(pair.a, steps=True) == 105


@with_pair(min_nodes=2, work=RESCUE, timing=Timing(join_s=100))
async def test_without_a_next_round_it_waits_on_and_the_wait_counts_towards_the_join_timeout(pair):
    assert await pair.breaks_after_s(pair.a) == 95
    pair.a.stopped()
    await pair.run(10.5, pair.a)
    assert pair.job.ending.cause.kind is CauseKind.JOIN_TIMEOUT


@with_pair(min_nodes=2)
async def test_a_spare_that_arrives_late_ends_that_wait(pair):
    await pair.run(70, pair.a)
    assert pair.job.running is not None
    assert await pair.breaks_after_s(pair.a, pair.newcomer("c")) == 0


ENDS = {
    "failure": lambda pair: pair.reports(pair.a, phase=WorkerGroupPhase.FAILED, failures=(Failure(rank=0),)),
    "own failure": lambda pair: pair.reports(
        pair.b, phase=WorkerGroupPhase.FAILED, alive=0, failures=(Failure(rank=1),)
    ),
    "namesake": lambda pair: pair.newcomer("b"),
    "remove": lambda pair: pair.engine.apply("job", NodeRemoved(uid="b", by="alice", reason="")),
    "drain": lambda pair: pair.engine.apply("job", NodeRemoved(uid="a", by="bob", reason="", drained=True, grace_s=99)),
}


@pytest.mark.parametrize("case", ENDS)
def test_evidence_and_requests_end_the_wait_at_once_without_a_restart(case):
    async def story(pair):
        await pair.run(7, pair.a)
        if asyncio.iscoroutine(request := ENDS[case](pair)):
            await request
        await asyncio.sleep(0.05)
        assert pair.job.running is None
        pair.a.stopped()
        await asyncio.sleep(0.05)
        assert (pair.job.round.final, pair.job.round.cause.name, pair.job.ending) == (True, "b", None)

    play(story, min_nodes=2)


@pytest.mark.parametrize("min_nodes", [1, 2])
def test_workers_that_wait_for_a_silent_node_do_not_hang(min_nodes):
    async def story(pair):
        await pair.run(10, pair.a)
        waits = (WorkerEvidence(rank=0, idle_s=10.0, limit_s=10.0, process_state="T"),)
        pair.reports(pair.a, hang=Hang(suspected=True))
        await asyncio.sleep(0.1)
        pair.reports(pair.a, hang=Hang(suspected=True, check=1, workers=waits))
        await pair.run(4, pair.a)
        assert [cause.kind for cause in pair.job.round.causes] == ([CauseKind.NODE_LOST] if min_nodes == 1 else [])

    play(story, min_nodes=min_nodes)


@with_pair()
async def test_closed_connection_of_a_killed_launcher_breaks_the_round_after_the_grace(pair):
    pair.engine.stream_ended(pair.b.row, pair.b)
    assert await pair.breaks_after_s(pair.a, steps=True) == 1.5


@pytest.mark.parametrize(("first_s", "second_s"), [(0, 3), (3, 0), (20, 2), (300, 0)])
def test_reset_of_all_streams_keeps_the_round(first_s, second_s):
    async def story(pair):
        for node in (pair.a, pair.b):
            pair.engine.stream_ended(node.row, node)
        await pair.run(first_s)
        pair.a.report()
        await pair.run(second_s, pair.a)
        pair.b.report()
        await pair.run(30, pair.a, pair.b, steps=True)
        assert (pair.job.running.number, pair.job.status.losses, len(pair.job.failures.silence.nodes)) == (1, (), 0)

    play(story)


@with_pair()
async def test_reset_is_not_assumed_if_enough_spares_stay_connected(pair):
    spare = pair.newcomer("s")
    await pair.run(1, pair.a, pair.b, spare)
    for node in (pair.a, pair.b):
        pair.engine.stream_ended(node.row, node)
    assert await pair.breaks_after_s(spare) == 1.5


@with_pair()
async def test_reset_does_not_delay_the_successors_of_killed_launchers(pair):
    for node in (pair.a, pair.b):
        pair.engine.stream_ended(node.row, node)
    await pair.run(3)
    assert await pair.breaks_after_s(pair.newcomer("a")) == 0


@pytest.mark.parametrize("cut_s", [3, 10])
def test_closed_connection_that_arrives_with_a_delayed_heartbeat_is_only_silence(cut_s):
    async def story(pair):
        await pair.run(cut_s, pair.a)
        await pair.run(STEP_S, pair.a, pair.b)
        pair.engine.stream_ended(pair.b.row, pair.b)
        await pair.run(4, pair.a)
        assert pair.job.running is not None

    play(story)


@with_pair(work=work_with(duties=2))
async def test_a_silence_that_lasts_is_shown_and_one_that_ends_gets_one_line(pair):
    before = len(pair.events())
    await pair.run(9.5, pair.b)
    await pair.run(2, pair.a, pair.b)
    assert pair.events()[before:] == ["node a was silent for 10 s; round 1 goes on"]
    await pair.run(31, pair.a)
    view = pb.JobView.FromString(await Views(pair.engine).job(pair.engine.job_entry("job")))
    assert [(node.state, round(node.silent_ms / 1000)) for node in view.nodes] == [("running", 0), ("silent", 31)]
    assert view.explain.endswith("node b is silent")
    assert [alert.kind for alert in view.alerts] == ["silence"]
    assert pair.job.status.notifier == "a"
    await pair.run(2, pair.a, pair.b)
    assert (alerts.standing(pair.job), pair.job.status.losses, pair.job.failures.hosts.cases) == ([], (), ())


@with_pair()
async def test_spares_show_only_a_silence_that_lasts_and_its_alert_is_not_sent_afterwards(pair):
    await pair.run(10, pair.a)
    assert "silent" not in explain_spare(pair.job, pair.engine.now())
    await pair.run(21, pair.a)
    assert explain_spare(pair.job, pair.engine.now()).endswith("node b is silent")
    assert [alert.kind for alert in alerts.to_print(pair.job)] == [SILENCE]
    await pair.run(2, pair.a, pair.b)
    assert [alert.kind for alert in alerts.to_print(pair.job)] == [SILENCE_OVER]


@with_pair(in_process=True)
async def test_a_wholly_silent_round_goes_on_although_a_spare_returns_first(pair):
    spare = pair.newcomer("c")
    spare.watermark = pair.job.watermark
    await pair.run(200)
    await pair.run(4, spare)
    await pair.run(8, spare, pair.a)
    await pair.run(20, spare, pair.a, pair.b)
    assert pair.job.running.number == 1


@with_pair()
async def test_new_launchers_take_over_a_wholly_silent_job(pair):
    await pair.run(20)
    assert await pair.breaks_after_s(pair.newcomer("c")) == pair.spec.timing.recovery_s


@with_pair()
async def test_a_new_submission_replaces_a_job_that_has_been_silent_for_a_minute(pair):
    uid = pair.job.uid
    await pair.run(70)
    await pair.run(1, pair.newcomer("c"))
    assert pair.job.uid != uid


@with_pair()
async def test_a_wholly_silent_job_rests_until_its_alert_and_its_limit(pair):
    began_at = pair.engine.now()
    with mock.patch.object(silence, "evaluate", wraps=silence.evaluate) as evaluate:
        await pair.run(silence.ALERT_S + 0.5)
        assert pair.job.failures.silence.is_announced
        await pair.run(pair.spec.timing.join_s - 100)
        waited_s = pair.engine.now() - began_at
        assert await pair.breaks_after_s() == pair.spec.timing.join_s + pair.spec.timing.lease_s - waited_s
    assert 0 < evaluate.call_count < 40


@with_pair(timing=Timing(join_s=100, ended_job_ttl_s=10))
async def test_the_record_of_a_wholly_silent_job_expires(pair):
    await pair.run(117)
    assert not pair.engine.job_entries


@pytest.mark.parametrize("options", [{}, own_lease(5)], ids=["silent", "lost"])
def test_late_success(options):
    async def story(pair):
        await pair.run(15)
        for node in (pair.a, pair.b):
            pair.reports(node, phase=WorkerGroupPhase.SUCCEEDED, alive=0)
            await asyncio.sleep(1)
        assert (pair.job.ending.outcome, pair.job.watermark.round) == (Outcome.SUCCEEDED, 1)

    play(story, **options)


# ---------------------------------------------------------------------------------------------------- whole clusters


def run_calm(place, *events, nodes=2, work_s=45.0):
    """Return the report of a job without --rescue that could go on with one node. Events: (at, what, who, seconds)."""
    plan = wide.plan(wide.CALM_FROM)
    moves = place in ("folder", "etcd")
    plan = dataclasses.replace(
        plan, nodes=nodes, size=f"1:{nodes}", slots=1, daemons=1, members=int(moves), work_s=work_s, delay_s=0.001,
        arrivals_s=(0.0,) * nodes, clocks=((0.0, 1.0),) * (nodes + 1),
        faults=tuple(Fault(at, what, who, for_s=seconds) for at, what, who, seconds in events),
        wide=Wide(is_calm=True, join_s=600.0, quiet_at_s=200.0, hosted=place == "node", reports_steps=False),
    )  # fmt: skip
    return moving.carry_out(plan, place) if moves else cluster.carry_out(plan)


@pytest.mark.parametrize("place", ["head", "node", "folder", slow("etcd")])
def test_a_job_sits_out_cuts_and_freezes_and_finishes_during_a_cut(place):
    events = [(20, "deaf", "n1", 8), (35, "freeze", "d0", 12), (55, "suspend", "n0,n1", 8), (70, "link", "d0", 20)]
    report = run_calm(place, *events, work_s=72.0)
    assert not report.failure
    assert sum("exits with 0: job succeeded" in line for line in report.history) == 2


def test_the_invariant_finds_a_daemon_that_takes_silence_for_death():
    with mutated(silence._keeps_seat, "not worker_lease.stops(job)", "False"):
        assert run_calm("head", (20, "link", "n1", 10)).rule == "Silence"


@pytest.mark.parametrize("arbiter", ["", slow("folder"), slow("etcd")])
def test_no_invariant_is_broken_in_calm_histories(arbiter):
    seeds = [wide.CALM_FROM + wide.CALM * (SEED + number) for number in range(60 if HUNT else 3)]
    reports = (moving.run(seed, arbiter) if arbiter else cluster.run(seed) for seed in seeds)
    assert {report.plan.seed: report.failure for report in reports if report.failure} == {}
