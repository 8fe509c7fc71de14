"""Keep the seat of a member whose launcher is silent, because its workers may train on (Silence, Wait for silence).

    its lease expires → silent → it reports again: the round goes on
                           └───→ the round breaks, or the wait ends: it is lost, as of its last message

While a member is silent, the engine sends `PulseTaken` several times in each heartbeat interval, unless the job rests.
All waits end there.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from rendezvousd.common.alert_kinds import SILENCE, SILENCE_OVER
from rendezvousd.common.model import RescueState
from rendezvousd.common.text import NAMES_MAX, listed
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.events import NodeLost, PulseTaken
from rendezvousd.core.failures.silence_wait import (
    LAST_STEP_HEARTBEATS,
    WAIT_MAX_S,
    Fallback,
    Pulse,
    Silence,
    Silent,
    wait_ends_at,
    with_progress,
)
from rendezvousd.core.job import Job
from rendezvousd.core.membership import node_loss, shape, worker_lease
from rendezvousd.core.membership.breaking import is_missed
from rendezvousd.core.membership.lease_math import Pace
from rendezvousd.core.membership.node import Node, NodeReport, NodeUid
from rendezvousd.core.membership.recover import GOES_ON
from rendezvousd.core.round import HangCheck
from rendezvousd.core.scaling import resize
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.core.status import going_back, notifier
from rendezvousd.core.work import Reached

ALERT_S = 30.0  # a shorter silence needs no person
STOP_SHARE = 0.1  # of the join timeout, up to WAIT_MAX_S: the time to save the step and to stop the workers
HANG_AGAIN_S = 5.0  # until a hang that a silence may explain is checked again
_DEFAULT_INTERVALS = Timing().lease_intervals


def lease_expired(job: Job, event: NodeLost, limits: Limits, now: float) -> Job:
    """Handle a node whose lease has expired. A member of a running round that may only be cut off keeps its seat, and
    is entered in `job.failures.silence`. Any other node is removed as lost.

    Rule "Silence": A member of a running round keeps its seat after its lease, unless it has closed its connection. It
    is lost as soon as the round breaks or must stop, or a new launcher has its name. It is then the root cause.
    Why: Workers do not need their launcher's link, and torchrun sits out a cut or a pause.
    Checked in tests/daemon/sim/test_silence.py.

    For example, a launcher is paused for 20 s while its workers train on. It reports again, and the round has not
    broken.
    """
    node = job.nodes.get(event.uid)
    if node is None or not event.is_silence or not _keeps_seat(job, node, event.silent_s):
        return _lose(_without(job, event.uid), event, limits, now)
    silent_s = event.silent_s
    if node.inherited:  # its silence has begun before the election
        silent_s = max(silent_s, _DEFAULT_INTERVALS * job.spec.timing.heartbeat_s)
    silent = Silent(name=node.name, since_at=now - silent_s, progress=event.progress)
    silence = job.failures.silence
    if not silence.nodes:
        silence = Silence(began_at=silent.since_at, number=silence.number)
    nodes = silence.nodes.set(node.uid, silent)
    names = silence.names.set(node.name, node.uid)
    short_at = now if silence.short_at is None else silence.short_at  # until a pulse shows enough other nodes
    return replace(
        job,
        failures=replace(
            job.failures, silence=replace(silence, nodes=nodes, names=names, noticed_at=now, short_at=short_at)
        ),
    )


def _lose(job: Job, event: NodeLost, limits: Limits, now: float) -> Job:
    """Remove a lost node from the job, after noting its last step and its loss for people."""
    if (node := job.nodes.get(event.uid)) is None:
        return job
    if event.step is not None and node.worker_group is not None:
        job = going_back.note_reached(job, Reached(node.worker_group.round, is_exact=False, step=event.step))
    had_left = node.leaving is not None and node.drain is None
    if job.ending is None and not had_left and is_missed(job, node.uid):
        job = notifier.note_loss(job, node, event.why, now)
    return node_loss.lose(job, event, limits, now)


def _keeps_seat(job: Job, node: Node, silent_s: float) -> bool:
    if not _goes_on(job) or not node.member or not is_missed(job, node.uid):
        return False
    if _has_own_lease(job):
        return silent_s < job.spec.timing.lease_s
    return not worker_lease.stops(job)


def _goes_on(job: Job) -> bool:
    """Return whether a round runs, and neither an agreed stop nor an operator's request for fewer nodes is about to end
    it."""
    if job.running is None or job.recovering is not None:
        return False
    return job.running.stop is None and not resize.has_surplus(job)


def _has_own_lease(job: Job) -> bool:
    """Return whether a user has set the time after which a node is lost, for the job or for its daemon."""
    if "lease_s" in job.spec.given:
        return True
    return job.spec.timing.lease_intervals != _DEFAULT_INTERVALS and not worker_lease.stops(job)


def _without(job: Job, uid: NodeUid) -> Job:
    if uid not in job.failures.silence.nodes:
        return job
    return replace(
        job,
        failures=replace(
            job.failures, silence=replace(job.failures.silence, nodes=job.failures.silence.nodes.delete(uid))
        ),
    )


# ---------------------------------------------------------------------------------------------------- reports


def before_report(job: Job, report: NodeReport, limits: Limits, now: float) -> Job:
    """Handle what `report` means for silent members, before it is applied. A silent node that reports again keeps its
    seat, unless its workers have failed. A new launcher with the name of a silent member makes all silent members
    lost."""
    if not job.failures.silence.nodes or report.uid in job.gone:
        return job
    if report.uid in job.failures.silence.nodes:
        return _give_up(job, limits, now) if _has_broken(job, report) else _returned(job, report.uid, now)
    if report.uid in job.nodes:
        return job
    if _replaces_member(job, report.name, report.started_at(now)):
        return _give_up(job, limits, now)
    return _expect_others(job, now) if job.is_wholly_silent else job


def _has_broken(job: Job, report: NodeReport) -> bool:
    """Return whether the node's workers of the running round have failed or were stopped."""
    group = report.worker_group
    if group is None or job.running is None or group.round_uid != job.running.uid:
        return False
    return bool(group.failures) or group.master_unreachable or group.phase not in GOES_ON


