"""What the variables of a scheduler say about the job. Both launchers take their defaults from here."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping

LINEAGE = "RENDEZVOUSD_LINEAGE"


def scheduler_submission(environ: Mapping[str, str]) -> str:
    """Return the token that all nodes of one submission to a scheduler share, or "".

    It separates live jobs that have the same run id. It includes the attempt number if the scheduler counts attempts of
    the whole job. Numbers of a step, a task or a pod differ within one job and are left out.
    """
    job, attempt = _scheduler(environ)
    return f"{job}+{attempt}" if job and attempt not in ("", "0") else job


def scheduler_job(environ: Mapping[str, str]) -> str:
    """Return the scheduler's job id, which is the same in all attempts, or ""."""
    return _scheduler(environ)[0]


def scheduler_lineage(environ: Mapping[str, str]) -> tuple[str, bool]:
    """Return what all attempts of a scheduler's job share, or "", and whether there may have been one before.

    A pod knows neither. Its manifest passes on the uid of its Job, because a new Job may have the name of an old one.
    """
    if given := environ.get(LINEAGE):
        return given, True
    job, attempt = _slurm(environ)
    return (f"{environ.get('SLURM_CLUSTER_NAME', '')}/{job}", attempt not in ("", "0")) if job else ("", False)


def is_pod(environ: Mapping[str, str]) -> bool:
    return "KUBERNETES_SERVICE_HOST" in environ


def scheduler_place(environ: Mapping[str, str]) -> str:
    """Return the label that sorts the nodes of a first round as the scheduler does, or "". Slurm numbers neighbours in
    its network one after the other."""
    return environ.get("SLURM_NODEID", "")


def scheduler_host(environ: Mapping[str, str]) -> str:
    """Return the name by which the scheduler knows this machine. A pod has it only from its manifest.

    Slurm comes first, because its nodes may be pods.
    """
    of_pod = environ.get("NODE_NAME", "") if is_pod(environ) else ""
    name = environ.get("SLURMD_NODENAME", "") or of_pod
    return name if re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,252}", name) else os.uname().nodename


def started_nodes(environ: Mapping[str, str]) -> int:
    """Return the number of hosts of a Slurm step that has one task on each of several hosts, or 0."""
    hosts = environ.get("SLURM_STEP_NUM_NODES", "1")
    if hosts == "1" or hosts != environ.get("SLURM_STEP_NUM_TASKS") or environ.get("SLURM_PTY_PORT"):
        return 0
    return int(hosts) if re.fullmatch(r"[0-9]{1,9}", hosts) else 0


def first_host(environ: Mapping[str, str]) -> str:
    """Return the name of the first of the `started_nodes`, or ""."""
    if not started_nodes(environ):
        return ""
    return re.sub(r"\[(\d+)[^]]*]", r"\1", environ.get("SLURM_STEP_NODELIST", "")).partition(",")[0]


def _scheduler(environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the job id and the attempt, if they are set."""
    for scheduler in (_slurm, _lsf, _jobset):
        if (found := scheduler(environ))[0]:
            return found
    return next((environ[name] for name in _SCHEDULERS if environ.get(name)), ""), ""


# PBS and Torque (without an attempt number), Flux, Cobalt, OAR. TorchX sets this for jobs that it submits elsewhere.
_SCHEDULERS = ("PBS_JOBID", "FLUX_JOB_ID", "COBALT_JOBID", "OAR_JOB_ID", "TORCHX_JOB_ID")


def _slurm(environ: Mapping[str, str]) -> tuple[str, str]:
    """A requeued job keeps its id. Each part of a heterogeneous job has its own id, and the id of the first part."""
    job = environ.get("SLURM_JOB_ID_HET_GROUP_0") or environ.get("SLURM_JOB_ID", "")
    return job, environ.get("SLURM_RESTART_COUNT", "")


def _lsf(environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the ids for a job array. Its tasks share the job id; index 0 means no array. LSF reports a restart, but no
    number."""
    job, index = environ.get("LSB_JOBID", ""), environ.get("LSB_JOBINDEX", "0")
    return job if not job or index == "0" else f"{job}[{index}]", environ.get("LSB_RESTART", "")


def _jobset(environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the restart count of Kubernetes' JobSet. It is in an annotation, and manifests pass it on under this
    name."""
    names = (environ.get("POD_NAMESPACE", ""), environ.get("JOBSET_NAME", ""))
    job = "/".join(name for name in names if name) if names[1] else ""
    return job, environ.get("JOBSET_RESTART_ATTEMPT", "")
