"""Find a job that has fewer nodes than its user has started or asked for."""

from __future__ import annotations

from collections.abc import Mapping

from rdzv.bare.wrapped.variables import ASKED_NODES
from rdzv.node.cli.arguments import CommandLine, UsageError
from rdzv.node.cli.node_options import NodeOptions
from rdzv.node.cli.options import Options
from rdzv.node.schedulers import mpi, slurm
from rdzv.node.schedulers.scheduler import count

_ON_PURPOSE = "If that is intended, give --no-size-warning"


def check_size(options: Options, line: CommandLine, environ: Mapping[str, str]) -> None:
    """Raises UsageError if several launchers were started, and nothing says how they belong together."""
    if not options.warns_of_size or "nnodes" in line.given or line.flag("standalone") or ASKED_NODES in environ:
        return
    hosts, tasks = slurm.step_size(environ)
    if max(hosts, tasks) > 1 and slurm.is_below_first_task(environ):
        return  # it gets the warning
    mpirun = mpi.started(environ)
    starter = "srun" if max(hosts, tasks) > 1 else "mpirun"
    started = max(hosts, tasks) if starter == "srun" else mpirun.size
    if (trainers := started - sum(need.count for need in options.needs)) > 1:
        effect = "each would train alone, as rank 0" if options.standalone else "only one would train"
        one_each = f", with one launcher on each host ({slurm.ONE_EACH if starter == 'srun' else mpirun.one_each})"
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
    hosts, tasks = slurm.step_size(environ)
    size = f"this job has {'1 node' if most == 1 else f'at most {most} nodes'}"
    effect = "each trains alone" if options.standalone else "the others wait as spares"
    if (asked := count(environ, ASKED_NODES)) > most:
        return f"the command asks for {asked} machines, but {size}: {_cure(options, asked)}. {_ON_PURPOSE}"
    services = sum(need.count for need in options.needs)  # the same command may have started them
    if hosts > most + services:
        cure = _cure(options, hosts - services)
        return f"srun has started {hosts} nodes, but {size}, so {effect}: {cure}. {_ON_PURPOSE}"
    if tasks > most + services and tasks > hosts > 0:
        cure = f"give {slurm.ONE_EACH}"
    elif (mpirun := mpi.started(environ)).size > most + services and mpirun.local_size > 1:
        tasks, cure = mpirun.size, f"give {mpirun.one_each}"
    else:
        return ""
    return f"{tasks} launchers were started, several on one host, but {size}, so {effect}: {cure}. {_ON_PURPOSE}"


def _cure(options: NodeOptions, nodes: int) -> str:
    return f"give rdzvrun --nnodes={nodes}" + " --rdzv-endpoint=HOST on each, and no --standalone" * options.standalone
