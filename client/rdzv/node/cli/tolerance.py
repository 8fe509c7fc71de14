"""What a launch line implies about nodes that come late or are lost."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rdzv.node.cli.options import Options
from rdzv.node.schedulers import mpi, slurm


def with_tolerance(options: Options, environ: Mapping[str, str]) -> Options:
    """Return the options with `ends_with_loss` and `expected_nodes`. Their arbiter must be known."""
    return replace(
        options, ends_with_loss=not _asks_for_tolerance(options, environ), expected_nodes=_expected(options, environ)
    )


def _asks_for_tolerance(options: Options, environ: Mapping[str, str]) -> bool:
    conf = options.rdzv_conf
    is_fixed = 1 < options.min_nodes == options.max_nodes and not options.has_services
    recovers = options.max_restarts or options.resume_args or options.recovery == "inprocess" or options.drains
    has_spares = conf.spare_timeout_s is not None or options.hosts > options.max_nodes
    # Slurm starts no task again, and there a folder is merely the simplest endpoint.
    awaits_nodes = conf.join_s is not None or (options.arbiter is not None and not slurm.is_in_job(environ))
    return bool(not is_fixed or recovers or has_spares or awaits_nodes)


def _expected(options: Options, environ: Mapping[str, str]) -> int:
    """Return how many nodes can come for the first round. 0: `srun` has started them, which has its own rule."""
    if slurm.started_nodes(environ):
        return 0
    return min(options.hosts or mpi.started(environ).size or options.max_nodes, options.max_nodes)
