"""Find a job that has fewer nodes than its user has started or asked for."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rdzv.bare.wrapped.variables import ASKED_NODES
from rdzv.node.cli.arguments import CommandLine, UsageError
from rdzv.node.cli.node_options import NodeOptions
from rdzv.node.cli.options import Options

_ON_PURPOSE = "If that is intended, give --no-size-warning"
_SRUN_ONE_EACH = "srun --ntasks-per-node=1"


class _Mpirun(NamedTuple):
    """What `mpirun` has started. 0: unknown."""

    size: int
    local_size: int  # on this host
    one_each: str  # the command that starts one process on each host


def check_size(options: Options, line: CommandLine, environ: Mapping[str, str]) -> None:
    """Raises UsageError if several launchers were started, and nothing says how they belong together."""
    if not options.warns_of_size or "nnodes" in line.given or line.flag("standalone") or ASKED_NODES in environ:
        return
    hosts, tasks = _of_srun(environ)
    mpirun = _of_mpirun(environ)
    starter = "srun" if max(hosts, tasks) > 1 else "mpirun"
    started = max(hosts, tasks) if starter == "srun" else mpirun.size
    if (trainers := started - sum(need.count for need in options.needs)) > 1:
        effect = "each would train alone, as rank 0" if options.standalone else "only one would train"
        one_each = f", with one launcher on each host ({_SRUN_ONE_EACH if starter == 'srun' else mpirun.one_each})"
        has_several = tasks > hosts > 0 if starter == "srun" else mpirun.local_size > 1
        nodes = hosts if has_several and hosts else "N" if has_several else trainers
        raise UsageError(
            f"{starter} has started {started} launchers, and this job has 1 node, so {effect}: give --nnodes={nodes}"
            f"{' --rdzv-endpoint=HOST' * options.standalone}{one_each * has_several}. "
            f"{_ON_PURPOSE}"
        )


def size_warning(options: NodeOptions, environ: Mapping[str, str]) -> str:
    """Return the warning, with the option to add. Empty: the size fits."""
    most = options.max_nodes
    hosts, tasks = _of_srun(environ)
    size = f"this job has {'1 node' if most == 1 else f'at most {most} nodes'}"
    effect = "each trains alone" if options.standalone else "the others wait as spares"
    if (asked := _count(environ, ASKED_NODES)) > most:
        return f"the command asks for {asked} machines, but {size}: {_cure(options, asked)}. {_ON_PURPOSE}"
    services = sum(need.count for need in options.needs)  # the same command may have started them
    if hosts > most + services:
        cure = _cure(options, hosts - services)
        return f"srun has started {hosts} nodes, but {size}, so {effect}: {cure}. {_ON_PURPOSE}"
    if tasks > most + services and tasks > hosts > 0:
        cure = f"give {_SRUN_ONE_EACH}"
    elif (mpirun := _of_mpirun(environ)).size > most + services and mpirun.local_size > 1:
        tasks, cure = mpirun.size, f"give {mpirun.one_each}"
    else:
        return ""
    return f"{tasks} launchers were started, several on one host, but {size}, so {effect}: {cure}. {_ON_PURPOSE}"


def _cure(options: NodeOptions, nodes: int) -> str:
    return f"give rdzvrun --nnodes={nodes}" + " --rdzv-endpoint=HOST on each, and no --standalone" * options.standalone


def _of_srun(environ: Mapping[str, str]) -> tuple[int, int]:
    """Return the numbers of hosts and of tasks of this Slurm step. 0: unknown."""
    if environ.get("SLURM_PTY_PORT"):  # a shell runs on one node of its step
        return 0, 0
    return _count(environ, "SLURM_STEP_NUM_NODES"), _count(environ, "SLURM_STEP_NUM_TASKS")


def _of_mpirun(environ: Mapping[str, str]) -> _Mpirun:
    if size := _count(environ, "OMPI_COMM_WORLD_SIZE"):
        return _Mpirun(size, _count(environ, "OMPI_COMM_WORLD_LOCAL_SIZE"), "mpirun --map-by ppr:1:node")
    local_size = _count(environ, "MPI_LOCALNRANKS")  # of MPICH and its relatives; srun sets PMI_SIZE too
    return _Mpirun(_count(environ, "PMI_SIZE") if local_size else 0, local_size, "mpirun -ppn 1")


def _count(environ: Mapping[str, str], name: str) -> int:
    text = environ.get(name, "").strip()
    return int(text) if text.isdecimal() and len(text) < 10 else 0
