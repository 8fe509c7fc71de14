"""IBM Spectrum LSF."""

from __future__ import annotations

from collections.abc import Mapping

from rdzv.node.schedulers.scheduler import Scheduler


def _job(environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the job's id and its attempt. The tasks of an array share `LSB_JOBID`, so the id has their index; index 0
    means no array. LSF reports a restart, but no number."""
    job, index = environ.get("LSB_JOBID", ""), environ.get("LSB_JOBINDEX", "0")
    return job if not job or index == "0" else f"{job}[{index}]", environ.get("LSB_RESTART", "")


SCHEDULER = Scheduler(read_job=_job, host_slots="LSB_MCPU_HOSTS", own_variables="(?:LSB|LSF)_.*")
