"""Say where the workers are if they stay outside of their steps for long (Quiet)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from rendezvousd.common.alert_kinds import NO_FIRST_STEP, SERVICE_STATE
from rendezvousd.common.durations import age_text
from rendezvousd.common.model import WorkerEvidence
from rendezvousd.common.stacks import differing_frames
from rendezvousd.common.text import first_few
from rendezvousd.common.vitals import Quiet
from rendezvousd.common.waits import BEYOND_RESTART, PEERS
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.diagnosis.hang_culprit import STOPPED, UNINTERRUPTIBLE
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import Node
from rendezvousd.core.round import Round

_STATES = {STOPPED: ", stopped by a signal", UNINTERRUPTIBLE: ", in uninterruptible sleep"}


def note(job: Job, node: Node, quiet: Quiet | None) -> Job:
    """Record that the workers of `node` have long been without a first step, or have not exited after their last one.
    The next hang check then ends with an alert. If `quiet` is None, that is over, and the alert ends.

    Rule "Quiet": If workers make no first step, or do not exit after their peers, an alert says where all of them are,
    the odd ones first. It is repeated at growing intervals, and breaks no round.
    Why: A long set-up or upload is healthy, and only the user can tell it from a hang.
    Checked in tests/daemon/unit/core/diagnosis/test_vitals.py.
    """
    known = alerts.of_round(job)
    last = known.quiet
    if last is not None and node.uid == known.quiet_node and (quiet is None or quiet.kind != last.kind):
        job = alerts.end(alerts.end(job, last.kind), SERVICE_STATE)
        job, last = alerts.measured(job, quiet=None, wants_places=False), None
    if quiet is None or (last is not None and (quiet.seconds, bool(quiet.note)) <= (last.seconds, bool(last.note))):
        return job
    return alerts.measured(job, quiet=quiet, quiet_node=node.uid, wants_places=True)


def name_places(job: Job, round_: Round, workers: Sequence[WorkerEvidence]) -> Job:
    """After a hang check, raise the pending alert about workers that make no first step or do not exit, with where each
    of `workers` is. Nothing changes if no such alert is pending."""
    known = alerts.of_round(job)
    if not known.wants_places or (quiet := known.quiet) is None:
        return job
    job = alerts.measured(job, wants_places=False)
    if quiet.kind == NO_FIRST_STEP:
        what, option = f"no step has ended {age_text(quiet.seconds)} after the start", "--start-timeout"
    elif len(workers) < round_.world_size:
        what, option = f"workers still run {age_text(quiet.seconds)} after their peers have ended", "--exit-timeout"
    else:
        what, option = f"the workers still run {age_text(quiet.seconds)} after their last step", ""
    last = quiet.note or "the job goes on" + f" ({option} sets a limit)" * bool(option)
    if is_beyond_restart(workers) and not quiet.note:
        last = "the job goes on"
    if quiet.kind == NO_FIRST_STEP:
        last += self_test_advice(round_, workers)
    return alerts.add(job, quiet.kind, f"{what}: {places(round_, workers)}; {last}") if workers else job


def is_beyond_restart(workers: Sequence[WorkerEvidence]) -> bool:
    """Return whether a worker waits for something that a restart would not bring, such as input from the terminal."""
    return any(worker.waits_for in BEYOND_RESTART for worker in workers)


def self_test_advice(round_: Round, workers: Sequence[WorkerEvidence]) -> str:
    """Return the advice to run `rdzvrun --self-test`, as the end of an alert, if all workers wait at the same place in
    their first collective. Otherwise return an empty text."""
    all_wait = len(workers) == round_.world_size > 1 and all(it.waits or it.waits_for == PEERS for it in workers)
    is_first = all(call.number <= 1 for worker in workers for call in worker.collectives)
    if all_wait and is_first and len({worker.place for worker in workers}) == 1:
        return "; to check their network and GPUs, run `rdzvrun --self-test` on the same nodes"
    return ""


def places(round_: Round, workers: Sequence[WorkerEvidence]) -> str:
    """Return for people at which lines of code `workers` are, such as "rank 1 on a at train.py:31". Ranks at one place
    are named together, and the odd ones come first."""
    at_line = defaultdict(list)
    for worker in workers:
        at_line[worker.place].append(worker)
    groups = defaultdict(list)
    for line, sharing in at_line.items():
        inner = differing_frames({worker.stack for worker in sharing})
        for it in sharing:
            place = " > ".join((line, *inner[it.stack])) or f"an unknown place ({it.no_stack or 'no reply'})"
            wait = f", waiting for {BEYOND_RESTART[it.waits_for]}" if it.waits_for in BEYOND_RESTART else ""
            groups[place + wait + _STATES.get(it.process_state, "")].append(it)
    odd_first = sorted(groups.items(), key=lambda item: (all(it.waits for it in item[1]), len(item[1])))
    texts = [f"{alerts.named(round_, (it.rank for it in group))} at {place}" for place, group in odd_first]
    return "; ".join(first_few(texts, "places"))
