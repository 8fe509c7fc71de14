"""Limit the sizes of a job's rounds to those at which its trainer keeps the global batch (Global batch)."""

from __future__ import annotations

import math

from msgspec.structs import replace

from rendezvousd.core.job import Job
from rendezvousd.core.membership.job_spec import divisors
from rendezvousd.core.round import Round
from rendezvousd.core.scaling import decisions


def note_world_sizes(job: Job, round_: Round, multiple_of: int, divisor_of: int, refuses: bool) -> Job:
    """Set `job.node_counts` to the sizes of rounds whose world size is a multiple of `multiple_of` and divides
    `divisor_of`, as the workers demand. `refuses`: they cannot train at the size of `round_`. That size is then never
    tried again, although the workers of the next round would offer it."""
    if refuses:
        job = replace(
            job, scaling=replace(job.scaling, refused_counts=job.scaling.refused_counts | {len(round_.seats)})
        )
    job = replace(job, node_counts=node_counts(job, round_, multiple_of, divisor_of))
    return _lower_minimum(job) if refuses and round_.same_training else job


def _lower_minimum(job: Job) -> Job:
    """Let the job go on with fewer nodes, if its trainer has refused all the sizes that an operator has set."""
    spec = job.spec
    nodes = max((count for count in job.node_counts if job.agreed.min_nodes <= count <= spec.max_nodes), default=0)
    if not 0 < nodes < spec.min_nodes:
        return job
    notice = f"the trainer cannot keep its training with the nodes of `rdzvctl scale`, so the job goes on with {nodes}"
    return decisions.note_options(replace(job, spec=replace(spec, min_nodes=nodes), notice=notice))


def node_counts(job: Job, round_: Round, multiple_of: int, divisor_of: int) -> tuple[int, ...]:
    """Return the numbers of nodes that give a world size at which the workers can train. Empty: the daemon cannot help,
    so the workers fail at a wrong size, as when `--nnodes` has no such number.

    Rule "Global batch": If workers report that they can continue their training only at some world sizes, each round
    has such a size, and the other nodes are spares. Workers that refuse a size use no restart.
    Why: A trainer that reads its step with another global batch skips or repeats samples.
    Checked in tests/daemon/unit/core/scaling/test_work.py.

    For example, with 8 workers on each node, `multiple_of` 1 and `divisor_of` 48, the result is 1, 2, 3 and 6.
    """
    slots, options = round_.master.slots, job.agreed
    if round_.world_size != slots * len(round_.seats):  # only a trial shows whether a number of nodes works
        refused, sizes = job.scaling.refused_counts, range(options.min_nodes, options.max_nodes + 1, options.unit)
        return tuple(count for count in sizes if count not in refused) if refused else ()
    if divisor_of % slots:
        return ()
    candidates = divisors(math.gcd(divisor_of // slots, options.dividend), options.unit)
    counts = [it for it in candidates if it not in job.scaling.refused_counts and not it * slots % multiple_of]
    return tuple(counts) if any(options.min_nodes <= it <= options.max_nodes for it in counts) else ()
