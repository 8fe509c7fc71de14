"""What the page shows of jobs, as JSON. The rows are compact, because a job may have thousands of nodes."""

from __future__ import annotations

import time
import zlib
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from rendezvousd.common.accounts import Account
from rendezvousd.common.checkpoints import describe
from rendezvousd.common.hints import job_tag
from rendezvousd.common.redaction import without_secrets
from rendezvousd.common.risk import interval_text, loss_text
from rendezvousd.common.services import part_text
from rendezvousd.common.text import error_line, listed, snapshots, upper_bound
from rendezvousd.common.trainings import how_to_continue
from rendezvousd.core.identity.users import Caller
from rendezvousd.core.job import Job
from rendezvousd.core.status.goodput import Spent
from rendezvousd.core.status.history import JobEventKind, break_heading
from rendezvousd.engine.history import History, Recorded
from rendezvousd.http import rounds
from rendezvousd.rpc.own_jobs import summary_for
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import OUTCOME_NAMES, read_checkpoint

DESCRIPTIONS_MAX = 6
PHASES = {pb.JOB_GATHERING: "waiting", pb.JOB_RUNNING: "running", pb.JOB_ENDED: "ended"}


def job(view: pb.JobView, recorded: Sequence[Recorded] = ()) -> dict[str, Any]:
    """Return a job without its nodes. Its events give the times of its alerts."""
    ended = OUTCOME_NAMES.get(view.ended.outcome, "ended") if view.HasField("ended") else ""
    has_steps = any(part.activity == pb.ACTIVITY_SETTING_UP for part in view.time_spent)
    return {
        "id": view.run_id,
        "uid": view.job_uid,
        "tag": job_tag(view.job_uid) if view.job_uid else "",  # for links, because the uid opens the job's store
        "phase": ended or PHASES.get(view.phase, "not served"),
        "explain": view.explain,
        "why": view.explain[max(0, view.explain.find(view.ended.root_cause.text)) :],  # beside its state
        "toContinue": how_to_continue(view.rescue_from),
        "round": view.watermark.round,
        "min": view.min_nodes,
        "max": view.max_nodes,
        "needs": [[need.service, need.count] for need in view.needs],
        "ranks": view.world_size,
        "restarts": [view.watermark.restarts_used, view.max_restarts],
        "age": view.age_ms / 1000,
        "endedAt": view.ended_unix_ms / 1000,
        "roundAge": view.round_age_ms / 1000,
        "cause": view.break_cause.text,
        "exception": error_line(view.ended.root_cause.failure.text) if _is_exception(view.ended.root_cause) else "",
        "alerts": _alerts(view, recorded),
        "stepsMeasured": view.steps_measured,
        "stepsCounted": has_steps and not view.steps_measured,
        "upperBound": "" if view.steps_measured else upper_bound(has_steps=has_steps),
        "advice": list(view.advice),
    }


def _is_exception(cause: pb.BreakCause) -> bool:
    """Return whether the text of this failure is an error. That of a hang is a stack, which only operators see."""
    return cause.kind == pb.WORKER_FAILED


def _alerts(view: pb.JobView, recorded: Sequence[Recorded]) -> list[list[Any]]:
    """Return a row for each alert: its kind, its text, and the Unix time at which the text was true, if known."""
    times = {old.event.text: round(old.unix_s, 3) for old in recorded if old.event.alert}
    rows: list[list[Any]] = [[alert.kind, alert.text, times.get(alert.text)] for alert in view.alerts]
    return [["outage", view.outage], *rows] if view.outage else rows


def job_with_nodes(data: bytes, time_spent: Spent, recorded: Sequence[Recorded], more: dict[str, Any]) -> bytes:
    """Return a job with everything that its page shows. `data`: a JobView."""
    view = pb.JobView.FromString(data)
    return encode(
        {
            "job": job(view, recorded),
            "progress": progress(view),
            "nodes": nodes(view),
            "roles": roles(view),
            "health": health(view),
            "odd": oddities(view),
            "descriptions": descriptions(view),
            "spent": spent(time_spent),
            "events": events(recorded),
            **more,
        }
    )


def beyond_view(shown_job: Job, history: History) -> dict[str, Any]:
    """Return the parts of a job's page that its JobView lacks."""
    return {
        "timeline": rounds.overview(history.timeline(shown_job)),
        "now": history.unix(),
        "partners": _partners(shown_job),
        "blamed": [[case.verdict.node_name, case.verdict.is_confirmed] for case in shown_job.failures.hosts.cases],
    }


def _partners(shown_job: Job) -> list[tuple[str, str]]:
    """Return the name of each member with that of the node that gets its snapshots."""
    round_ = shown_job.running
    if round_ is None or not round_.pairing.partners:
        return []
    names: dict[str, str] = {seat.uid: seat.name for seat in round_.seats}
    return [(names.get(uid, ""), names.get(partner, "")) for uid, partner in round_.pairing.partners.items()]


def summaries(accounts: Iterable[Account], caller: Caller) -> list[dict[str, Any]]:
    """Return the jobs of these accounts without their nodes, each with the Unix time of its end."""
    return [job(pb.JobView.FromString(summary_for(caller, account))) for account in accounts]


def kept_job(account: Account, same_id: Iterable[Account], caller: Caller, *, has_later: bool = False) -> bytes:
    """Return the page of an account. `has_later`: another job has got its run id since."""
    earlier = (other for other in same_id if other.ended_unix_s < account.ended_unix_s)
    more = {"earlier": summaries(earlier, caller), "hasLater": has_later}
    page = msgspec.json.decode(zlib.decompress(account.page))
    if (saved := read_checkpoint(pb.JobView.FromString(account.summary).checkpoint)).path:
        page["progress"]["Checkpoint"] = describe(saved.path, saved.step, time.time() - saved.unix_s)
    return encode(page | more)


