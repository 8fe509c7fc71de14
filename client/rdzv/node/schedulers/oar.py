"""The OAR resource manager."""

from rdzv.node.schedulers.scheduler import Scheduler

SCHEDULER = Scheduler(job_id="OAR_JOB_ID", host_file="OAR_NODEFILE", own_variables="OAR_.*")
