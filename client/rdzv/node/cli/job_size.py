"""Find a job that has fewer nodes than its user has started or asked for."""

from __future__ import annotations

from collections.abc import Mapping

from rdzv.bare.wrapped.variables import ASKED_NODES
from rdzv.node.cli.node_options import NodeOptions

_ON_PURPOSE = "If that is intended, give --no-size-warning"


def size_warning(options: NodeOptions, environ: Mapping[str, str]) -> str:
    """Return the warning, with the option to add. Empty: the size fits."""

    def count(name: str) -> int:
        text = environ.get(name, "").strip()
        return int(text) if text.isdecimal() and len(text) < 10 else 0

    most, is_shell = options.max_nodes, bool(environ.get("SLURM_PTY_PORT"))  # a shell runs on one node of its step
    hosts, tasks = (0, 0) if is_shell else (count("SLURM_STEP_NUM_NODES"), count("SLURM_STEP_NUM_TASKS"))
    size = f"this job has {'1 node' if most == 1 else f'at most {most} nodes'}"
    effect = "each trains alone" if options.standalone else "the others wait as spares"
    if (asked := count(ASKED_NODES)) > most:
        return f"the command asks for {asked} machines, but {size}: {_cure(options, asked)}. {_ON_PURPOSE}"
    services = sum(need.count for need in options.needs)  # the same command may have started them
    if hosts > most + services:
        cure = _cure(options, hosts - services)
        return f"srun has started {hosts} nodes, but {size}, so {effect}: {cure}. {_ON_PURPOSE}"
    if tasks > most + services and tasks > hosts > 0:
        cure = "give srun --ntasks-per-node=1"
    elif (tasks := count("OMPI_COMM_WORLD_SIZE")) > most + services and count("OMPI_COMM_WORLD_LOCAL_SIZE") > 1:
        cure = "give mpirun --map-by ppr:1:node"
    else:
        return ""
    return f"{tasks} launchers were started, several on one host, but {size}, so {effect}: {cure}. {_ON_PURPOSE}"


def _cure(options: NodeOptions, nodes: int) -> str:
    return f"give rdzvrun --nnodes={nodes}" + " --rdzv-endpoint=HOST on each, and no --standalone" * options.standalone
