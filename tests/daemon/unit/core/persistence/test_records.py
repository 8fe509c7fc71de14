"""The stored form of a job. Facts are restored, everything else is not, and a small change writes little."""

from __future__ import annotations

import json
import re
import string
from collections.abc import Mapping
from typing import Any, TypeVar

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.model import (
    Grow,
    Health,
    JobUid,
    JobWatermark,
    OnDaemonLoss,
    Outcome,
    RoundUid,
    WorkerGroupPhase,
)
from rendezvousd.common.services import Need
from rendezvousd.core.diagnosis.ring import Ring
from rendezvousd.core.diagnosis.state import JobDiagnosis
from rendezvousd.core.events import NodeLost, NodeReported
from rendezvousd.core.failures.ledger import FaultLedger
from rendezvousd.core.failures.state import JobFailures
from rendezvousd.core.identity.founding import found
from rendezvousd.core.identity.state import JobIdentity
from rendezvousd.core.job import Job
from rendezvousd.core.machine import step
from rendezvousd.core.membership.cause import LONG_AGO_S, Cause, CauseKind
from rendezvousd.core.membership.census import NO_ENTRY, Census
from rendezvousd.core.membership.command import Command
from rendezvousd.core.membership.counts import membership_open, offer_state, recompute, recount
from rendezvousd.core.membership.host import SitOut
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.lease_math import pause_s
from rendezvousd.core.membership.lineup import PLAIN, Lineup
from rendezvousd.core.membership.node import (
    NO_PROMISE,
    Assignment,
    Departure,
    Failure,
    KeepsWorkers,
    LastTask,
    Node,
    NodeReport,
    NodeSpec,
    NodeUid,
    Offer,
    OfferState,
    WorkerGroupStatus,
)
from rendezvousd.core.membership.state import (
    Domains,
    Ending,
    MembershipEnd,
    NodeCounts,
    Recovery,
    Seat,
    UnreachableWait,
)
from rendezvousd.core.persistence.record_reader import LATER_S, load
from rendezvousd.core.persistence.record_writer import PART_BYTES, PER_PART, Record, dump
from rendezvousd.core.persistence.records import RecordError, find_unknown
from rendezvousd.core.rescue.pairing import Pairing
from rendezvousd.core.rescue.state import JobRescue
from rendezvousd.core.round import HangCheck, Round, StopPlan
from rendezvousd.core.scaling.state import GrowthBackoff, JobScaling
from rendezvousd.core.settings import Timing
from rendezvousd.core.status.state import JobStatus
from tests.support.job_sim import JobSim, failure
from tests.support.slow import HUNT

pytestmark = pytest.mark.smoke

T = TypeVar("T")
THEN, NOW = 500.0, 77.0  # before and after the takeover, on two clocks
TEXT = st.text(st.characters(codec="utf-8"), max_size=8)
UIDS = st.text(string.hexdigits, min_size=1, max_size=4)
INSTANTS = st.integers(0, 4000).map(lambda eighths: eighths / 8)  # differences are exact


