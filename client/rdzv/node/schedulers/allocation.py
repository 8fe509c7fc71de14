"""What the variables of any scheduler say about the job. Both launchers take their defaults from here."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping

from rdzv.compat.swallowed import suppress
from rdzv.node.schedulers import (
    aws_batch,
    cobalt,
    flux,
    grid_engine,
    kubernetes,
    lsf,
    mpi,
    oar,
    pbs,
    skypilot,
    slurm,
    torchx,
)

LINEAGE = "RENDEZVOUSD_LINEAGE"
# The first one that has a job id wins. Slurm comes before Kubernetes, because its nodes may be pods.
ALL = (
    slurm.SCHEDULER,
    lsf.SCHEDULER,
    kubernetes.SCHEDULER,
    pbs.SCHEDULER,
    flux.SCHEDULER,
    cobalt.SCHEDULER,
    oar.SCHEDULER,
    torchx.SCHEDULER,
    grid_engine.SCHEDULER,
    skypilot.SCHEDULER,
    aws_batch.SCHEDULER,
    mpi.SCHEDULER,
)
OWN_VARIABLES = "|".join(scheduler.own_variables for scheduler in ALL if scheduler.own_variables)


def scheduler_submission(environ: Mapping[str, str]) -> str:
    """Return the token that all nodes of one submission to a scheduler share, or "".

    It separates live jobs that have the same run id. It includes the attempt number if the scheduler counts attempts of
    the whole job. Numbers of a step, a task or a pod differ within one job and are left out.
    """
    job, attempt = _job(environ)
    return f"{job}+{attempt}" if job and attempt not in ("", "0") else job


def scheduler_job(environ: Mapping[str, str]) -> str:
    """Return the scheduler's job id, which is the same in all attempts, or ""."""
    return _job(environ)[0]


def scheduler_lineage(environ: Mapping[str, str]) -> tuple[str, bool]:
    """Return what all attempts of a scheduler's job share, or "", and whether there may have been one before.

    A pod knows neither. Its manifest passes on the uid of its Job, because a new Job may have the name of an old one.
    """
    if given := environ.get(LINEAGE):
        return given, True
    return slurm.lineage(environ)


def scheduler_host(environ: Mapping[str, str]) -> str:
    """Return the name by which the scheduler knows this machine, or else the host's own name."""
    name = slurm.node_name(environ) or kubernetes.node_name(environ)
    return name if re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,252}", name) else os.uname().nodename


def has_several_hosts(environ: Mapping[str, str]) -> bool:
    """Return whether the allocation of this process has more than one host. It may read a file that lists them."""
    counts = (environ.get(name, "") for scheduler in ALL for name in scheduler.host_counts)
    if any(text.isdecimal() and int(text) > 1 for text in counts):
        return True
    hosts: set[str] = set()
    for scheduler in ALL:
        if scheduler.host_slots:
            hosts.update(environ.get(scheduler.host_slots, "").split()[::2])
        if scheduler.host_file and (path := environ.get(scheduler.host_file)):
            with suppress(OSError), open(path, errors="replace") as file:
                hosts.update(file.read().split())
    return len(hosts) > 1


def is_later_host(environ: Mapping[str, str]) -> bool:
    """Return whether a scheduler reports that this host is not the first one of its allocation."""
    return any(environ.get(scheduler.node_index, "0") != "0" for scheduler in ALL if scheduler.node_index)


def _job(environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the job id and the attempt, if they are set."""
    for scheduler in ALL:
        if scheduler.read_job is not None:
            job, attempt = scheduler.read_job(environ)
            if job:
                return job, attempt
        elif scheduler.job_id and (job := environ.get(scheduler.job_id, "")):
            return job, ""
    return "", ""
