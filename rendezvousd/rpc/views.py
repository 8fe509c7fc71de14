"""Jobs as people and tools see them. A view is made once for all callers, as bytes, without delaying nodes.

A view has at least everything that was durable when the call arrived. Its times (`silent_ms`, `age_ms`, the countdown
of the explanation) are up to FRESH_S old. It consists of pieces, because concatenated protobufs merge.
"""

from __future__ import annotations

import asyncio
import heapq
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import TypeVar
from weakref import WeakKeyDictionary

from immutables import Map
from msgspec.structs import asdict, replace

from rendezvousd.common.model import Progress, WorkerGroupPhase
from rendezvousd.common.vitals import Description
from rendezvousd.core.assignment import next_decision
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.diagnosis.stragglers import Straggler, straggler
from rendezvousd.core.failures import recurring, verdicts
from rendezvousd.core.identity.users import TRUSTED, Caller
from rendezvousd.core.job import Job
from rendezvousd.core.membership import shape
from rendezvousd.core.membership.node import Node, NodeUid, OfferState
from rendezvousd.core.membership.state import Seat
from rendezvousd.core.membership.waits import WaitsFor
from rendezvousd.core.rescue import trainings
from rendezvousd.core.round import Round
from rendezvousd.core.scaling import growth, saves
from rendezvousd.core.scaling.sizes import describe as describe_sizes
from rendezvousd.core.status import avoidable
from rendezvousd.core.status.explain import (
    about_for_operator,
    busy_node,
    busy_worker,
    detail_at,
    explain_spare,
    growth_needs,
    waits_for,
)
from rendezvousd.core.status.oddities import oddities
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.cordons import explain as explain_cordons
from rendezvousd.engine.delivery import JobEntry
from rendezvousd.rpc.events import ACTIVITY_NUMBERS
from rendezvousd.rpc.own_jobs import state_of
from rendezvousd.rpc.replies import CAUSES, ended_pb, last_cause_pb, waiting_pb, watermark_pb
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import PHASE_NUMBERS, alerts_pb, description_pb, progress_pb

T = TypeVar("T")

# How long a view of an unchanged job is used again (s).
FRESH_S = 0.5
# Nodes that are converted before other tasks run. They take about a millisecond.
SLICE = 128
# Pause between two views of a job, as a multiple of the CPU time of the last one. So watchers of a large job that
# changes all the time take at most a fifth of the daemon's time.
REST = 4.0
# Nodes in the view of a job that is over, which is made without a pause.
LAST_NODES_MAX = 256

# JobWait has no value for these. An outage has its own field, and so has a root cause that is not final.
_SHOWN_AS = {WaitsFor.OUTAGE: WaitsFor.READY, WaitsFor.ROOT_CAUSE: WaitsFor.LAST_CALL}
WAIT_NUMBERS = {reason: pb.JobWait.Value(f"JOB_WAIT_{_SHOWN_AS.get(reason, reason).name}") for reason in WaitsFor}

_JOBS_TAG = bytes([pb.ListJobsReply.DESCRIPTOR.fields_by_name["jobs"].number << 3 | 2])


@dataclass(slots=True)
class _View:
    """The newest view of a job with its nodes."""

    job: Job
    number: int  # of the views of this job, from 1
    data: bytes
    stale_at: float  # seconds of the event loop, as all instants here
    rests_until: float


@dataclass(slots=True)
class _Head:
    """The view of a job without its nodes."""

    job: Job
    data: bytes
    stale_at: float


