"""What rdzvctl shows. `-o json` and `-o yaml` print these values, and docs/rdzvctl.schema.json is their schema.

Programs depend on the names and types here. Add fields, and change none. Durations are in seconds.
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from rdzv.operator.bottlenecks import RankTime
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import OUTCOME_NAMES

CAUSES = {number: name.lower().replace("_", "-") for name, number in pb.CauseKind.items() if number}
WAITS = {number: name.removeprefix("JOB_WAIT_").lower().replace("_", "-") for name, number in pb.JobWait.items()}
EVENTS = {number: name.removeprefix("JOB_EVENT_").lower().replace("_", "-") for name, number in pb.JobEventKind.items()}
ACTIVITIES = {
    pb.ACTIVITY_WAITING: "waiting for nodes",
    pb.ACTIVITY_FORMING: "forming a round",
    pb.ACTIVITY_STARTING: "starting workers",
    pb.ACTIVITY_TRAINING: "training",
    pb.ACTIVITY_STOPPING: "stopping workers",
    pb.ACTIVITY_REPEATING: "repeating steps",
    pb.ACTIVITY_SETTING_UP: "setting up",
    pb.ACTIVITY_IN_PHASES: "in phases",
    pb.ACTIVITY_STALLED: "stalled",
    pb.ACTIVITY_RESCUING: "rescuing",
    pb.ACTIVITY_OUTAGE: "outage",
}


class Loss(Struct, kw_only=True):
    """The training that the next round would repeat."""

    steps: int  # with the interrupted one
    seconds: float  # their usual time; 0: unknown
    to_checkpoint: bool  # no saved step would survive, and `steps` counts only those of this round


class Risk(Struct, kw_only=True):
    """What the death of one worker, and of one host, would cost now."""

    worker: Loss
    host: Loss
    why: str  # the latest steps are not saved; empty: they are
    interval_s: float = 0.0  # from one saved step to the next; 0: the job has no interval now
    cost_s: float = 0.0  # the CPU time of a saved step; 0: unknown


class Checkpoint(Struct, kw_only=True):
    """A checkpoint that the script of a job has saved."""

    path: str
    step: int | None  # of the training
    age_s: float
    interval_s: float  # since the checkpoint before it, or since the first step of its round


class Unsaved(Struct, kw_only=True):
    """The training that a stop would lose, as far as one node sees it."""

    steps: int
    seconds: float
    handles_sigterm: bool  # so a drain does not wait for the next checkpoint
    shutdown_timeout_s: float
    can_save: bool = False  # its trainer saves when it is asked


class Progress(Struct, kw_only=True):
    """What the workers of a node have reported with rdzv.progress(), or what was counted for them."""

    workers: int  # that have reported anything
    step: int | None  # the last finished one, of the worker that is behind the others
    idle_s: float  # since the last report, of the worker that has been silent the longest
    step_s: float  # median time of the last steps; 0: unknown
    phase: str  # what a worker does instead of steps
    facts: dict[str, str]
    step_in_memory: int | None = None  # of the newest snapshot of a sharded model; 0: there is none; null: not sharded
    step_in_folder: int | None = None  # the same, for the shared folder
    risk: Risk | None = None  # only on the first node of a round under --rescue
    counted_steps: int = 0  # in this round, if there is no `step`
    own_step: int | None = None  # of the training, by the own count of an optimizer, if there is no `step`
    unsaved: Unsaved | None = None  # null: more than the script's checkpoints keeps the state, or there is none
    saves_at_stop: bool = False  # the workers call rdzv.should_stop(), or have --rescue


class Node(Struct, kw_only=True):
    """A node of a job."""

    job: str
    name: str
    uid: str
    state: str
    state_s: float  # how long it has been in this state
    silent_s: float  # since its last report
    address: str
    workers: int
    alive: int  # processes that are alive
    node_rank: int | None  # null: it has no seat in a running round
    first_rank: int | None
    progress: Progress | None = None  # null: its workers report nothing
    unfit: str = ""  # the health checks that keep it from a seat
    health_warning: str = ""  # what else its checks have found
    domain: str = ""  # its topology label or its NVLink domain
    oddity: str = ""  # it is slow, has computed bad numbers, or differs from the others
    is_suspect: bool = False  # its host is bad or may be, and `oddity` says why
    description: dict[str, str] = {}  # its script, versions and variables; empty: unknown
    role: str = ""  # empty: it is a service
    service: str = ""  # empty: it trains
    service_index: int | None = None  # null: it is no service of a running round


class Description(Struct, kw_only=True):
    """Nodes with the same script, versions and variables."""

    nodes: list[str]
    traits: dict[str, str]


class NotPreloaded(Struct, kw_only=True):
    """A package that each worker imports itself."""

    package: str
    reason: str
    cost_s: float | None
    is_untested: bool = False  # the zygote has not refused it


class Startup(Struct, kw_only=True):
    """Where the last start of a node's workers has spent its time. A phase is null if it is not known."""

    node: str
    round: int  # 0: the node has had no workers
    stop_s: float | None
    rendezvous_s: float | None
    start_s: float | None
    imports_s: float | None
    first_step_s: float | None
    compile_s: float | None  # the part of first_step_s in torch.compile
    learning: str  # waiting, learning, learned, off, or "ended, because ..."
    not_preloaded: list[NotPreloaded]


