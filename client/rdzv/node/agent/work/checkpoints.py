"""What a node does about the checkpoints of its script: it shares them with the job, lets a stop wait for a save,
guards them in a round that has not resumed, and explains a resume that fails.

rendezvousd.core.scaling.saves decides when a planned change waits for the next checkpoint.
"""

from __future__ import annotations

import math
import signal

from msgspec.structs import replace

from rdzv.node.agent.console import events
from rdzv.node.agent.facts import CheckpointsSeen, LoadFault, OverwriteRefused, SavesSeen, WorkerEnded
from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.agent.model import CHOSEN, RESTART_REQUESTED, Assignment, WorkerGroup
from rdzv.node.agent.orders import LogLine, Order, Topic
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.alert_kinds import RESUME_FAILED, SAVE_FAILED
from rendezvousd.common.checkpoints import Unsaved
from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN
from rendezvousd.common.model import OVERWRITE, WorkerGroupPhase
from rendezvousd.common.notices import with_exception
from rendezvousd.common.text import one_line


def apply(agent: Agent, fact: SavesSeen | CheckpointsSeen | OverwriteRefused, now: float) -> Agent:
    """Record what the launcher has seen of the script's checkpoints and saves.

    A worker that would overwrite a checkpoint without having resumed fails the group, and ends the job.
    """
    if isinstance(fact, CheckpointsSeen):
        return agent.with_remembered(checkpoints=agent.remembered.checkpoints.merge(fact.checkpoints))
    group = agent.worker_group
    if group is None or group.round_uid != fact.round_uid:
        return agent
    if isinstance(fact, SavesSeen):
        trained_round = group.assignment.round if fact.has_stepped else agent.work.trained_round
        return agent.with_work(saves=fact, trained_round=trained_round)
    if group.stop_at is not None or group.terminated:
        return agent
    failure = group.failure(fact.local_rank, _not_resumed(agent, fact.path), now, OVERWRITE)
    failures = (replace(failure, exit_code=DO_NOT_RUN_AGAIN), *group.failures)
    return replace(agent, worker_group=replace(group, phase=WorkerGroupPhase.FAILED, failures=failures))


def follow(agent: Agent, _: float) -> Step:
    """Remember in `ended_by` why the last round with steps broke, for the last line of a job whose resume then fails.

    Print once that the daemon delays a change until the next checkpoint.
    """
    desired, group = agent.desired_state, agent.worker_group
    if desired is None or group is None:
        return agent, []
    number, cause = group.assignment.round, desired.cause
    if cause is not None and agent.work.trained_round == number == desired.watermark.round - bool(
        desired.active_round_uid
    ):
        text = with_exception(f"the training had ended in round {number}: {cause.text}", events.output_of(agent, cause))
        agent = agent if agent.work.ended_by.startswith(text) else agent.with_work(ended_by=text)
    awaited = desired.work.awaits_save if agent.is_current else ""
    if awaited == agent.printed.awaits_save:
        return agent, []
    lines: list[Order] = [LogLine(Topic.NEWS, awaited, kind=LineKind.OF_JOB)] if awaited else []
    return agent.with_printed(awaits_save=awaited), lines


def is_asked(agent: Agent) -> bool:
    """Return whether the daemon plans to end the running round, for a resize or a drain, and so needs to know how much
    work is unsaved."""
    desired = agent.desired_state
    return desired is not None and agent.is_current and (desired.work.asks or desired.agreed_stop is not None)


def with_limits(agent: Agent, unsaved: Unsaved, now: float) -> Unsaved:
    """Return `unsaved` with this node's time limits: its grace for a stop, the time left of a drain's notice, and
    whether a SIGTERM leaves no time to wait for the next checkpoint."""
    config, drain = agent.config, agent.drain
    notice_s = math.inf if drain is None else drain.notice_s - (now - (agent.drain_until - drain.grace_s))
    return replace(
        unsaved,
        # SIGKILL follows that signal soon, unless the user has named the grace between them.
        cannot_wait=unsaved.cannot_wait or (agent.got_sigterm and signal.SIGTERM not in config.drain_signals),
        stop_s=math.ceil(config.stop_grace_s),
        notice_s=0 if notice_s == math.inf else max(1, int(notice_s)),
    )


def save_s(agent: Agent, group: WorkerGroup, waited_s: float) -> float:
    """Return how long the stop of `group` may wait for a worker that is writing a checkpoint. `waited_s`: the part of
    the grace that is already used.

    Rule "Finish the save": A stop waits for a healthy worker whose save moves, within `--shutdown-timeout`. This holds
    also if another worker hangs. A second signal ends the wait.
    Why: The save may be replacing the only checkpoint.
    Checked in tests/node/e2e/test_checkpoints.py.
    """
    if agent.skips_grace or any(failure.kind == OVERWRITE for failure in group.failures):
        return 0.0
    return max(0.0, agent.config.stop_grace_s - waited_s)


def needs_peers(agent: Agent, group: WorkerGroup) -> bool:
    """Return whether the other members must know that a save of this node moves. A short one is reported only if the
    node leaves, so that this goes with the report that stops them."""
    is_known = agent.work.saves.is_long or agent.leaving is not None
    return agent.is_saving and is_known and group.assignment.group_size > 1 and not group.failures


