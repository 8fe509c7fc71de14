"""TorchX, which sets its own id for a job that it submits to another scheduler."""

from rdzv.node.schedulers.scheduler import Scheduler

SCHEDULER = Scheduler(job_id="TORCHX_JOB_ID", own_variables="TORCHX_JOB_ID")
