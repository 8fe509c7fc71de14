"""The console lines and exit texts that the agent orders. No decisions, no I/O. rdzv.node.messages has the others."""

from __future__ import annotations

import shlex
import signal as signals

from rdzv.node.agent.facts import DrainRequested, LeaveRequested, WorkerEnded
from rdzv.node.agent.model import Assignment, Cause, Ended, Failure, Removed, Waiting, WorkerGroup
from rdzv.node.agent.orders import Exit
from rendezvousd.common.exit_codes import RUN_AGAIN
from rendezvousd.common.explanations import About
from rendezvousd.common.model import COLLECTIVE, IN_DOUBT, NO_RESUME, NOT_FINITE, PROBED, SPAWN, Outcome
from rendezvousd.common.text import headline, listed
from rendezvousd.common.verdicts import Resume, RoundVerdict

DAEMON = "rendezvousd"  # `Removed.by` if the daemon itself removed the node


def waiting(status: Waiting, text: str, about: About = About.OTHER) -> str:
    """Return the line of a node without a seat: "waiting: " and the daemon's explanation `text`. The explanation of a
    routine wait is a whole line already."""
    if not text:
        return f"waiting ({status.reason.value})"
    return text if about is About.ROUTINE else f"waiting: {text}"


def how_to_end_job(run_id: str, endpoints: str, host: str) -> str:
    """Return the `rdzvctl close` command that ends the job behind which this node waits, to append to its line.

    `host`: the node that hosts the daemon, where the command must run; empty: none.
    """
    command = shlex.join(["rdzvctl", "close", f"--endpoint={endpoints.replace(', ', ',')}", run_id])
    return f"; to end that job{f', run on {host}' if host else ''}: {command}"


def passed_over(*, is_confirmed: bool) -> str:
    return f"waiting: this node is a spare, because its host {'is' if is_confirmed else 'may be'} bad"


def stopping(left_s: float) -> str:
    return f"waiting for the workers to stop, SIGKILL in {max(0.0, left_s):.0f} s"


def killed_after_grace(who: str, grace_s: float) -> str:
    return f"{who} was killed: it did not stop within {grace_s:g} s; --shutdown-timeout gives it more time"


def formed(seat: Assignment, note: str = "", *, is_for_job: bool = False) -> str:
    """Return the line that announces a round: its number, its size and this node's ranks, with `note` below it.

    `is_for_job`: leave out this node's ranks, for a console of the whole job.
    """
    last = seat.first_rank + seat.slots - 1
    ranks = f"rank {seat.first_rank}" if seat.slots == 1 else f"ranks {seat.first_rank}-{last}"
    text = f"round {seat.round}: 1 node, {ranks}"
    if seat.group_size > 1:
        ranks = f"{seat.world_size} ranks" if is_for_job else f"{ranks} of {seat.world_size}"
        text = f"round {seat.round}: {seat.group_size} nodes, {ranks}, master {seat.master_addr}"
    if seat.service:
        text = f"round {seat.round}: service {seat.service}, index {seat.role_first_rank}, rank 0 on {seat.master_addr}"
    else:
        text += "".join(f", {each.service} on {listed(each.hosts)}" for each in seat.services)
    text = f"{text}, restart {seat.restart_count}/{seat.max_restarts}" if seat.restart_count else text
    return f"{text}\n  {note}" if note else text


def gets_ready(round_number: int) -> str:
    return (
        f"getting ready while round {round_number} runs: this node can have a seat when its workers reach rdzv.rounds()"
    )


def set_up_ended(it: WorkerEnded) -> str:
    if it.signal:
        return f"local rank {it.local_rank} was killed by signal {it.signal}"
    error = headline(it.text)[:200]
    return f"local rank {it.local_rank} exited with code {it.exit_code}{f': {error}' if error else ''}"


def no_late_seats(why: str) -> str:
    return f"--late-seats has no effect: the script {why}; that is before rdzv.rounds(), so all wait for a new worker"