def peer_saves(agent: Agent) -> bool:
    """Return whether a stop keeps this node's workers for the save of a member."""
    desired, group = agent.desired_state, agent.worker_group
    if desired is None or group is None or agent.away is not None or group.failures:
        return False
    return desired.work.save_moves and desired.watermark.round_uid == group.round_uid


def guarded_paths(agent: Agent, seat: Assignment, *, owes_resume: bool = False) -> list[str]:
    """Return the checkpoints that the workers of `seat` may replace or delete only after they have resumed.
    `owes_resume`: the round before was guarded, and has not resumed.

    Rule "No overwrite": A round that no option has allowed, or that gets `--resume-args`, may replace or delete what
    the job has saved after a step only if a rank has opened a checkpoint, or if the count of an optimizer has gone on.
    Otherwise the job ends. With `--max-restarts=0`, a range of nodes allows a change of the size, and no loss.
    Why: torchrun would have ended the job, so its script need not resume by itself. And a script may ignore its words.
    Checked in tests/node/unit/agent/work/test_checkpoints.py.

    Example: a node is lost, and round 2 starts a script that loads nothing. Its first save would replace last.pt of
    step 9,000 with step 100, so the job ends instead.
    """
    config, known, steered = agent.config, agent.remembered.checkpoints, agent.remembered.decisions.steered
    if config.rescue or config.in_process or seat.service:
        return []
    paths = [saved.path for saved in known.saved if saved.is_trained and not saved.is_torn]
    if known.resume_round == seat.round and known.resume_path:
        # A folder without a step may be the script's output folder, where it writes before it resumes.
        is_one_save = known.resume_is_file or known.resume_path[-1].isdecimal()
        return [*paths, known.resume_path] if is_one_save else paths
    is_fixed = config.min_nodes == config.max_nodes if steered is None else steered.min_nodes == steered.max_nodes
    cause = agent.desired_state.cause if agent.desired_state is not None else None
    kind = "" if cause is None else cause.kind
    is_resize = not is_fixed and kind in CHOSEN and not owes_resume
    return [] if seat.round == 1 or seat.max_restarts or kind == RESTART_REQUESTED or is_resize else paths


def has_gone_on(agent: Agent, began: int) -> bool:
    """Return whether the script has resumed, judged by `began`: the step count of its optimizer at the start of the
    round. That count must be above 0, and at most one behind the newest checkpoint."""
    newest = agent.remembered.checkpoints.newest
    return began > 0 and (newest is None or newest.step is None or began >= newest.step - 1)


def cannot_resume(agent: Agent, group: WorkerGroup, fact: WorkerEnded) -> bool:
    """Return whether this worker's failure ends the job, because it could not load a torn or refused checkpoint, with
    the same error as in the rounds before.

    Rule "Failed resume": If the same load fails in `--no-progress-restarts` rounds in a row before any step, and no
    wait can cure its error, the job ends.
    Why: Further restarts would only bury the failure that had ended the training.
    Checked in tests/node/unit/agent/work/test_checkpoints.py.
    """
    limit, last = agent.config.no_progress_restarts, group.assignment.round
    if fact.load_fault not in (LoadFault.TORN, LoadFault.REFUSED) or not 0 < limit <= last:
        return False
    alerts = [alert for alert in agent.diagnosis.alerts_printed if alert.kind == RESUME_FAILED]
    by_round = ({alert.text for alert in alerts if alert.round == last - back} for back in range(limit))
    return bool(set.intersection(*by_round))


def explanations(agent: Agent) -> list[str]:
    """Return the texts that the last line of a failed job adds: why its resume has failed, what had ended the training
    before that, and which save has failed."""
    last = agent.watermark.round
    saves = [
        it.text
        for it in agent.diagnosis.alerts_printed
        if it.kind == SAVE_FAILED and it.round >= agent.work.trained_round
    ]
    resumes = [it.text for it in agent.diagnosis.alerts_printed if (it.kind, it.round) == (RESUME_FAILED, last)]
    before = [agent.work.ended_by] if resumes and agent.work.ended_by and agent.work.trained_round < last else []
    return [*resumes[:1], *before, *saves[:1]]


def foreign_result(agent: Agent) -> str:
    """Return what the last line adds if the job has got the checkpoint of another one, and has made no step."""
    known, work = agent.remembered.checkpoints, agent.work
    has_trained = work.trained_round or work.reached_step or any(saved.mark for saved in known.saved)
    if not known.resume_origin or has_trained or not work.saves.counts_steps:
        return ""
    return f"it has made no step after {one_line(known.resume_path)} of {one_line(known.resume_origin)}"


def _not_resumed(agent: Agent, path: str) -> str:
    cure = "To resume in each round, give --checkpoint-dir and --resume-args."
    if agent.remembered.checkpoints.resume_path:
        cure = "The script has got --resume-args. Check that these are its arguments to resume."
    return (
        f"This round began again without loading a checkpoint, and would have replaced or deleted {one_line(path)}.\n"
        f"That checkpoint is unchanged. {cure}"
    )