def _replaces_member(job: Job, name: str, started_at: float | None) -> bool:
    """Return whether a launcher has the name of a silent member, and was started after that one's last message."""
    uid = NodeUid(job.failures.silence.names.get(name, ""))
    silent = job.failures.silence.nodes.get(uid)
    if silent is None or started_at is None:
        return False
    return started_at > silent.since_at or job.nodes[uid].inherited


def _expect_others(job: Job, now: float) -> Job:
    return replace(
        job,
        failures=replace(
            job.failures, silence=replace(job.failures.silence, reconnects_until_at=now + job.spec.timing.recovery_s)
        ),
    )


def _returned(job: Job, uid: NodeUid, now: float) -> Job:
    """End the silence of the member `uid`, which has reported again. If it was the last silent one and the silence was
    long, raise an alert that the round goes on."""
    job = _expect_others(_without(job, uid), now)
    silence = job.failures.silence
    lasted_s = now - silence.began_at
    if silence.nodes or lasted_s < _DEFAULT_INTERVALS * job.spec.timing.heartbeat_s:
        return job
    verb = "was" if len(silence.names) == 1 else "were"
    text = f"{_named(silence.names)} {verb} silent for {lasted_s:.0f} s; round {job.watermark.round} goes on"
    if silence.number:  # equal alerts are printed once
        text += f" (silence {silence.number + 1})"
    job = alerts.add(
        replace(job, failures=replace(job.failures, silence=replace(silence, number=silence.number + 1))),
        SILENCE_OVER,
        text,
    )
    return alerts.end(alerts.end(job, SILENCE), SILENCE_OVER)


# ---------------------------------------------------------------------------------------------------- the wait


