"""`mpirun` of Open MPI, and of MPICH and its relatives. It starts launchers, but gives them no job id."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rdzv.node.schedulers.scheduler import Scheduler, count

UNBOUND = "mpirun --bind-to none"  # gives each process all CPUs of its host
SCHEDULER = Scheduler(own_variables="(?:PMIX?|OMPI_COMM_WORLD|OMPI_MCA_(?:orte|ess))_.*")


class Mpirun(NamedTuple):
    """What `mpirun` has started. 0: unknown."""

    size: int
    local_size: int  # on this host
    one_each: str  # the command that starts one process on each host


def started(environ: Mapping[str, str]) -> Mpirun:
    if size := count(environ, "OMPI_COMM_WORLD_SIZE"):
        return Mpirun(size, count(environ, "OMPI_COMM_WORLD_LOCAL_SIZE"), "mpirun --map-by ppr:1:node")
    local_size = count(environ, "MPI_LOCALNRANKS")  # of MPICH and its relatives; srun sets PMI_SIZE too
    return Mpirun(count(environ, "PMI_SIZE") if local_size else 0, local_size, "mpirun -ppn 1")


def is_rank(environ: Mapping[str, str]) -> bool:
    """Return whether `mpirun` has started this process."""
    return "OMPI_COMM_WORLD_SIZE" in environ or "PMI_RANK" in environ


def shared_call(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return what identifies the call of Open MPI's `mpirun` that has started this process and others. Empty: none."""
    return (environ.get("PMIX_NAMESPACE", ""),) if environ.get("OMPI_COMM_WORLD_SIZE", "1") != "1" else ()