class Views:
    """The views of one engine's jobs."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self._views: WeakKeyDictionary[JobEntry, _View] = WeakKeyDictionary()
        self._heads: WeakKeyDictionary[JobEntry, _Head] = WeakKeyDictionary()
        self._making: WeakKeyDictionary[JobEntry, asyncio.Task[None]] = WeakKeyDictionary()
        self._begun: WeakKeyDictionary[JobEntry, int] = WeakKeyDictionary()

    async def job(self, job_entry: JobEntry) -> bytes:
        """Return the JobView of a job with its nodes: members by group rank first, then the others by arrival."""
        loop = asyncio.get_running_loop()
        least = self._begun.get(job_entry, 0) + 1  # a view that begins after this moment has the current state
        while True:
            kept = self._views.get(job_entry)
            if kept is not None:
                unchanged = kept.job is job_entry.job and loop.time() < kept.stale_at
                if unchanged or kept.number >= least:
                    return kept.data
            making = self._making.get(job_entry)
            if making is None:
                making = self._making[job_entry] = asyncio.create_task(self._make(job_entry, kept))
            await asyncio.shield(making)  # other callers need it too

    async def job_for(self, caller: Caller, job_entry: JobEntry) -> bytes:
        """Return the JobView of a job, as this caller may see it."""
        if caller.owns(job_entry.job.identity.users):
            data = await self.job(job_entry)
            if caller.owns(job_entry.job.identity.users):  # another user's job may have replaced it meanwhile
                return data
        return state_of(self._head(job_entry))

    async def jobs(
        self, is_shown: Callable[[str], bool] = lambda _: True, caller: Caller = TRUSTED, *, with_nodes: bool = False
    ) -> bytes:
        """Return the ListJobsReply: all jobs by run id, and the jobs that are not served."""
        job_entries = [
            self.engine.job_entries[run_id] for run_id in sorted(self.engine.job_entries) if is_shown(run_id)
        ]
        pieces: list[bytes] = []
        for slice_ in _slices(job_entries):
            for job_entry in slice_:
                if with_nodes and len(job_entry.job.nodes) <= SLICE:
                    data = await self.job_for(caller, job_entry)
                else:
                    data = self._head(job_entry)
                    data = data if caller.owns(job_entry.job.identity.users) else state_of(data)
                pieces += (_JOBS_TAG, _varint(len(data)), data)
            await asyncio.sleep(0)
        others = self.engine.unserved.keys() | self.engine.cordons.jobs(self.engine.now())
        for run_id in sorted(filter(is_shown, others - self.engine.job_entries.keys())):
            data = self._unserved(run_id)
            pieces += (_JOBS_TAG, _varint(len(data)), data)
        return b"".join(pieces)

    def _unserved(self, run_id: str) -> bytes:
        """Return the view of a job that is not served. It only has the reasons."""
        hosts = self.engine.cordons.of(run_id, self.engine.now())
        why = self.engine.unserved.get(run_id) or explain_cordons(hosts)
        return pb.JobView(run_id=run_id, explain=why, cordoned_hosts=hosts).SerializeToString()

    def _head(self, job_entry: JobEntry) -> bytes:
        now, kept = asyncio.get_running_loop().time(), self._heads.get(job_entry)
        if kept is not None and kept.job is job_entry.job and now < kept.stale_at:
            return kept.data
        try:
            data: bytes = _head_view(self.engine, job_entry).SerializeToString()
        except Exception as error:  # noqa: BLE001 -- it is logged there
            self.engine.fail(job_entry.job.run_id, "was shown", error)
            data = self._unserved(job_entry.job.run_id)
        self._heads[job_entry] = _Head(job_entry.job, data, now + FRESH_S)
        return data

    async def _make(self, job_entry: JobEntry, last: _View | None) -> None:
        loop = asyncio.get_running_loop()
        try:
            if last is not None and (rest_s := last.rests_until - loop.time()) > 0:
                await asyncio.sleep(rest_s)
            number = self._begun[job_entry] = self._begun.get(job_entry, 0) + 1
            job, began_at, took_s = job_entry.job, loop.time(), -time.perf_counter()
            pieces = [self._head(job_entry)]
            progress: dict[int, Progress] = {}  # by group rank
            index = job.running.index if job.running is not None else Map[NodeUid, int]()
            order = sorted(job.nodes.values(), key=lambda n: (n.uid not in index, index.get(n.uid, n.arrival)))
            described: dict[Description, int] = {}
            odd = oddities(job)
            for slice_ in _slices(order):
                if len(pieces) > 1:
                    took_s += time.perf_counter()
                    await asyncio.sleep(0)
                    took_s -= time.perf_counter()
                view = _nodes_view(self.engine, job, index, slice_, progress)
                _describe(view, slice_, odd, described)
                pieces.append(view.SerializeToString())
            if job.running is not None and (slow := straggler(progress)) is not None:
                pieces.append(_straggler_view(job.running.seats[slow.node], slow).SerializeToString())
            took_s += time.perf_counter()
            self._views[job_entry] = _View(
                job, number, b"".join(pieces), stale_at=began_at + FRESH_S, rests_until=loop.time() + REST * took_s
            )
        finally:
            del self._making[job_entry]


def last_view(engine: Engine, job: Job) -> pb.JobView:
    """Return the view of a job that is over, as it is kept. Of a large job it has the nodes with trouble first."""
    job_entry = JobEntry(job=job, stored=0, revision=0)
    view = _head_view(engine, job_entry)
    view.explain = job_entry.explain(engine.now())
    view.age_ms = sum(spent.ms for spent in view.time_spent) or view.age_ms
    del view.kept_out[:]
    odd = oddities(job)
    nodes = heapq.nsmallest(
        LAST_NODES_MAX, job.nodes.values(), key=lambda node: (node.uid not in odd, not node.unfit, node.arrival)
    )
    view.MergeFrom(_nodes_view(engine, job, {}, nodes, {}))
    _describe(view, nodes, odd, {})
    return view


def _head_view(engine: Engine, job_entry: JobEntry) -> pb.JobView:
    job, now = job_entry.job, engine.now()
    round_, spent = job.running, engine.history.time_spent(job)
    view = pb.JobView(
        run_id=job.run_id,
        job_uid=job.uid,
        phase=pb.JOB_ENDED if job.ending is not None else pb.JOB_RUNNING if round_ is not None else pb.JOB_GATHERING,
        explain=engine.explain(job_entry),
        explain_kind=about_for_operator(job).value,
        commands=[pb.Command(script=command.script, arguments=command.arguments) for command in job.commands],
        watermark=watermark_pb(job.watermark, job.uid),
        min_nodes=job.spec.min_nodes,
        max_nodes=job.spec.max_nodes,
        max_restarts=job.spec.max_restarts,
        target_nodes=job.spec.target_nodes,
        needs=[pb.Need(service=need.service, count=need.count) for need in job.lineup.needs],
        # The instants of a job begin again with each daemon, and its history does not.
        age_ms=int(max((now if job.ending is None else job.ending.at) - job.began_at, sum(spent.values())) * 1000),
        node_count=len(job.nodes),
        service_count=sum(node.spec.is_service for node in job.nodes.values()) if job.parts else 0,
        busy=busy_worker(job),
        left_over=(shape.usable(job) if job.lineup.places else job.counts.usable)
        - shape.usable(job) // job.spec.unit * job.spec.unit,
        went_back=job.status.went_back,
        sizes=describe_sizes(job),
        awaits_save=saves.awaited(job),
        rescue_from=trainings.rescue_from(job),
        recurring_error=_recurring_error(job),
        report=engine.history.last_words(job).report,
        outage=verdicts.describe_outage(job, now, _reported_step(engine, job)),
        alerts=alerts_pb(alerts.standing(job)),
        steps_measured=engine.history.is_measured(job),
        advice=avoidable.advice(engine.history.costs(job), sum(spent.values())),
    )
    _add_parts(view, job)
    if (newest := job.scaling.checkpoints.newest) is not None:
        path = newest.path.encode(errors="backslashreplace").decode()
        view.checkpoint.CopyFrom(pb.Checkpoint(**asdict(newest) | {"path": path}))
        view.checkpoint_age_ms = max(0, int((engine.history.unix() - newest.unix_s) * 1000))
    if round_ is not None:
        view.world_size = round_.world_size
        view.master_addr, view.master_port = round_.master.address, round_.master.port
    if job.round is not None:
        view.round_age_ms = max(1, int(max(now - job.round.sealed_at, engine.history.round_s(job)) * 1000))
    if (cause := last_cause_pb(job)) is not None:
        view.break_cause.CopyFrom(cause)
    if job.ending is not None:
        view.ended.CopyFrom(ended_pb(job.ending))
        view.ended_unix_ms = int(engine.history.ended_unix_s(job) * 1000)
    if (reason := waits_for(job)) is not None:
        view.waits_for = WAIT_NUMBERS[reason]
        view.left_ms = waiting_pb(next_decision(job, now)).left_ms
    if round_ is not None and job.counts.newcomers_ready and growth.growth_due_at(job) is None:
        view.spares_explain = explain_spare(job, now)
        view.growth_needs = growth_needs(job)
        view.is_largest = shape.fit(job, job.spec.wanted_nodes) <= len(round_.seats)
    view.kept_out.extend(engine.kept_out(job))
    view.cordoned_hosts.update(engine.cordons.of(job.run_id, now))
    for (activity, kind), seconds in spent.items():
        number = CAUSES[kind] if kind is not None else pb.CAUSE_KIND_UNSPECIFIED
        view.time_spent.add(activity=ACTIVITY_NUMBERS[activity], cause=number, ms=int(seconds * 1000))
    return view


def _add_parts(view: pb.JobView, job: Job) -> None:
    """Add the parts of the view's sentences that rdzvctl uses in its own."""
    view.explain_detail_at = detail_at(job, view.explain)
    headings = tuple(case.verdict.heading for case in job.failures.hosts.cases)
    view.alert_is_standing = any(alert.text.startswith(headings) for alert in view.alerts)
    if view.busy and (busy := busy_node(job)) is not None:
        view.busy_node = busy.name
    if (last := (job.round and job.round.cause) or job.last_cause) is not None and last.try_note:
        view.tried_cause = replace(last, try_note="").line