class Straggler(Struct, kw_only=True):
    """A worker whose steps take longer than those of the others."""

    rank: int
    node: str
    ratio: float  # to the median of all nodes


class Cause(Struct, kw_only=True):
    """Why a round broke, or a job ended."""

    kind: str
    text: str
    node: str
    traceback: str


class TimeSpent(Struct, kw_only=True):
    """Time that a job spent on one activity."""

    activity: str
    after: str  # kind of the cause that broke the round before; empty: no round had broken
    seconds: float


class Job(Struct, kw_only=True):
    """A job. `nodes` is null in a list of jobs."""

    id: str
    uid: str
    state: str  # waiting, running, succeeded, failed, closed, or not-served
    explain: str
    waits_for: str
    left_s: float | None  # until the daemon decides next, while the job waits
    spares_explain: str  # why nodes wait as spares; empty: none does
    kept_out: list[str]  # nodes with the same id that wait for the end of this job
    cordoned_hosts: dict[str, str]  # hosts whose launchers were refused lately, with who cordoned each and why
    round: int
    node_count: int
    round_nodes: int
    min_nodes: int
    max_nodes: int
    target_nodes: int  # the number that an operator wants; 0: as many as there are
    ranks: int
    restarts_used: int
    max_restarts: int
    master: str
    age_s: float
    round_age_s: float | None
    last_break: Cause | None
    exit_code: int | None
    goodput: float | None  # the share of its age in steps that were kept
    time_spent: list[TimeSpent]
    nodes: list[Node] | None
    straggler: Straggler | None = None  # null in a list of jobs, and if all are about equally fast
    busy: str = ""  # the worker that a change of size or the next round waits for
    checkpoint: Checkpoint | None = None  # the newest one
    awaits_save: str = ""  # the change that waits for the next one
    rescue_from: str = ""  # with which a later job continues this one
    outage: str = ""  # the failed tries of an outage that is not known to be over
    went_back: str = ""  # the last time that a round began at an earlier step than the job had reached
    sizes: str = ""  # each size of the job with its steps, if it has had several
    alerts: dict[str, str] = {}  # the last one of each kind, if it still applies
    left_over: int = 0  # fit nodes that complete no multiple and no segment
    goodput_is_upper_bound: bool = False  # its workers have not timed steps with numbers
    advice: list[str] = []  # costs that the user can avoid, with their fixes
    needs: dict[str, int] = {}  # the number of nodes of each service in a round. `round_nodes` leaves them out
    service_count: int = 0  # the part of `node_count` that runs a service
    explain_kind: str = "other"  # what `explain` is about, as in the protocol
    growth_needs: str = ""  # what spares lack to join the round
    is_largest: bool = False  # with that: no further node would enlarge the round
    ended_unix_s: float | None = None  # null: it has not ended
    recurring_error: str = ""  # of the script, if it has broken the last round and has come on several hosts
    report: str = ""  # the path of its report, and the node that has written it
    explain_detail: str = ""  # `explain` without the number of the running round
    busy_node: str = ""  # the name of the node in `busy`
    tried_cause: str = ""  # why the last round broke, if it was a try of an outage
    alert_is_standing: bool = False  # the alert "bad-node" says that a host is bad or may be
    script: str = ""  # with its arguments, without secrets; empty: it is not one of your jobs on this machine

    @property
    def trainer_count(self) -> int:
        return self.node_count - self.service_count


