"""Convert the values of common/model.py to messages, and its enums to their numbers and back. Not generated.

Launchers report with these functions, and the daemon passes the same values on to operators. The daemon reads messages
in `rendezvousd.rpc.convert`, because it must bound every field.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from msgspec import to_builtins
from msgspec.structs import asdict

from rendezvousd.common.checkpoints import (
    KEPT,
    PATH_CHARS,
    SERIES_KEPT,
    Checkpoint,
    Checkpoints,
    RequestedSave,
    SaveProgress,
    Unsaved,
)
from rendezvousd.common.decisions import REMOVALS_KEPT, Decisions, Removal, Steered
from rendezvousd.common.model import (
    Grow,
    OnDaemonLoss,
    Outcome,
    Progress,
    Tally,
    WaitReason,
    WorkerEvidence,
    WorkerGroupPhase,
)
from rendezvousd.common.partners import Partners
from rendezvousd.common.paths import Paths
from rendezvousd.common.pauses import PHASES_MAX, PLACES_MAX, LongestPause, Pauses, StoppedPause, WorkerPause
from rendezvousd.common.text import one_line
from rendezvousd.common.vitals import Alert, Description, Vitals
from rendezvousd.v1 import rendezvous_pb2 as pb

# A member has its name in the protocol too, so a member that the protocol lacks fails at import.
PHASE_NUMBERS = {it: pb.WorkerGroupPhase.Value(it.name) for it in WorkerGroupPhase}
WAIT_NUMBERS = {it: pb.WaitReason.Value(it.name) for it in WaitReason if it.name != "UNKNOWN"}
OUTCOME_NUMBERS = {it: pb.Outcome.Value(f"OUTCOME_{it.name}") for it in Outcome}
GROW_NUMBERS = {it: pb.Grow.Value(f"GROW_{it.name}") for it in Grow}
DAEMON_LOSS_NUMBERS = {it: pb.OnDaemonLoss.Value(f"ON_DAEMON_LOSS_{it.name}") for it in OnDaemonLoss}

PHASES: dict[int, WorkerGroupPhase] = {number: it for it, number in PHASE_NUMBERS.items()}
WAITS: dict[int, WaitReason] = {number: it for it, number in WAIT_NUMBERS.items()}
OUTCOMES: dict[int, Outcome] = {number: it for it, number in OUTCOME_NUMBERS.items()}
GROWS: dict[int, Grow] = {number: it for it, number in GROW_NUMBERS.items()}
DAEMON_LOSSES: dict[int, OnDaemonLoss] = {number: it for it, number in DAEMON_LOSS_NUMBERS.items()}
OUTCOME_NAMES = {number: it.value for number, it in OUTCOMES.items()}  # as rdzvctl and the page show them
DECISION_TEXT_MAX = 400  # characters
PHASE_CHARS = 120  # as many as a worker's page holds
RESTARTS_MAX = 1 << 16  # of one pause
DECISIONS_MAX = 2**62
COUNT_MAX = 2**53  # of steps and seconds


def progress_pb(it: Progress, age_s: float = 0.0) -> pb.Progress:
    """Return the message for a progress that was received `age_s` ago."""
    kept = it.snapshots
    return pb.Progress(
        workers=it.workers,
        step=it.step,
        idle_ms=round((it.idle_s + age_s) * 1000),
        step_us=round(it.step_s * 1e6),
        slowest_local_rank=it.slowest,
        slowest_step_us=round(it.slowest_s * 1e6),
        own=it.own,
        busiest_own=it.busiest_own,
        busiest_local_rank=it.busiest,
        phase=it.phase,
        facts=it.facts,
        counted_steps=it.counted_steps,
        own_step=it.own_step,
        unsaved=unsaved_pb(it.unsaved),
        saves_at_stop=it.saves_at_stop,
        snapshots=None if kept is None else pb.Snapshots(in_memory=kept.in_memory, in_folder=kept.in_folder),
        risk=None if it.risk is None else pb.Risk(**to_builtins(it.risk)),
    )


def tally_pb(it: Tally) -> pb.Tally:
    return pb.Tally(
        round_uid=it.round_uid,
        age_us=round(it.age_s * 1e6),
        span_us=round(it.span_s * 1e6),
        worked_us=round(it.worked_s * 1e6),
        phases_us=round(it.phases_s * 1e6),
        rescues_us=round(it.rescues_s * 1e6),
        checkpoints_us=round(it.checkpoints_s * 1e6),
        checkpoints=it.checkpoints,
        compiled_us=round(it.compiled_s * 1e6),
        least_compiled_us=round(it.least_compiled_s * 1e6),
        shares_snapshots=it.shares_snapshots,
        intervals=it.intervals,
        advanced=it.advanced,
        first_step=it.first_step,
        last_step=it.last_step,
        done=it.done,
    )


def evidence_pb(it: WorkerEvidence) -> pb.WorkerEvidence:
    return pb.WorkerEvidence(
        rank=it.rank,
        local_rank=it.local_rank,
        pid=it.pid,
        idle_ms=round(it.idle_s * 1000),
        limit_ms=round(it.limit_s * 1000),
        process_state=it.process_state,
        moves_data=it.moves_data,
        computes=it.computes,
        stack=it.stack,
        collectives=[
            pb.Collective(group=call.group, number=call.number, name=call.name, pending=call.pending)
            for call in it.collectives
        ],
        answers=it.answers,
        no_stack=it.no_stack,
        is_awaited=it.is_awaited,
        steps=it.steps,
        loader_pid=it.loader_pid,
        waits_for=it.waits_for,
        living_threads=it.living_threads,
        pause=None if it.pause is None else pb.Pause(**asdict(it.pause)),
    )


def alerts_pb(alerts: Iterable[Alert]) -> list[pb.Alert]:
    return [pb.Alert(**asdict(it)) for it in alerts]


def description_pb(it: Description) -> pb.Description:
    return pb.Description(traits=[pb.Trait(name=name, value=value) for name, value in sorted(it)])


def partners_pb(partners: Partners) -> pb.Partners:
    return pb.Partners(**to_builtins(partners, builtin_types=[bytes]))


def paths_pb(it: Paths) -> pb.Paths:
    return pb.Paths(node_name=it.node_name, key=it.key, paths=[pb.Path(**asdict(path)) for path in it.paths])


def vitals_pb(vitals: Vitals) -> pb.Vitals:
    return pb.Vitals(
        quiet=None if vitals.quiet is None else pb.Quiet(**asdict(vitals.quiet)),
        speeds=[pb.RankSpeed(**asdict(it)) for it in vitals.speeds],
        refused=[pb.RefusedUpdate(**asdict(it)) for it in vitals.refused],
        sums=[pb.ReplicaSum(**asdict(it)) for it in vitals.sums],
        is_at_risk=vitals.is_at_risk,
        stall=None if vitals.stall is None else pb.Stall(**asdict(vitals.stall)),
        has_chaos=vitals.has_chaos,
        only_dumps=vitals.only_dumps,
    )


def decisions_pb(decisions: Decisions) -> pb.Decisions:
    return pb.Decisions(**to_builtins(decisions))


def read_decisions(message: pb.Decisions) -> Decisions:
    """Return the values of a message, within their limits."""

    def bounded(text: str) -> str:
        return one_line(text[:DECISION_TEXT_MAX])[:DECISION_TEXT_MAX]

    steered = Steered(**{name: getattr(message.steered, name) for name in Steered.__struct_fields__})
    removals = message.removals[:REMOVALS_KEPT]
    return Decisions(
        number=min(message.number, DECISIONS_MAX),
        steered=steered if message.HasField("steered") else None,
        removals=tuple(Removal(node_name=bounded(gone.node_name), text=bounded(gone.text)) for gone in removals),
        closed=bounded(message.closed),
        has_store=message.has_store,
        ends_same_training=message.ends_same_training,
    )


def pauses_pb(pauses: Pauses) -> pb.Pauses:
    return pb.Pauses(**to_builtins(pauses))


def read_pause(message: pb.Pause) -> WorkerPause:
    step = message.step if message.HasField("step") else None
    return WorkerPause(step=step, place=message.place, is_long=message.is_long, works=message.works)


def read_pauses(message: pb.Pauses) -> Pauses:
    """Return the values of a message, within their limits."""
    longest = tuple(LongestPause(pause.phase[:PHASE_CHARS], pause.seconds) for pause in message.longest[:PHASES_MAX])
    return Pauses(longest=longest, stopped=_read_stopped(message.stopped) if message.HasField("stopped") else None)


def _read_stopped(message: pb.StoppedPause) -> StoppedPause:
    return StoppedPause(
        round=message.round,
        step=message.step if message.HasField("step") else None,
        places=tuple(message.places[:PLACES_MAX]),
        was_long=message.was_long,
        restarts=min(message.restarts, RESTARTS_MAX),
        max_restarts=message.max_restarts,
        has_passed=message.has_passed,
    )


def checkpoints_pb(checkpoints: Checkpoints) -> pb.Checkpoints:
    saves = {
        name: [asdict(it) | {"path": escaped_path(it.path)} for it in getattr(checkpoints, name)]
        for name in ("saved", "loaded")
    }
    return pb.Checkpoints(**asdict(checkpoints) | saves | {"resume_path": escaped_path(checkpoints.resume_path)})


def read_checkpoints(message: pb.Checkpoints) -> Checkpoints:
    """Return the values of a message, within their limits."""
    return Checkpoints(
        saved=tuple(map(read_checkpoint, message.saved[:KEPT])),
        opened_round=min(message.opened_round, COUNT_MAX),
        resume_round=min(message.resume_round, COUNT_MAX),
        resume_path=unescaped_path(message.resume_path),
        resume_is_file=message.resume_is_file,
        resume_origin=message.resume_origin[:PATH_CHARS],
        loaded=tuple(map(read_checkpoint, message.loaded[: 2 * SERIES_KEPT])),
    )


def read_checkpoint(message: pb.Checkpoint) -> Checkpoint:
    counts = ("round", "mark", "unix_s", "interval_s", "world_size")
    numbers = {name: min(getattr(message, name), COUNT_MAX) for name in counts}
    flags = {name: getattr(message, name) for name in ("is_torn", "lacks_optimizer", "is_spare", "is_shard")}
    step = min(message.step, COUNT_MAX) if message.HasField("step") else None
    return Checkpoint(path=unescaped_path(message.path), step=step, **numbers, **flags)


def escaped_path(path: str) -> str:
    """A text field needs UTF-8, and no path has a NUL."""
    return re.sub("[\udc80-\udcff]", lambda found: f"\0{ord(found[0]) & 0xFF:x}", path)


def unescaped_path(text: str) -> str:
    path = re.sub("\0([89a-f][0-9a-f])", lambda found: chr(0xDC00 + int(found[1], 16)), text[: 3 * PATH_CHARS])
    return path[:PATH_CHARS]


def unsaved_pb(unsaved: Unsaved | None) -> pb.Unsaved | None:
    return None if unsaved is None else pb.Unsaved(**asdict(unsaved))


def read_unsaved(holder: pb.Work | pb.Progress) -> Unsaved | None:
    """Return the field `unsaved` of a message, within its limits."""
    if not holder.HasField("unsaved"):
        return None
    return Unsaved(**{name: min(getattr(holder.unsaved, name), COUNT_MAX) for name in Unsaved.__struct_fields__})


def requested_save_pb(order: RequestedSave) -> pb.RequestedSave:
    return pb.RequestedSave(**asdict(order) | {"path": escaped_path(order.path)})


def read_requested_save(work: pb.JobWork) -> RequestedSave | None:
    if not work.HasField("requested_save"):
        return None
    fields = {name: getattr(work.requested_save, name) for name in RequestedSave.__struct_fields__}
    return RequestedSave(**fields | {"path": unescaped_path(fields["path"])})


def save_progress_pb(progress: SaveProgress) -> pb.SaveProgress | None:
    if progress == SaveProgress():
        return None
    return pb.SaveProgress(**asdict(progress) | {"path": escaped_path(progress.path)})


def read_save_progress(message: pb.SaveProgress) -> SaveProgress:
    """Return the values of a message, within their limits."""
    numbers = {name: min(getattr(message, name), COUNT_MAX) for name in ("call", "save_ms", "signals")}
    path, refusal = unescaped_path(message.path), " ".join(message.refusal[:PATH_CHARS].splitlines())
    return SaveProgress(id=min(message.id, 2**53), is_done=message.is_done, path=path, refusal=refusal, **numbers)
