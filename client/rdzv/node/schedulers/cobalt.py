"""The Cobalt scheduler."""

from rdzv.node.schedulers.scheduler import Scheduler

SCHEDULER = Scheduler(job_id="COBALT_JOBID", host_counts=("COBALT_JOBSIZE",), own_variables="COBALT_.*")