def evaluate(job: Job, event: PulseTaken, limits: Limits, now: float) -> Job:
    """Decide by the other members' progress in `event` whether the round still waits for its silent members. If not,
    they are lost, and the round breaks. A wait of ALERT_S raises an alert. It looks at every node.

    Rule "Wait for silence": A round goes on while its other members finish steps, and then for about as long as a break
    would cost. It also goes on while no next round could form. The join timeout limits both. A lease that the user has
    set replaces all these times.
    Why: The daemon cannot distinguish a dead host from a paused one, and a needless break can cost hours of training.
    Checked in tests/daemon/sim/test_silence.py.

    For example, without `--rescue`, a silent host stops all steps of its peers. It is lost a minute after its last
    message, if a next round can form.
    """
    if not job.failures.silence.nodes:
        return job
    job = _note_short(job, event.unheard, now)
    newcomers = (node for node in job.nodes.values() if not node.member)
    is_replaced = any(_replaces_member(job, node.name, node.started_at) for node in newcomers)
    if is_replaced or now >= _lost_at(job, event):
        return _give_up(job, limits, now)
    if job.failures.silence.is_announced or now < job.failures.silence.began_at + ALERT_S:
        return job
    job = replace(job, failures=replace(job.failures, silence=replace(job.failures.silence, is_announced=True)))
    text = f"{describe(job)}, for over {ALERT_S:g} s now; {_plan(job)}"
    if job.failures.silence.number:
        text += f" (silence {job.failures.silence.number + 1})"
    return alerts.add(job, SILENCE, text)


def rests_until(job: Job, pace: Pace) -> float:
    """Return until when a job whose nodes are all silent needs no `PulseTaken`: the time of its alert, or of the loss
    of those nodes."""
    lost_at = _lost_at(job, PulseTaken(pulse=Pulse(), unheard=frozenset(), pace=pace))
    return lost_at if job.failures.silence.is_announced else min(lost_at, job.failures.silence.began_at + ALERT_S)


def _note_short(job: Job, unheard: frozenset[NodeUid], now: float) -> Job:
    missing = unheard.union(map(NodeUid, job.failures.silence.nodes))
    is_short = shape.usable_without(job, missing) < job.spec.min_nodes
    if is_short == (job.failures.silence.short_at is not None):
        return job
    return replace(
        job, failures=replace(job.failures, silence=replace(job.failures.silence, short_at=now if is_short else None))
    )


def _lost_at(job: Job, event: PulseTaken) -> float:
    """Return when the silent members are lost, if nothing changes."""
    silence = job.failures.silence
    since_at = min(silent.since_at for silent in silence.nodes.values())
    lease_ends_at = since_at + event.pace.lease_s
    if _has_own_lease(job):
        return lease_ends_at
    join_s = job.spec.timing.join_s
    limit_at = lease_ends_at + join_s
    if is_taken_over(job):
        due_at = lease_ends_at
    elif are_all_members_silent(job):
        due_at = limit_at
    else:
        due_at = _wait_ends_at(job, event, since_at)
        if silence.short_at is not None:
            due_at = max(due_at, limit_at - min(STOP_SHARE * join_s, WAIT_MAX_S))
    return min(max(due_at, silence.reconnects_until_at), limit_at)


def _wait_ends_at(job: Job, event: PulseTaken, since_at: float) -> float:
    """Return when breaking the round becomes cheaper than waiting for members that have been silent since `since_at`.
    It adds their last heartbeats and the finished nodes to `event.pulse`, and calls `wait_ends_at`."""
    pulse = event.pulse
    for silent in job.failures.silence.nodes.values():
        if silent.progress is None:
            continue
        outdated_at = silent.since_at + LAST_STEP_HEARTBEATS * event.pace.heartbeat_s
        has_left_phase = pulse.stepped_at is not None and pulse.stepped_at > outdated_at
        pulse = with_progress(pulse, replace(silent.progress, phase="") if has_left_phase else silent.progress)
    if job.running is not None and job.running.done:
        pulse = replace(pulse, is_in_phase=True)
    return wait_ends_at(since_at, pulse, _fallback(job), event.pace)


