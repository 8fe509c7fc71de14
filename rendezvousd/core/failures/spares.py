"""Say which nodes should give their seats to spares (Degraded, Standing, Core dump)."""

from __future__ import annotations

import math

from rendezvousd.core.job import Job
from rendezvousd.core.membership import shape
from rendezvousd.core.membership.node import Node, OfferState
from rendezvousd.core.membership.node_loss import give_up
from rendezvousd.core.membership.seating import Suspect, Suspects, without_degraded


def suspects(job: Job) -> Suspects:
    """Return by node uid what speaks against a seat: the standing of its host, or that a spare is to try its place."""
    retry = job.diagnosis.retry
    if retry is None and not job.failures.replaced and not job.failures.hosts.faults and not job.failures.hosts.cases:
        return {}
    records = job.failures.hosts.by_host()
    return {
        node.uid: Suspect(_severity(job, node), repeats=len(records.get(node.key, [])[1:]))
        for node in job.nodes.values()
    }


def _severity(job: Job, node: Node) -> float:
    retry = job.diagnosis.retry
    if node.uid == job.failures.replaced or (retry is not None and retry.replaces(node.key)):
        return math.inf
    case = job.case_of(node)
    return 0.0 if case is None or (node.member and _is_stranded(node)) else case.severity


def _is_stranded(node: Node) -> bool:
    """Return whether the node has a saved step that it cannot hand over to a spare."""
    recap = None if node.work is None else node.work.for_failures.recap
    return recap is not None and recap.is_stranded


def has_spare_for(job: Job, node: Node) -> bool:
    """Return whether a sound spare could take the seat of this member in the next round."""
    able = [it for it in job.nodes.values() if it.usable and (it.member or it.offer_state is OfferState.READY)]
    if node.spec.is_service or job.lineup.places:
        able = [it for it in able if it.spec.part == node.spec.part]
        size = sum(it.member for it in able)
    else:
        able = [it for it in able if not it.spec.is_service]
        size = shape.fit(job, min(job.spec.wanted_nodes, len(able)))
    return all(it.uid != node.uid for it in without_degraded(job, able, size, suspects(job), node.uid))


def give_up_dumping(job: Job, now: float) -> Job:
    """Stop waiting for the node whose worker broke the round, if it only writes core dumps and a ready spare can take
    its seat.

    Rule "Core dump": A node that only waits for the core dumps of its workers gives its seat to a ready spare.
    Why: A dump can take minutes, and its process runs no more code.
    Checked in tests/daemon/unit/core/diagnosis/test_vitals.py.
    """
    round_ = job.round
    if round_ is None or job.running is not None or job.ending is not None or job.counts.busy != 1:
        return job
    node = job.nodes.get(round_.causes[0].uid) if round_.causes and job.counts.newcomers_ready else None
    if node is None or node.overdue or node.offer_state is not OfferState.BUSY or node.work is None:
        return job
    may_have_step = node.work.rescues or job.counts.undecided or job.counts.finishing
    if not node.work.for_diagnosis.vitals.only_dumps or may_have_step or not has_spare_for(job, node):
        return job
    return give_up(job, node, now)