BY_TYPE: dict[Any, st.SearchStrategy[Any]] = {
    "Command | None": st.none(),
    "Map[str, bool] | None": st.none(),
    "Health | None": st.none() | st.just(Health(domain="rack.1")),
    "Domains": st.just(Domains()),
    "frozenset[str]": st.just(frozenset()),
    "Work | None": st.none(),
    "Program | None": st.none(),
    "ServiceState | None": st.none(),
    "JobDiagnosis": st.just(JobDiagnosis()),
    "Description": st.just(frozenset()),
    "bytes": st.just(b""),
    "CensusEntry": st.just(NO_ENTRY),
    "Census": st.just(Census()),
    "frozenset[Version]": st.just(frozenset()),
    "frozenset[tuple[str, str, str]]": st.just(frozenset()),
    "Pairing": st.just(Pairing()),
    "Ring": st.just(Ring()),
    "JobRescue": st.builds(JobRescue, trainings=st.lists(TEXT, max_size=2).map(tuple), lineage=TEXT),
    "JobStatus": st.builds(JobStatus, age_s=INSTANTS),
    "JobFailures": st.builds(JobFailures, apart_at=st.none() | INSTANTS),
    "tuple[Command, ...]": st.just(()),
    "tuple[str, ...]": st.lists(TEXT, max_size=2).map(tuple),
    "tuple[int, ...]": st.lists(st.integers(0, 2**32 - 1), max_size=2).map(tuple),
    "str": TEXT,
    "int": st.integers(0, 99),
    "int | None": st.none() | st.integers(0, 99),
    "bool": st.booleans(),
    "float": INSTANTS,
    "float | None": st.none() | INSTANTS,
    "NodeUid": UIDS,
    "RoundUid": UIDS,
    "JobUid": UIDS,
    **{
        kind.__name__: st.sampled_from(kind)
        for kind in (
            CauseKind,
            Grow,
            OnDaemonLoss,
            Outcome,
            WorkerGroupPhase,
            SitOut,
            OfferState,
            KeepsWorkers,
            LastTask,
        )
    },
}


def without_markers(hint: str) -> str:
    marked = re.fullmatch(r"(?:InRecord|InHistory|OnNodes|Derived|Transient)\[(.*)\]", hint)
    return without_markers(marked[1]) if marked else hint


def every(kind: type[T], **given: st.SearchStrategy[Any]) -> st.SearchStrategy[T]:
    """Return a strategy for this type in which fields with a default vary too, so that the tests miss none."""
    hints = {name: without_markers(hint) for name, hint in kind.__annotations__.items()}
    fields = {name: given[name] if name in given else BY_TYPE[hints[name]] for name in hints}
    return st.fixed_dictionaries(fields).map(lambda values: kind(**values))


CAUSES = every(Cause, failure=st.none() | every(Failure))
DEPARTURES = every(Departure, order=st.integers(0, 3 * PER_PART))
NODES = every(
    Node,
    spec=every(NodeSpec, node_rank=st.none() | st.integers(0, 9)),
    worker_group=st.none()
    | every(
        WorkerGroupStatus,
        alive=st.integers(0, 3),
        failures=st.just(()),
        assignment=st.none() | every(Assignment),
        hang=st.none(),
    ),
    offer=st.none() | every(Offer),
    leaving=st.none() | DEPARTURES,
    drain=st.none() | DEPARTURES,
    promise=st.just(NO_PROMISE),
    unfit=st.just(""),
    unreachables=st.integers(0, 9),
)
SEATS = every(Seat, slots=st.integers(1, 9))
SPECS = every(JobSpec, timing=every(Timing), given=st.lists(st.sampled_from(Timing.__struct_fields__)).map(tuple))
JOBS = every(
    Job,
    seed=st.just("new"),
    spec=SPECS,
    submitted=st.none() | SPECS,
    nodes=st.just(Map()),
    gone=st.dictionaries(UIDS.map(lambda uid: NodeUid(f"gone {uid}")), DEPARTURES, max_size=3).map(Map),
    round=st.none(),
    last_cause=st.none() | CAUSES,
    watermark=every(JobWatermark),
    identity=every(JobIdentity),
    scaling=st.builds(JobScaling, backoff=every(GrowthBackoff)),
    started_nodes=st.just(0),
    expected_nodes=st.just(0),
    node_counts=st.just(()),
    nodes_max=st.just(0),
    retry_at=st.none(),
    ending=st.none() | every(Ending, cause=st.none() | CAUSES),
    recovering=st.none() | every(Recovery, reports=st.just(Map())),
    unreachable_waits=st.dictionaries(UIDS.map(NodeUid), every(UnreachableWait), max_size=3).map(Map),
    counts=st.just(NodeCounts()),
    lineup=st.just(PLAIN) | every(Lineup, needs=st.lists(every(Need), max_size=2).map(tuple)),
    parts=st.just(Map()),
    commands=st.lists(every(Command), max_size=2).map(tuple),
)