def _recurring_error(job: Job) -> str:
    streak = job.failures.streak
    error = recurring.describe(streak)
    return "; ".join(filter(None, (error, recurring.describe_tries(streak)))) if error else ""


def _reported_step(engine: Engine, job: Job) -> int | None:
    """Return a recent step of the running round. A count that began again with the round says nothing of progress."""
    return engine.history.timeline(job).running_step() if engine.history.is_measured(job) else None


def _nodes_view(
    engine: Engine, job: Job, index: Mapping[NodeUid, int], nodes: Iterable[Node], found: dict[int, Progress]
) -> pb.JobView:
    """Return a view that has only these nodes. Their progress is put into `found`, by group rank."""
    view = pb.JobView()
    for node in nodes:
        silent_s, progress = engine.last_report(job.run_id, node.uid)
        is_silent = node.uid in job.failures.silence.nodes
        state_s = silent_s if is_silent else engine.now() - node.state_at
        shown = view.nodes.add(
            node_uid=node.uid,
            node_name=node.name,
            slots=node.spec.slots,
            state="silent" if is_silent else _state(job, node),
            worker_group_phase=PHASE_NUMBERS[node.worker_group.phase]
            if node.worker_group is not None
            else pb.WORKER_GROUP_PHASE_UNSPECIFIED,
            alive=node.alive,
            address=node.offer.address if node.offer is not None else "",
            silent_ms=int(silent_s * 1000),
            state_ms=int(state_s * 1000),
            unfit=_why_unfit(node),
            health_warning=_health_warning(job, node),
            domain=node.domain,
            is_suspect=bool(job.failures.hosts.cases) and job.case_of(node) is not None,
            role="" if node.spec.is_service else node.spec.role,
            service=node.spec.role if node.spec.is_service else "",
        )
        if job.running is not None and (rank := index.get(node.uid)) is not None:
            seat = job.running.seat_of(node.uid)
            # After a restart, the daemon knows only the address of the master from the reports of the round.
            shown.address = seat.address or node.host
            if node.spec.is_service:
                shown.service_index = seat.role_first_rank
                continue
            shown.group_rank = rank
            shown.first_rank = seat.first_rank
            if progress is not None and not _is_of_last_round(job.running, node):
                found[rank] = progress
                shown.progress.CopyFrom(progress_pb(progress, silent_s))
    return view