class Event(Struct, kw_only=True):
    """Something that happened to a job."""

    job: str
    seq: int
    unix_s: float
    kind: str
    text: str
    round: int
    node: str
    by: str
    cause: str
    restarts_used: int


class Daemon(Struct, kw_only=True):
    """A daemon. Without an answer, only `endpoint` and `explain` have a value."""

    endpoint: str
    state: str  # leads, stands-by, or away
    explain: str
    version: str = ""
    backend: str = ""
    up_s: float | None = None
    jobs: int | None = None
    nodes: int | None = None
    hosted_by: str = ""


class StoreKey(Struct, kw_only=True):
    """A key in the store of a job."""

    key: str
    bytes: int | None  # of its value; null: it has only a queue
    queue_items: int


class Diagnosis(Struct, kw_only=True):
    """Why a job or a node is in its state, and what to do about it."""

    topic: str  # heading in docs/troubleshooting/job-does-not-train.md
    text: str
    todo: str = ""  # empty: nothing
    details: str = ""  # such as a traceback


class Profile(Struct, kw_only=True):
    """Where the time of a running job goes."""

    job: str
    seconds: int
    findings: list[str]  # empty: there is none
    ranks: list[RankTime]
    missing: list[str]  # why other ranks have no samples


DOCUMENTS: dict[str, Any] = {
    "jobs": list[Job],
    "status": Job,
    "nodes": list[Node],
    "why": Diagnosis,
    "events": Event,  # one on each line
    "daemon": list[Daemon],
    "startup": list[Startup],
    "describe": list[Description],
    "goodput": Job,
    "profile": Profile,
    "store": list[StoreKey],
}


def job(view: pb.JobView, *, with_nodes: bool = True) -> Job:
    spent = [
        TimeSpent(activity=ACTIVITIES[it.activity], after=CAUSES.get(it.cause, ""), seconds=it.ms / 1000)
        for it in view.time_spent
        if it.activity in ACTIVITIES
    ]
    cause = view.ended.root_cause if view.ended.HasField("root_cause") else view.break_cause
    described = {at: {it.name: it.value for it in each.traits} for at, each in enumerate(view.descriptions, 1)}
    return Job(
        id=view.run_id,
        uid=view.job_uid,
        state=state(view),
        explain=view.explain,
        waits_for=WAITS[view.waits_for] if view.waits_for else "",
        left_s=view.left_ms / 1000 if view.left_ms else None,
        spares_explain=view.spares_explain,
        explain_kind=view.explain_kind,
        growth_needs=view.growth_needs,
        is_largest=view.is_largest,
        kept_out=list(view.kept_out),
        cordoned_hosts=dict(view.cordoned_hosts),
        round=view.watermark.round,
        node_count=view.node_count,
        service_count=view.service_count,
        needs={need.service: need.count for need in view.needs},
        round_nodes=view.watermark.group_size - sum(need.count for need in view.needs)
        if view.phase == pb.JOB_RUNNING
        else 0,
        min_nodes=view.min_nodes,
        max_nodes=view.max_nodes,
        target_nodes=view.target_nodes,
        ranks=view.world_size,
        restarts_used=view.watermark.restarts_used,
        max_restarts=view.max_restarts,
        master=f"{view.master_addr}:{view.master_port}" if view.master_port else "",
        age_s=view.age_ms / 1000,
        round_age_s=view.round_age_ms / 1000 if view.round_age_ms else None,
        last_break=_cause(cause) if cause.kind else None,
        exit_code=view.ended.exit_code if view.HasField("ended") else None,
        goodput=_goodput(spent),
        time_spent=spent,
        nodes=[node(view.run_id, it, described.get(it.description)) for it in view.nodes] if with_nodes else None,
        straggler=_straggler(view.straggler) if view.HasField("straggler") else None,
        ended_unix_s=view.ended_unix_ms / 1000 or None,
        busy=view.busy,
        busy_node=view.busy_node,
        explain_detail=view.explain[view.explain_detail_at :],
        tried_cause=view.tried_cause,
        alert_is_standing=view.alert_is_standing,
        checkpoint=_checkpoint(view) if view.HasField("checkpoint") else None,
        awaits_save=view.awaits_save,
        went_back=view.went_back,
        sizes=view.sizes,
        outage=view.outage,
        rescue_from=view.rescue_from,
        recurring_error=view.recurring_error,
        report=view.report,
        alerts={it.kind: it.text for it in view.alerts},
        left_over=view.left_over,
        goodput_is_upper_bound=not view.steps_measured,
        advice=list(view.advice),
        script=view.script,
    )


