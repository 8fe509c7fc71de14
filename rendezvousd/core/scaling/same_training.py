"""Decide in which rounds the workers get the hooks for unchanged trainers (Same training)."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from rendezvousd.core.errors import BadRequest
from rendezvousd.core.events import OptionsChanged
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import Node
from rendezvousd.core.round import Round


def decide(job: Job, round_: Round, members: Sequence[Node]) -> Round:
    """Return the new `round_` of `members` with `same_training` and `elastic_nodes`. `job` has the round before.

    Rule "Same training": Workers follow their trainer only in a round in which each node can, and unless an operator
    has turned that off. They keep its batch if `--nnodes` is a range, or if an operator has ever changed it.
    Why: Ranks with different accumulations, or of which only some save, would deadlock.
    Checked in tests/daemon/unit/core/scaling/test_same_training.py.
    """
    can_all = all(node.work is not None and node.work.for_scaling.follows_trainers for node in members)
    if not can_all or job.scaling.decisions.ends_same_training:
        return round_
    sizes = {job.spec.min_nodes, job.spec.max_nodes, job.agreed.min_nodes, job.agreed.max_nodes}
    is_elastic = len(sizes) > 1 or (job.round is not None and job.round.elastic_nodes > 0)
    return replace(round_, same_training=True, elastic_nodes=max(sizes) if is_elastic else 0)


def is_ended(job: Job, round_: Round) -> bool:
    """Return whether an operator has turned the hooks of this round off. What they ask for then no longer counts."""
    return round_.same_training and job.scaling.decisions.ends_same_training


def check_training(job: Job, changed: OptionsChanged) -> None:
    """Raises BadRequest for new sizes at which the job would only wait, because its trainer refuses them."""
    sizes = range(changed.min_nodes, (changed.target_nodes or changed.max_nodes) + 1)
    is_new = sizes != range(job.spec.min_nodes, job.spec.wanted_nodes + 1)
    is_followed = job.round is not None and job.round.same_training and changed.same_training is not False
    if is_new and is_followed and job.node_counts and not any(count in sizes for count in job.node_counts):
        counts = ", ".join(map(str, job.node_counts))
        raise BadRequest(
            f"the trainer can keep its training only with these numbers of nodes: {counts}; "
            "after `rdzvctl set` with same_training=0 it takes any size, and may skip or repeat samples"
        )
