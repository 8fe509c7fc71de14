"""The Flux resource manager."""

from rdzv.node.schedulers.scheduler import Scheduler

SCHEDULER = Scheduler(
    job_id="FLUX_JOB_ID",
    host_counts=("FLUX_JOB_NNODES",),
    own_variables="FLUX_(?:JOB|TASK)_.*|FLUX_URI",
)