def broke(seat: Assignment, cause: Cause) -> str:
    return f"round {seat.round} is over: {cause.text}"


def unknown_round(seat: Assignment) -> str:
    return f"round {seat.round} is over: the daemon does not know it, a new one starts"


def fell_back(failure: Failure) -> str:
    error = headline(failure.text)[:200]
    return (
        f"rank {failure.rank} failed early{f' with {error}' if error else ''}; "
        "if the workers had learned imports, they now start without them; this uses no restart"
    )


def learns_again() -> str:
    return "the same failure came without learned imports; workers use them again"


def warming_up(left_s: float) -> str:
    return f"preloading the script's imports before joining; {left_s:.0f} s at most"


def leaving(asked: LeaveRequested, kill_s: float) -> str:
    """Return the line of a node that stops its workers because it leaves. `kill_s`: the time until they get SIGKILL."""
    return f"{asked.reason}: stopping, SIGKILL in {kill_s:g} s"


def draining(asked: DrainRequested, *, has_step: bool = True) -> str:
    if asked.signal and not has_step:
        return f"{asked.reason}: the workers save a step first if they can; a second signal stops them"
    if asked.signal:
        return f"{asked.reason}: the workers save their step first; a second signal stops them"
    return f"{asked.reason}: the workers save their state, SIGTERM in {asked.grace_s:g} s"


def stop_wanted(reason: str) -> str:
    return f"the workers stop after this step: {reason}"


STILL_DRAINING = "got SIGTERM: the workers go on saving; a second one stops them"
PROCESS_ENDED = "its process has ended"
STARTING = "its workers were still being started"


WENT_ON = "its workers went on, because no daemon answered"


def got(number: int) -> str:
    return f"got {signals.Signals(number).name}"


def still_in_round(within_s: float) -> str:
    return f"its process has not left the round within {within_s:g} s"


def replaces(local_ranks: list[int], within_s: float) -> str:
    which, verb = ("local ranks", "are") if local_ranks[1:] else ("local rank", "is")
    ranks = ", ".join(map(str, local_ranks))
    return f"{which} {ranks} {verb} replaced: still in the round after {within_s:g} s (--inprocess-timeout)"


def waits_for_state(busy: str) -> str:
    return f"{busy}; the next round waits for it, because it has the state"


def unsaved(text: str, rank: int) -> str:
    return f"{text}; rank {rank} failed before it had saved its state"


def left(asked: LeaveRequested | DrainRequested) -> str:
    return f"left the job: {asked.reason}"


def no_daemon(error: str, left_s: float, hint: str) -> str:
    text = f"waiting for a daemon, {max(0.0, left_s):.0f} s left: {error}"
    return f"{text}\n  {hint}" if hint else text


def run_id(run_id: str, why: str = "") -> str:
    return f"run id {run_id}{why}"


def hosted_by(node_name: str) -> str:
    return f"the rendezvous is hosted by {node_name}"


def away_while_training(error: str, timeout_s: float | None) -> str:
    bound = "" if timeout_s is None else f" for at most {timeout_s:g} s"
    return f"no daemon, training continues{bound}: {error}"


def away_while_held(error: str) -> str:
    return f"no daemon, the workers wait to save their step: {error}"


def cannot_store(trouble: str) -> str:
    return f"the job waits until the daemon can store a change: {trouble}"


def away_with_lease(error: str, lease_s: float) -> str:
    return f"no daemon, the workers stop when their lease of {lease_s:g} s ends: {error}"


def lease_ends(seat: Assignment, lease_s: float, error: str) -> str:
    text = f"round {seat.round} is over on this node: the lease of {lease_s:g} s has ended"
    return f"{text}\n  {error}" if error else text


def daemon_given_up(endpoints: str, timeout_s: float, error: str) -> str:
    return f"no daemon at {endpoints} for {timeout_s:g} s (daemon_loss_timeout; last error: {error})"


def barrier_given_up(timeout_s: float) -> str:
    return f"this node's workers succeeded; others still run after {timeout_s:g} s (--exit-barrier-timeout)"