def nodes(view: pb.JobView) -> list[list[Any]]:
    """Return a row for each node: name, state, first and last rank (-1: none), seconds in this state, seconds since its
    last report, address, the last step and phase of its workers."""
    rows = []
    for node in view.nodes:
        seated = node.HasField("group_rank")
        first = node.first_rank if seated else -1
        last = first + node.slots - 1 if seated else -1
        state_s, silent_s = node.state_ms // 1000, round(node.silent_ms / 1000, 1)
        rows.append([node.node_name, node.state, first, last, state_s, silent_s, node.address, _training(node)])
    return rows


def roles(view: pb.JobView) -> list[str]:
    """Return the role or the service of each row of `nodes`. Empty: all have the default role."""
    if all(node.role == "default" for node in view.nodes):
        return []
    return [
        part_text(node.role, node.service, node.service_index if node.HasField("service_index") else None)
        for node in view.nodes
    ]


def health(view: pb.JobView) -> dict[str, dict[str, str]]:
    """Return why each unfit node gets no seat, and the warnings of the health checks, by node name."""
    return {
        node.node_name: {"unfit": node.unfit, "warning": node.health_warning}
        for node in view.nodes
        if node.unfit or node.health_warning
    }


def oddities(view: pb.JobView) -> dict[str, str]:
    """Return what is wrong with each slow or odd node, by its name."""
    slow = view.straggler
    found = {slow.node_name: f"rank {slow.rank} is the slowest"} if slow.ratio else {}
    return found | {node.node_name: node.oddity for node in view.nodes if node.oddity}


def descriptions(view: pb.JobView) -> list[list[Any]]:
    """Return a row for each of the largest groups of equal nodes: their names, and the pairs of their description."""
    names: dict[int, list[str]] = {}
    for node in view.nodes:
        if node.description:
            names.setdefault(node.description, []).append(node.node_name)
    largest = sorted(names, key=lambda it: -len(names[it]))[:DESCRIPTIONS_MAX]
    return [[listed(names[at]), [[it.name, it.value] for it in view.descriptions[at - 1].traits]] for at in largest]


def _training(node: pb.NodeView) -> str:
    it = node.progress
    step = it.step if it.HasField("step") else it.own_step or it.counted_steps or None
    return " ".join(filter(None, ("" if step is None else f"step {step}", it.phase)))


def progress(view: pb.JobView) -> dict[str, str]:
    """Return what the workers of a job have reported of their training, by name."""
    reports = [node.progress for node in view.nodes if node.HasField("progress")]
    steps = [it.step for it in reports if it.HasField("step")] or [it.own_step for it in reports if it.own_step]
    saved = read_checkpoint(view.checkpoint)
    counts = [it.counted_steps for it in reports if it.counted_steps]
    step_us = max((it.step_us for it in reports), default=0)
    slow, kept = view.straggler, next((it.snapshots for it in reports if it.HasField("snapshots")), None)
    return {
        **({"Step": str(min(steps))} if steps else {}),
        **({"Step of this round": str(min(counts))} if counts and not steps else {}),
        **({"Time per step": f"{step_us / 1e6:.3g} s"} if step_us else {}),
        **({"Checkpoint": describe(saved.path, saved.step, view.checkpoint_age_ms / 1000)} if saved.path else {}),
        **({"Snapshots": snapshots(kept.in_memory, kept.in_folder)} if kept is not None else {}),
        **next((_risk(report.risk) for report in reports if report.HasField("risk")), {}),
        **(dict(sorted(reports[0].facts.items())) if reports else {}),
        **(
            {"Slowest": f"rank {slow.rank} on {slow.node_name}, {slow.ratio:.2f} times the median"}
            if slow.ratio
            else {}
        ),
    }


def _risk(risk: pb.Risk) -> dict[str, str]:
    losses = {"Cost of a dead worker": risk.worker, "Cost of a dead host": risk.host}
    found = {
        name: loss_text(loss.steps, loss.ms / 1000, to_checkpoint=loss.to_checkpoint) for name, loss in losses.items()
    }
    if risk.interval_ms:
        found["A step is saved"] = interval_text(risk.interval_ms / 1e3, risk.cost_us / 1e6)
    if risk.why:
        found["Why steps are not saved"] = risk.why
    return found


def spent(found: Spent) -> list[list[Any]]:
    """Return a row for each activity and cause, with its seconds."""
    rows = [
        [activity.value, "" if cause is None else cause.value, round(s, 1)] for (activity, cause), s in found.items()
    ]
    return sorted(rows, key=lambda row: -row[2])


def events(found: Iterable[Recorded]) -> list[list[Any]]:
    """Return a row for each event: its number, unix time, kind, round, text, cause and node. That of a broken round
    also has the position of the cause in the text."""
    return [_row(it) for it in found]


def _row(recorded: Recorded) -> list[Any]:
    event = recorded.event
    row = [
        recorded.seq,
        round(recorded.unix_s, 3),
        event.kind.value,
        event.round,
        event.text,
        _cause(recorded),
        event.node,
    ]
    return [*row, len(break_heading(event.round))] if event.kind is JobEventKind.ROUND_BROKE else row


def _cause(recorded: Recorded) -> str:
    return "" if recorded.event.cause is None else recorded.event.cause.value


def encode(value: object) -> bytes:
    """Return JSON for the page, without secrets. Its links need the run ids."""
    return msgspec.json.encode(without_secrets(value, keep=("id",)))
