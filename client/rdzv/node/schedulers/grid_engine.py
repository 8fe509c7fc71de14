"""Grid Engine."""

from rdzv.node.schedulers.scheduler import Scheduler

SCHEDULER = Scheduler(host_counts=("NHOSTS",), own_variables="SGE_.*")