def spare_given_up(timeout_s: float, explain: str) -> str:
    return f"no seat became free within {timeout_s:g} s (spare_timeout): {explain}"


def away_after_success(error: str) -> str:
    return f"no daemon; this node's workers succeeded; it waits for the job's outcome: {error}"


def succeeded_without_daemon(wait_s: float, trouble: str) -> str:
    """Return the last line of a job that has succeeded, although no daemon has recorded that within `wait_s`.
    `trouble`: why the daemon stores nothing; empty: it is away."""
    if not wait_s:
        return "job succeeded: all workers of the last node, after the daemon had left with its host"
    return f"job succeeded: the workers of all nodes; {_without_daemon(wait_s, trouble)}"


def succeeded_alone(wait_s: float, trouble: str) -> str:
    return f"this node's workers succeeded (--exit-barrier-timeout); {_without_daemon(wait_s, trouble)}"


def waits_for_record(error: str, left_s: float) -> str:
    return (
        f"this node's workers succeeded; the job has a store, so a daemon must record its end; {left_s:.0f} s left: "
        f"{error}"
    )


def success_not_recorded(wait_s: float, trouble: str) -> str:
    return (
        f"this node's workers succeeded, but the job's end is not recorded; {_without_daemon(wait_s, trouble)}\n"
        "  The same command may continue this job with its store.\n"
        "  For a new job, give another --rdzv-id."
    )


def outcome_unknown(wait_s: float, trouble: str) -> str:
    return f"this node's workers succeeded; it is unknown whether the others have; {_without_daemon(wait_s, trouble)}"


def _without_daemon(wait_s: float, trouble: str) -> str:
    if trouble:
        return f"the daemon has stored nothing for {wait_s:.0f} s: {trouble}"
    return f"no daemon for {wait_s:.0f} s"


def paused(seat: Assignment, after_s: float) -> str:
    return (
        f"the workers are paused: no sign for {after_s:g} s that round {seat.round} still runs; "
        "other workers may take their place"
    )


def goes_on_after_pause(paused_s: float) -> str:
    return f"the round still runs; its workers go on after a pause of {paused_s:.0f} s"


def paused_for_good(timeout_s: float, endpoints: str) -> str:
    return f"its workers were paused for {timeout_s:g} s (join_timeout); no daemon at {endpoints}"


def killed_unsaved(*, is_replaced: bool) -> str:
    began = "has begun" if is_replaced else "may have begun"
    return f"a later round {began} without this node; its workers are killed without a chance to save"


def script_changed(name: str) -> str:
    return f"{name} has changed since the nodes compared it; the round begins again; this uses no restart"


def no_more_forks() -> str:
    return (
        "a setting of the script came too late for a forked worker; "
        "the workers now start as new processes; this uses no restart"
    )


def store_failed(error: str) -> str:
    return f"cannot open a bootstrap store, trying again: {error}"


def store_unusable(error: str) -> str:
    return f"this host cannot serve a bootstrap store: {error}"


def store_given_up(error: str, tried_s: float) -> str:
    return f"this host could not open a bootstrap store for {tried_s:.0f} s: {error}"


def own_store_lost(seat: Assignment) -> str:
    return f"round {seat.round}: this node has lost its bootstrap store"


def long_pause(rank: int, idle_s: float, work: str, long_s: float) -> str:
    """Return the alert that `rank` has made no progress for `idle_s`, but does not count as hung yet.

    `work`: what it does; empty if the pause repeats the last hang. `long_s`: its limit now; 0: none.
    """
    why = work or "it is at the step and the line of the last hang"
    limit = f"it counts as hung after {long_s:.0f} s without a collective" if long_s else "this pause has no limit"
    return f"rank {rank} has made no progress for {idle_s:.0f} s; {why}; {limit}; use rdzv.phase() for long work"


def pausing(pause_s: float, times: int) -> str:
    return f"waiting {pause_s:g} s: the workers failed within a second, {times} times in a row"