def _is_of_last_round(round_: Round, node: Node) -> bool:
    """Return whether the progress in a member's heartbeats is still that of its earlier workers."""
    group = node.worker_group
    return group is not None and (group.round_uid != round_.uid or group.phase is WorkerGroupPhase.STARTING)


def _describe(view: pb.JobView, nodes: list[Node], odd: Mapping[str, str], known: dict[Description, int]) -> None:
    """Add what distinguishes these nodes to their view. `known` has the descriptions in earlier pieces, and gets the
    new ones."""
    for node, shown in zip(nodes, view.nodes, strict=True):
        if node.description:
            if node.description not in known:
                known[node.description] = len(known) + 1
                view.descriptions.append(description_pb(node.description))
            shown.description = known[node.description]
        if node.uid in odd:
            shown.oddity = odd[node.uid]


def _straggler_view(seat: Seat, slow: Straggler) -> pb.JobView:
    """Return a view that has only the slowest worker."""
    rank = seat.first_rank + slow.local_rank
    return pb.JobView(straggler=pb.Straggler(rank=rank, node_name=seat.name, ratio=slow.ratio))


def _state(job: Job, node: Node) -> str:
    """Return the state of a node in a word or two."""
    if node.leaving is not None:
        return "leaving"
    if (node.unfit or node.is_outside) and job.ending is None:
        return "unfit" if node.unfit else "other script"
    if node.cooling_until_at is not None:
        return "cooling down"
    if job.ending is not None:
        return "ended"
    if node.health is not None and node.health.is_checking and node.offer_state is not OfferState.RUNNING:
        return "checking"
    match node.offer_state:
        case OfferState.RUNNING:
            group = node.worker_group
            current = group is not None and job.running is not None and group.round_uid == job.running.uid
            return group.phase.value if group is not None and current else "starting"
        case OfferState.BUSY:
            return "stopping"
        case OfferState.READY:
            return "spare" if job.running is not None else "ready"
        case OfferState.UNREADY:
            return "getting ready" if node.gets_ready and job.running is not None else "waiting"


def _slices(items: list[T]) -> Iterator[list[T]]:
    source = iter(items)
    while slice_ := list(islice(source, SLICE)):
        yield slice_


def _varint(number: int) -> bytes:
    """Return a number as protobuf encodes the length of a message."""
    digits = bytearray()
    while number > 0x7F:
        digits.append(number & 0x7F | 0x80)
        number >>= 7
    digits.append(number)
    return bytes(digits)


def _why_unfit(node: Node) -> str:
    """Return why a node gets no seat, with what has happened to its GPUs in its last round. Empty: it is fit."""
    return "; ".join(filter(None, (node.unfit, node.health.event))) if node.unfit and node.health is not None else ""


def _health_warning(job: Job, node: Node) -> str:
    """Return what is wrong with a node, apart from what makes it unfit."""
    if node.health is None:
        return ""
    ignored = (it.text for it in node.health.findings if it.check in job.distrusted)
    return "; ".join(filter(None, (*ignored, node.health.warning, "" if node.unfit else node.health.event)))
