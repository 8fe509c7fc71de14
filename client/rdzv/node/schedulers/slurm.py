"""Slurm. A *step* is one call of `srun` within a job."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Mapping

from rdzv.node.schedulers import mpi
from rdzv.node.schedulers.scheduler import Scheduler, count

ONE_EACH = "srun --ntasks-per-node=1"  # starts one process on each host
SCONTROL_S = 20.0  # a busy server of Slurm needs seconds

# ---------------------------------------------------------------------------------------------------- the job


def _job(environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the job's id and its attempt. A requeued job keeps its id. Each part of a heterogeneous job has its own
    id, so this is the id of the first part."""
    job = environ.get("SLURM_JOB_ID_HET_GROUP_0") or environ.get("SLURM_JOB_ID", "")
    return job, environ.get("SLURM_RESTART_COUNT", "")


SCHEDULER = Scheduler(
    read_job=_job,
    host_counts=("SLURM_JOB_NUM_NODES", "SLURM_NNODES", "SLURM_STEP_NUM_NODES", "SLURM_HET_SIZE"),
    node_index="SLURM_NODEID",
    own_variables="(?:SLURMD?|SRUN)_.*",
)


def is_in_job(environ: Mapping[str, str]) -> bool:
    return bool(environ.get("SLURM_JOB_ID"))


def lineage(environ: Mapping[str, str]) -> tuple[str, bool]:
    """Return what all attempts of this job share, and whether it was requeued. Empty: this is no job of Slurm."""
    job, attempt = _job(environ)
    return (f"{environ.get('SLURM_CLUSTER_NAME', '')}/{job}", attempt not in ("", "0")) if job else ("", False)


def array_task(environ: Mapping[str, str]) -> str:
    """Return the index of this job in its array. Empty: it belongs to none."""
    return environ.get("SLURM_ARRAY_TASK_ID", "")


def batch_script_warning(environ: Mapping[str, str]) -> str:
    """Return a line for the case that this launcher stays alone, if a batch script of several nodes has started it."""
    nodes = environ.get("SLURM_JOB_NUM_NODES", "1")
    if nodes == "1" or "SLURM_STEP_ID" in environ or mpi.is_rank(environ):
        return ""
    return f"this allocation has {nodes} nodes, and its script runs only on the first; put `{ONE_EACH}` before rdzvrun"


# ---------------------------------------------------------------------------------------------------- the step


def _is_shell(environ: Mapping[str, str]) -> bool:
    """Return whether this is an interactive shell, which runs on only one host of its step."""
    return bool(environ.get("SLURM_PTY_PORT"))


def step_size(environ: Mapping[str, str]) -> tuple[int, int]:
    """Return the numbers of hosts and of tasks of this step. 0: unknown."""
    if _is_shell(environ):
        return 0, 0
    return count(environ, "SLURM_STEP_NUM_NODES"), count(environ, "SLURM_STEP_NUM_TASKS")


def several_hosts(environ: Mapping[str, str]) -> str:
    """Return on how many hosts this step runs, as Slurm spells it. Empty: on one, or it is unknown."""
    hosts = environ.get("SLURM_STEP_NUM_NODES", "")
    return "" if hosts == "1" or _is_shell(environ) else hosts


def started_nodes(environ: Mapping[str, str]) -> int:
    """Return the number of hosts of a step that has one task on each of several hosts, or 0."""
    hosts = several_hosts(environ)
    has_one_each = hosts == environ.get("SLURM_STEP_NUM_TASKS")
    return int(hosts) if has_one_each and re.fullmatch(r"[0-9]{1,9}", hosts) else 0


def first_host(environ: Mapping[str, str]) -> str:
    """Return the name of the first of the `started_nodes`, or ""."""
    if not started_nodes(environ):
        return ""
    return re.sub(r"\[(\d+)[^]]*]", r"\1", environ.get("SLURM_STEP_NODELIST", "")).partition(",")[0]


def shared_call(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return what identifies the call of `srun` that has started this process and others. Empty: there is none."""
    several = environ.get("SLURM_STEP_NUM_TASKS", "1") != "1" or environ.get("SLURM_HET_SIZE")
    step = environ.get("SLURM_STEP_ID", "")
    return (_job(environ)[0], step) if several and step and not _is_shell(environ) else ()


def whole_call(environ: Mapping[str, str], nodes: int) -> tuple[str, ...]:
    """Return what identifies this call of `srun` if it has started at least this many tasks. Empty otherwise."""
    step = environ.get("SLURM_STEP_ID", "")
    return (_job(environ)[0], step) if step and step_size(environ)[1] >= nodes else ()


def is_below_first_task(environ: Mapping[str, str]) -> bool:
    """Return whether a script that is task 0 of its step has started this process. It may be the only task to do so."""
    return environ.get("SLURM_PROCID") == "0" and environ.get("SLURM_TASK_PID") != str(os.getpid())


def with_cpus(cpus: int) -> str:
    """Return the advice that gives each launcher this many CPUs."""
    return f"srun --cpus-per-task={cpus}"


# ---------------------------------------------------------------------------------------------------- this node


def node_id(environ: Mapping[str, str], default: str = "") -> str:
    """Return the index of this host in its step. Slurm numbers neighbours in its network one after the other."""
    return environ.get(SCHEDULER.node_index, default)


def node_name(environ: Mapping[str, str]) -> str:
    return environ.get("SLURMD_NODENAME", "")


def has_scontrol() -> bool:
    return shutil.which("scontrol") is not None


def drain_reason(environ: Mapping[str, str]) -> str:
    """Ask `scontrol` why Slurm drains this node. Empty: it does not. Blocks; raises OSError or SubprocessError."""
    import subprocess  # late, because parsing the options must stay quick

    name = node_name(environ) or os.uname().nodename.partition(".")[0]
    command = ["scontrol", "show", "node", name]
    shown = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=SCONTROL_S, check=True).stdout
    state = re.search(r"\bState=(\S+)", shown)  # such as MIXED+DRAIN
    if state is None or not {"DRAIN", "FAIL"} & set(state[1].split("+")):
        return ""
    reason = re.search(r"^ *Reason=(.*?)(?: \[\S+@\S+\])?$", shown, re.MULTILINE)  # then who gave it, and when
    return "Slurm drains this node" + (f": {reason[1]}" if reason is not None else "")