def refused(text: str) -> str:
    return f"the daemon refused this node: {text}"


def removed(status: Removed) -> str:
    if status.by == DAEMON:
        return refused(status.reason)
    by = f" by {status.by}" if status.by else ""
    return f"removed from the job{by}: {status.reason}" if status.reason else f"removed from the job{by}"


def ended(status: Ended) -> str:
    why = status.cause.text if status.cause is not None else ""
    match status.outcome:
        case Outcome.SUCCEEDED:
            return "job succeeded"
        case Outcome.FAILED:
            return f"job failed: {why}" if why else "job failed"
        case Outcome.CLOSED:
            return f"job closed: {why}" if why else "job closed"
        case Outcome.DRAINED if status.cause is not None and status.cause.failure is not None:
            return f"job interrupted: {why}"
        case Outcome.DRAINED:
            return f"job drained: {why}" if why else "job drained"


def no_daemon_found(endpoints: str, tried_s: float, error: str, worker_group: WorkerGroup | None) -> Exit:
    """Return the Exit of a node that found no daemon. If its own workers failed, their failure sets the exit code."""
    text = (
        f"no daemon at {endpoints} for {tried_s:.0f} s: {error.removeprefix(f'{endpoints}: ')}\n"
        "  Check that rdzvrun or `rendezvousd --secure` runs there.\n"
        "  Check that the port is open."
    )
    return _gave_up(text, worker_group)


def host_is_gone(name: str) -> str:
    return f"job failed: node {name} is gone, and the daemon with it; with --max-restarts=1 or more, a job waits for it"


def nothing_stored(tried_s: float, trouble: str, worker_group: WorkerGroup | None) -> Exit:
    """Return the Exit of a node whose daemon could store no change for `tried_s`. If its own workers failed, their
    failure sets the exit code."""
    return _gave_up(f"the daemon has stored nothing for {tried_s:.0f} s: {trouble}", worker_group)


def failed_without_daemon(seat: Assignment, failure: Failure) -> str:
    return f"{_how_it_ended(seat, failure)}; a restart needs a daemon"


def _how_it_ended(seat: Assignment, failure: Failure) -> str:
    who = seat.who(failure.local_rank) if seat.service else f"rank {failure.rank}"
    if failure.kind in (COLLECTIVE, IN_DOUBT, NO_RESUME, NOT_FINITE, PROBED, SPAWN):  # no process has ended
        return f"{who} has failed"
    ended = f"was killed by signal {failure.signal}" if failure.signal else f"exited with code {failure.exit_code}"
    return f"{who} {ended}"


def _gave_up(text: str, worker_group: WorkerGroup | None) -> Exit:
    if worker_group is None or not worker_group.failures:
        return Exit(code=RUN_AGAIN, text=text)
    failure = worker_group.failures[0]
    code = 128 + failure.signal if failure.signal else failure.exit_code or 1
    cause = Cause(kind="", failure=failure, text=_how_it_ended(worker_group.assignment, failure))
    return Exit(code=code, text=f"{text}\n{cause.text}", cause=cause)


NO_RESTART = "a failed worker will end this job after its rescue; with --max-restarts=N the job resumes by itself"
NO_ANSWER = "a worker did not answer"
NO_NEW_STEP = "the workers had made no step since their last save"
LEFT_AT_ONCE = "a node with the state had to stop its workers at once"
STALLED = "the write has stalled"
NO_WRITER = "no daemon has named a writer"


def not_rescued(why: str) -> str:
    return f"this node rescues nothing: {why}"


def about_rescue(verdict: RoundVerdict) -> str:
    """Return the line that says what the next round does with a rescue that is suspected of a failure: probe without
    it, try it again, or resume from one that was set aside."""
    does = {
        Resume.PROBE: "probing one step without the rescue",
        Resume.RETRY: "trying the rescue once more",
    }.get(verdict.resume, "the rescue is taken back")
    return f"{does}: {verdict.why}"