def state(view: pb.JobView) -> str:
    """Return the state of a job in a word."""
    if not view.job_uid:
        return "not-served"
    if view.phase == pb.JOB_ENDED:
        return OUTCOME_NAMES.get(view.ended.outcome, "ended")
    return "running" if view.phase == pb.JOB_RUNNING else "waiting"


def node(run_id: str, view: pb.NodeView, description: dict[str, str] | None = None) -> Node:
    seat = view.HasField("group_rank")
    return Node(
        job=run_id,
        name=view.node_name,
        uid=view.node_uid,
        state=view.state,
        state_s=view.state_ms / 1000,
        silent_s=view.silent_ms / 1000,
        address=view.address,
        workers=view.slots,
        alive=view.alive,
        unfit=view.unfit,
        health_warning=view.health_warning,
        domain=view.domain,
        oddity=view.oddity,
        is_suspect=view.is_suspect,
        description=description or {},
        role=view.role,
        service=view.service,
        service_index=view.service_index if view.HasField("service_index") else None,
        node_rank=view.group_rank if seat else None,
        first_rank=view.first_rank if seat else None,
        progress=_progress(view.progress) if view.HasField("progress") else None,
    )


def event(it: pb.JobEvent) -> Event:
    return Event(
        job=it.run_id,
        seq=it.seq,
        unix_s=it.unix_ms / 1000,
        kind=EVENTS.get(it.kind, str(it.kind)),
        text=it.text,
        round=it.round,
        node=it.node_name,
        by=it.by,
        cause=CAUSES.get(it.cause, ""),
        restarts_used=it.restarts_used,
    )


def _progress(it: pb.Progress) -> Progress:
    return Progress(
        workers=it.workers,
        step=it.step if it.HasField("step") else None,
        idle_s=it.idle_ms / 1000,
        step_s=it.step_us / 1e6,
        phase=it.phase,
        facts=dict(it.facts),
        step_in_memory=it.snapshots.in_memory if it.HasField("snapshots") else None,
        step_in_folder=it.snapshots.in_folder if it.HasField("snapshots") else None,
        risk=_risk(it.risk) if it.HasField("risk") else None,
        counted_steps=it.counted_steps,
        own_step=it.own_step if it.HasField("own_step") else None,
        unsaved=_unsaved(it.unsaved) if it.HasField("unsaved") else None,
        saves_at_stop=it.saves_at_stop,
    )


def _checkpoint(view: pb.JobView) -> Checkpoint:
    saved = view.checkpoint
    step = saved.step if saved.HasField("step") else None
    return Checkpoint(path=saved.path, step=step, age_s=view.checkpoint_age_ms / 1000, interval_s=saved.interval_s)


def _unsaved(unsaved: pb.Unsaved) -> Unsaved:
    return Unsaved(
        steps=unsaved.steps,
        seconds=unsaved.seconds,
        handles_sigterm=unsaved.cannot_wait,
        shutdown_timeout_s=unsaved.stop_s,
        can_save=unsaved.can_save,
    )


def _risk(risk: pb.Risk) -> Risk:
    return Risk(
        worker=_loss(risk.worker),
        host=_loss(risk.host),
        why=risk.why,
        interval_s=risk.interval_ms / 1e3,
        cost_s=risk.cost_us / 1e6,
    )


def _loss(loss: pb.Loss) -> Loss:
    return Loss(steps=loss.steps, seconds=loss.ms / 1000, to_checkpoint=loss.to_checkpoint)


def _straggler(it: pb.Straggler) -> Straggler:
    return Straggler(rank=it.rank, node=it.node_name, ratio=it.ratio)


def _cause(it: pb.BreakCause) -> Cause:
    return Cause(kind=CAUSES.get(it.kind, ""), text=it.text, node=it.node_name, traceback=it.failure.text)


def _goodput(spent: list[TimeSpent]) -> float | None:
    total_s = sum(it.seconds for it in spent)
    if not total_s:
        return None
    return sum(it.seconds for it in spent if it.activity == ACTIVITIES[pb.ACTIVITY_TRAINING]) / total_s