def _fallback(job: Job) -> Fallback:
    others = [node for node in job.nodes.values() if node.member and node.uid not in job.failures.silence.nodes]
    if any(node.in_process for node in others):
        return Fallback.IN_PROCESS
    works = (node.work for node in others if node.work is not None)
    if any(work.has_shards or work.rescue_state is RescueState.ARMED for work in works):
        return Fallback.RESCUE
    return Fallback.CHECKPOINT


def are_all_members_silent(job: Job) -> bool:
    """Return whether the lease of every member has expired. Spares may still report."""
    services = sum(counts.members for part, counts in job.parts.items() if part.is_service)
    return 0 < job.counts.members + services <= len(job.failures.silence.nodes)


def is_taken_over(job: Job) -> bool:
    """Return whether all members are silent, and spares or new launchers are about to continue the job."""
    if not are_all_members_silent(job) or job.is_wholly_silent:
        return False
    return job.failures.silence.short_at is None and not _has_own_lease(job)


def review_hang(job: Job, checked: Job, limits: Limits, now: float) -> Job:
    """Choose between `job` and `checked`, which is the same job after its hang check. If that check has broken the
    round during a silence or just after it, the hang is not charged, because the workers probably wait for the silent
    member.

    The workers then probably wait for the silent member. Their limit ends the wait for it, if another round can form.
    """
    silence = job.failures.silence
    if job.running is None or checked.running is not None:
        return checked
    if now >= silence.reconnects_until_at:
        if not silence.nodes:
            return checked
        if silence.short_at is None:
            return _give_up(job, limits, now)
    later = HangCheck(number=job.running.hang_check.number, next_at=now + HANG_AGAIN_S)
    return replace(job, round=replace(job.running, hang_check=later))


def is_over(job: Job) -> bool:
    """Return whether members are silent, although their round has broken or must stop."""
    return bool(job.failures.silence.nodes) and not _goes_on(job)


def settle(job: Job, limits: Limits, now: float) -> Job:
    """Lose all silent members at once if their round has broken or must stop, because no seat is then worth keeping."""
    return _give_up(job, limits, now) if is_over(job) else job


def _give_up(job: Job, limits: Limits, now: float) -> Job:
    """Remove all silent members as lost, which breaks the round. The time of their silence counts towards the join
    timeout and the wait for lost nodes."""
    silence = job.failures.silence
    job = replace(job, failures=replace(job.failures, silence=Silence(number=silence.number)))
    for uid, silent in sorted(silence.nodes.items()):
        silent_s = now - silent.since_at
        step = None if silent.progress is None else silent.progress.step
        lost = NodeLost(uid=NodeUid(uid), silent_s=silent_s, why=f"silent for {silent_s:.0f} s", step=step)
        job = _lose(job, lost, limits, now)
    if job.ending is not None:
        return job
    return replace(job, short_at=silence.short_at, lost_at=job.lost_at if job.nodes else silence.noticed_at)


# ---------------------------------------------------------------------------------------------------- for people


def describe(job: Job) -> str:
    """Return a text such as "node a is silent", for people. Empty: no member is."""
    nodes = job.failures.silence.nodes
    if not nodes:
        return ""
    return f"{_named(silent.name for silent in nodes.values())} {'is' if len(nodes) == 1 else 'are'} silent"


def _plan(job: Job) -> str:
    timing = job.spec.timing
    if _has_own_lease(job):
        return f"the round waits for the end of the lease, {timing.lease_s:g} s"
    if job.failures.silence.short_at is not None:
        return f"no other round can form, so this one waits for up to {timing.join_s:g} s (join timeout)"
    return f"the round breaks after at most {WAIT_MAX_S:g} s without a reported step"


def _named(names: Iterable[str]) -> str:
    ordered = sorted(names)
    return f"{'node' if len(ordered) == 1 else 'nodes'} {listed(ordered[:NAMES_MAX], total=len(ordered))}"