@st.composite
def jobs(draw: st.DrawFn) -> Job:
    """Any job whose parts agree with each other, as the rules keep them."""
    uids = draw(st.lists(UIDS.map(NodeUid), max_size=4, unique=True))
    seated = uids[: draw(st.integers(0, len(uids)))]
    nodes = {uid: replace(draw(NODES), uid=uid, arrival=order * PER_PART // 2) for order, uid in enumerate(uids)}
    job = replace(draw(JOBS), nodes=Map(nodes), round=draw(rounds(seated)) if seated else None)
    return recompute(job, THEN)


@st.composite
def rounds(draw: st.DrawFn, uids: list[NodeUid]) -> Round:
    seats = tuple(replace(draw(SEATS), uid=uid, group_rank=rank) for rank, uid in enumerate(uids))
    trainers = draw(st.integers(1, len(seats)))
    ends = st.dictionaries(st.sampled_from(uids), st.sampled_from(MembershipEnd)).map(Map)
    round_ = draw(
        every(
            Round,
            seats=st.just(seats[:trainers]),
            services=st.just(seats[trainers:]),
            index=st.just(Map((seat.uid, seat.group_rank) for seat in seats)),
            world_size=st.just(sum(seat.slots for seat in seats[:trainers])),
            given_up=ends,
            ends=ends,
            causes=st.lists(CAUSES, max_size=2).map(tuple),
            unreachable=st.frozensets(st.sampled_from(uids)),
            hang_check=st.just(HangCheck()),
            stop=st.none() | every(StopPlan, cause=CAUSES),
        )
    )
    return round_


def rearmed_stop(plan: StopPlan) -> StopPlan:
    return replace(plan, cause=replace(plan.cause, at=NOW + LATER_S), until_at=NOW + plan.grace_s)


def as_stored(job: Job) -> Job:
    """Return the job without instants and without facts that nodes report again."""
    timing, round_, ending = job.spec.timing, job.round, job.ending
    if round_ is not None:
        earliest = min((cause.at for cause in round_.causes), default=0.0)
        shift_s = LATER_S if any(it.kind.is_failure and it.at == earliest for it in round_.causes) else -LONG_AGO_S
        round_ = replace(
            round_,
            sealed_at=NOW,
            broken_at=None if round_.broken_at is None else NOW,
            causes=tuple(replace(it, at=NOW + shift_s + (it.at - earliest)) for it in round_.causes),
            outlived="",
            host_seat=0,
            scripts=(),
            alike_roles=(),
            stop=round_.stop and rearmed_stop(round_.stop),
        )
    if ending is not None:
        ending = replace(
            ending, at=NOW, timed=False, silent_s=0.0, ran=(), cause=ending.cause and replace(ending.cause, at=NOW)
        )
    # test_ledger.py has the ledger's part of a record.
    facts = replace(
        job,
        began_at=NOW,
        timed=False,
        round=round_,
        ending=ending,
        last_cause=job.last_cause and replace(job.last_cause, at=NOW),
        recovering=job.recovering and replace(job.recovering, began_at=NOW, last_at=NOW),
        last_arrival_at=NOW,
        answered_until_at=NOW,
        unreachable_waits=Map(
            (uid, replace(wait, until_at=NOW + wait.bound_s)) for uid, wait in job.unreachable_waits.items()
        ),
        enough_at=None,
        short_at=None,
        waiting_at=None,
        lost_at=None if job.lost_at is None else NOW,
        hold_until_at=NOW + timing.recovery_s if job.lost_at is not None and job.nodes else None,
        provisional_until_at=0.0,
        expects_until_at=0.0,
        notice="",
        commands=tuple(
            Command(script=it.script, arguments=it.arguments, directory=it.directory) for it in job.commands
        ),
        scaling=replace(
            job.scaling,
            backoff=replace(job.scaling.backoff, admitted_at=None if job.scaling.backoff.admitted_at is None else NOW),
        ),
        failures=replace(
            job.failures, hosts=FaultLedger(at=NOW), apart_at=None if job.failures.apart_at is None else NOW
        ),
        identity=replace(job.identity, command=None),
        status=replace(job.status, age_s=0.0),
    )
    nodes = {}
    for uid, node in job.nodes.items():
        worker_group, unreachable = node.worker_group, node.sits_out is SitOut.UNREACHABLE
        times = node.unreachables if unreachable else 0
        if worker_group is not None:
            lingers = worker_group.alive > 0 and not membership_open(job, node)
            stub = WorkerGroupStatus(
                round_uid=worker_group.round_uid,
                round=worker_group.round,
                phase=worker_group.phase,
                alive=worker_group.alive,
            )
            worker_group = stub if lingers else None
        node = replace(
            node,
            worker_group=worker_group,
            offer=None,
            outcome_seen=False,
            due_at=None,
            submission="",
            entry="",
            release="",
            rescue_wire=0,
            in_process=False,
            keeps_workers=KeepsWorkers.NO,
            last_task=LastTask.NONE,
            **dict.fromkeys(("keeps_state", "keeps_rank", "is_linked", "gets_ready", "has_got_ready"), False),
            started_at=None,
            command=None,
            host="",
            hosts_daemon=False,
            is_outside=False,
            inherited=True,
            state_at=NOW,
        )
        if node.cooling_until_at is not None:
            node = replace(node, cooling_until_at=NOW + pause_s(timing, times - 1))
        nodes[uid] = replace(node, offer_state=offer_state(facts, node)) if node.overdue else node
    return recompute(replace(facts, nodes=Map(nodes)), NOW, timing.recovery_s)


def again(record: Record) -> Job:
    return load(record.head, record.parts, seed="new", now=NOW)


@settings(max_examples=HUNT or 12, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@given(jobs(), jobs())
def test_all_facts_are_restored(job: Job, older: Job) -> None:
    record = dump(job)
    loaded = again(record)
    assert loaded == as_stored(job)
    assert loaded.counts == recount(loaded)
    dumped = dump(loaded)
    assert (dumped.head, dumped.parts) == (record.head, record.parts)
    changed = dump(job, dump(older))  # nothing of an older record remains
    assert (changed.head, changed.parts) == (record.head, record.parts)


# ----------------------------------------------------------------------------------------------- what a leader needs


def taken_over(sim: JobSim) -> None:
    """Let another leader, with another clock, continue from the record."""
    sim.now += 1.0
    record = dump(sim.job)
    sim.job_or_none = load(record.head, record.parts, seed="new", now=sim.now)


def test_a_running_round_continues_and_its_members_count_as_alive() -> None:
    sim = JobSim("2")
    a, b = sim.run("a", "b")
    before = sim.round
    taken_over(sim)
    assert sim.job.running is not None
    assert sim.round.seats == before.seats
    assert set(sim.job.nodes) == {a.uid, b.uid}
    sim.exchange(1)
    assert sim.roster() == ["a", "b"]
    assert sim.round.uid == before.uid


@pytest.mark.parametrize("change_after", range(4))
def test_a_failure_is_charged_once_at_whatever_instant_the_leader_changes(change_after: int) -> None:
    sim = JobSim("2", max_restarts=3)
    a, b = sim.run("a", "b")
    a.fail(sim.now, failure(rank=0), alive=1)
    for number, (do, node) in enumerate([(sim.report, a), (sim.send, b), (sim.report, b), (sim.send, a)]):
        do(node)
        if number == change_after:
            taken_over(sim)
    sim.exchange(6)
    assert sim.roster() == ["a", "b"]
    assert (sim.round.number, sim.job.watermark.restarts_used) == (2, 1)


def test_a_success_is_kept_though_its_node_never_reports_again() -> None:
    sim = JobSim("2")
    a, b = sim.run("a", "b")
    a.finish()
    sim.report(a)
    taken_over(sim)
    sim.kill(a)
    b.finish()
    sim.report(b)
    assert sim.ending.exit_code == 0


def test_a_removed_node_stays_out() -> None:
    sim = JobSim("1:2")
    a, _ = sim.run("a", "b")
    sim.remove(a, reason="bad memory")
    sim.exchange(2)
    taken_over(sim)
    sim.report(a)
    assert isinstance(sim.desired_state(a), Departure)


@pytest.mark.parametrize("stop_grace_s", [1.0, 30.0])
def test_a_member_that_was_lost_with_the_leader_outranks_the_failures_that_it_caused(stop_grace_s: float) -> None:
    sim = JobSim("2", max_restarts=3)
    a, b = sim.run("a", "b", stop_grace_s=stop_grace_s)
    sim.die(b)
    a.fail(sim.now, failure(rank=0))
    sim.report(a)
    taken_over(sim)
    # the new leader only knows that b has been silent since the takeover
    lost = NodeLost(uid=b.uid, silent_s=10.0, why="silent since another daemon took over")
    sim.wait(10.0)
    job = step(sim.job, lost, sim.now)
    assert job.round is not None
    assert job.round.final
    assert job.watermark.restarts_used == 0


def test_no_round_is_sealed_over_workers_that_only_the_old_leader_knew_of() -> None:
    sim = JobSim("1:2", last_call_s=0.0)
    sim.run("a")
    (foreign_daemon,) = sim.start("b")
    foreign_daemon.worker_group = WorkerGroupStatus(
        round_uid=RoundUid("older"), round=1, phase=WorkerGroupPhase.STOPPING, alive=1
    )
    foreign_daemon.offer = None
    sim.report(foreign_daemon)
    taken_over(sim)
    assert sim.job.counts.busy == 1


# ------------------------------------------------------------------------------------------------------------- size


def crowd(size: int) -> Job:
    """Return a job whose first round runs, after all nodes have passed the rules."""
    spec = JobSpec(min_nodes=size, max_nodes=size, max_restarts=1)
    job: Job | None = None
    for number in range(size):
        reported = _report(number, spec)
        job = job if job is not None else found("run", reported, uid=JobUid("j"), seed="s", now=0.0)
        job = step(job, NodeReported(reported), 0.0)
    assert job is not None
    assert job.running is not None
    return job


def _report(number: int, spec: JobSpec, **more: Any) -> NodeReport:
    uid = NodeUid(f"{number:032x}")
    offer = Offer(offer_id=f"{number:032x}", after=RoundUid(""), address=f"node{number}.cluster", port=40000)
    return NodeReport(
        **{"uid": uid, "name": f"node{number}", "job_spec": spec, "spec": NodeSpec(), "offer": offer, **more}
    )


def test_ten_thousand_nodes_are_restored_and_no_part_is_too_long() -> None:
    job = crowd(10_000)
    record = dump(job)
    assert max(map(len, record.parts.values())) <= PART_BYTES
    assert len(record.head) < 2000
    loaded = again(record)
    assert loaded.round is not None
    assert job.round is not None
    assert loaded.round.seats == job.round.seats
    assert len(loaded.nodes) == 10_000


def test_a_small_change_rewrites_little() -> None:
    job = crowd(1000)
    record = dump(job)
    assert job.round is not None
    running = WorkerGroupStatus(round_uid=job.round.uid, round=1, phase=WorkerGroupPhase.RUNNING, alive=1)
    job = step(
        job, NodeReported(_report(700, job.spec, worker_group=running, watermark=job.watermark, offer=None)), 1.0
    )
    quiet = dump(job, record)
    assert (_changed(record.parts, quiet.parts), quiet.head) == (set(), record.head)
    job = step(
        job,
        NodeReported(
            _report(700, job.spec, worker_group=running, watermark=job.watermark, offer=None, leaving="SIGTERM")
        ),
        2.0,
    )
    broken = dump(job, quiet)
    assert _changed(quiet.parts, broken.parts) == {f"nodes/{700 // PER_PART}", "marks", "round_causes"}


def _changed(old: Mapping[str, bytes], new: Mapping[str, bytes]) -> set[str]:
    return {name for name in {*old, *new} if old.get(name) != new.get(name)}


def test_long_texts_are_cut_into_parts_that_fit() -> None:
    sim = JobSim("2", max_restarts=1)
    a, _ = sim.run("a", "b")
    a.fail(sim.now, Failure(rank=0, text="\0" * PART_BYTES))
    sim.report(a)
    record = dump(sim.job)
    assert max(map(len, record.parts.values())) == PART_BYTES
    assert again(record).round == as_stored(sim.job).round


# ----------------------------------------------------------------------------------------------------- what is refused


def test_a_record_of_another_major_version_is_refused_with_a_reason() -> None:
    record = dump(crowd(1))
    head = json.dumps({**json.loads(record.head), "version": [2, 5]}).encode()
    with pytest.raises(RecordError, match=r"its version is 2\.5, and this daemon reads 1\.x"):
        load(head, record.parts, seed="s", now=0.0)


def test_fields_of_a_newer_minor_version_are_kept_with_their_object_and_removed_with_it() -> None:
    sim = JobSim("2", max_restarts=3)
    _, b = sim.run("a", "b")
    b.fail(sim.now, failure(rank=1))
    sim.report(b)
    record = dump(sim.job)
    head = json.loads(record.head)
    head = {**head, "version": [1, 9], "new": 1}
    head["spec"]["timing"]["new_s"], head["watermark"]["new"], head["round"]["new"] = 2.0, [3], {"deep": 4}
    parts = {name: json.loads(data) for name, data in record.parts.items()}
    for name in ("nodes/0", "seats/0", "round_causes"):
        for number, it in enumerate(parts[name]):
            it["new"] = f"{name} {number}"
    parts["round_causes"][0]["failure"]["new"] = "?"
    parts["marks"]["new"] = "marks"
    newer = (json.dumps(head).encode(), {n: json.dumps(p).encode() for n, p in parts.items()} | {"later/0": b"\0"})
    unknown = find_unknown(*newer)
    sim.job_or_none = load(*newer, seed="new", now=sim.now)
    record = dump(sim.job, unknown=unknown)
    assert json.loads(record.head) == head
    assert {n: json.loads(p) for n, p in record.parts.items() if n != "later/0"} == parts
    assert record.parts["later/0"] == b"\0"

    seats = tuple(replace(seat, offer_id=f"another {seat.offer_id}") for seat in sim.round.seats)
    round_ = replace(sim.round, uid=RoundUid("another"), seats=seats, ends=Map(), causes=())
    later = dump(replace(sim.job, round=round_, nodes=sim.job.nodes.delete(b.uid)), record)
    head = json.loads(later.head)
    assert (head["version"], head["new"], head["watermark"]["new"]) == ([1, 9], 1, [3])
    assert "new" not in head["round"]
    assert [node.get("new") for node in json.loads(later.parts["nodes/0"])] == ["nodes/0 0"]
    assert [seat.get("new") for seat in json.loads(later.parts["seats/0"])] == [None, None]
    assert later.parts["later/0"] == b"\0"


def test_a_record_of_this_version_has_no_unknown_fields() -> None:
    record = dump(crowd(2))
    assert find_unknown(record.head, record.parts) is None


@pytest.mark.parametrize("part", ["nodes/0", "seats/0"])
def test_a_damaged_record_is_refused(part: str) -> None:
    record = dump(crowd(1))
    for damage in (b"", b"[[1]]", record.parts[part][:-5]):
        with pytest.raises(RecordError, match="damaged"):
            load(record.head, {**record.parts, part: damage}, seed="s", now=0.0)
    with pytest.raises(RecordError, match="damaged"):
        load(b"{}", record.parts, seed="s", now=0.0)
