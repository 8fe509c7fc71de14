"""Name the workers that hold the others up, and give the seat of a slow node to a spare (Slow rank, Swap)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from statistics import median_low

from immutables import Map

from rendezvousd.common.alert_kinds import BAD_NODE, SLOW_RANK
from rendezvousd.common.model import RescueState
from rendezvousd.common.vitals import SATURATED, RankSpeed
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.diagnosis.state import Repair
from rendezvousd.core.diagnosis.stragglers import EXCESS
from rendezvousd.core.failures import bad_hosts, spares
from rendezvousd.core.failures.ledger import FaultKind
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import Node, NodeUid
from rendezvousd.core.round import Round

PROBE_RATIO = 4 / 3  # sound GPUs of one model differ by about a tenth
CPU_PROBE_RATIO = 2.5  # a busy neighbour on the same core can halve the speed
NAMED_AFTER, SWAPPED_AFTER = 2, 3  # windows in a row


def note(job: Job, round_: Round, node: Node, speeds: tuple[RankSpeed, ...], now: float) -> Job:
    """Store the `speeds` that a member has measured for its workers in one window of time. Once all members have
    reported one, compare them, and raise an alert about ranks that stay slow.

    Rule "Slow rank": A worker is named if, in two windows in a row, it works or waits for data a quarter of the time
    longer than the median, or if its GPU is slow in a fixed probe. If all wait that long for data, none is named.
    Why: Collectives make the steps of all workers equally long.
    Checked in tests/daemon/unit/core/diagnosis/test_vitals.py.

    For example, rank 6 computes 90 % of the time and the median is 60 %. After two such windows, an alert names rank 6.
    """
    if node.uid in alerts.of_round(job).speeds:  # another node measures nothing
        job = _compare(job, round_, now)
    found = alerts.of_round(job).speeds.set(node.uid, speeds)
    job = alerts.measured(job, speeds=found)
    return _compare(job, round_, now) if len(found) == len(round_.seats) else job


def _compare(job: Job, round_: Round, now: float) -> Job:
    known = alerts.of_round(job)
    speeds = sorted((it for of_node in known.speeds.values() for it in of_node), key=lambda it: it.rank)
    own, data, probes = median_low(it.own for it in speeds), median_low(it.data for it in speeds), _slow_probes(speeds)
    most_data = max(it.data for it in speeds)
    all_wait = most_data >= EXCESS and all(it.data >= EXCESS or it.loading >= SATURATED for it in speeds)
    starved = known.starved_windows + 1 if all_wait else 0
    slow = [it for it in speeds if (it.own - own >= EXCESS and not starved) or (it.on_gpu and it.rank in probes)]
    ranks = _in_a_row(known.slow_ranks, (it.rank for it in slow))
    devices = _in_a_row(known.slow_devices, (it.rank for it in slow if it.rank in probes))
    job = alerts.measured(job, speeds=Map(), slow_ranks=ranks, slow_devices=devices, starved_windows=starved)
    if starved == NAMED_AFTER:
        text = f"all ranks wait for data, up to {100 * most_data:.0f} % of the time; `rdzvctl profile` shows why"
        job = alerts.add(job, SLOW_RANK, text)
    if not slow:
        return job if starved >= NAMED_AFTER else alerts.end(job, SLOW_RANK)
    if new := [it for it in slow if ranks[it.rank] == NAMED_AFTER]:
        worst = max(new, key=lambda it: (probes.get(it.rank, 0.0), it.own))
        if worst.rank in probes:
            why = f"its {'GPU' if worst.on_gpu else 'CPU'} takes {probes[worst.rank]:.1f} times the median in a probe"
        elif 2 * (worst.data - data) >= worst.own - own:
            why = f"it waits for data {100 * worst.data:.0f} % of the time, and the others {100 * data:.0f} %"
        else:
            why = f"it computes {100 * worst.own:.0f} % of the time, and the others {100 * own:.0f} %"
        others = [it.rank for it in new if it is not worst]
        more = f"; also slow: {alerts.named(round_, others)}" if others else ""
        job = alerts.add(job, SLOW_RANK, f"{alerts.named(round_, [worst.rank])} is slow: {why}{more}")
    due = [rank for rank, count in devices.items() if count >= SWAPPED_AFTER]
    return _swap(job, alerts.seat_of(round_, max(sorted(due), key=probes.__getitem__)).uid, now) if due else job


def _in_a_row(before: Map[int, int], ranks: Iterable[int]) -> Map[int, int]:
    return Map({rank: before.get(rank, 0) + 1 for rank in ranks})


def _slow_probes(speeds: Sequence[RankSpeed]) -> dict[int, float]:
    """Return the ranks whose GPU or CPU is slow in the fixed probe, each with its time as a multiple of the median of
    its model."""
    probed, times = [it for it in speeds if it.probe_ns], defaultdict(list)
    for it in probed:
        times[it.device].append(it.probe_ns)
    usual = {device: median_low(found) for device, found in times.items()}
    ratios = ((it, it.probe_ns / usual[it.device]) for it in probed)
    return {it.rank: ratio for it, ratio in ratios if ratio >= (PROBE_RATIO if it.on_gpu else CPU_PROBE_RATIO)}


def _swap(job: Job, uid: NodeUid, now: float) -> Job:
    """Enter the slow member `uid` in the fault ledger. If its training can be rescued and a spare is ready, request a
    stop in which the spare takes its seat.

    Rule "Swap": If a node's probe is slow in three windows in a row, its training can be rescued, and a spare is ready,
    the workers stop between two steps and the spare takes its seat. This uses no restart.
    Why: Uneven batches, extra work and slow data would move to the spare, and none of them changes a fixed probe.
    Checked in tests/daemon/unit/core/diagnosis/test_vitals.py.
    """
    node = job.nodes.get(uid)
    if node is None:
        return job
    if not any(fault.kind is FaultKind.SLOW for fault in job.failures.hosts.of(node.key)):
        job = bad_hosts.add(job, node.key, FaultKind.SLOW, "a slow probe", now)
    if node.work is None or node.work.rescue_state is not RescueState.ARMED:
        return job
    if job.case_of(node) is None or not spares.has_spare_for(job, node):
        return job
    job = alerts.add(job, BAD_NODE, f"node {node.name} stays slow, so a spare takes its seat")
    return alerts.measured(job, repair=Repair(uid, f"node {node.name} is slow", needs_spare=True))
