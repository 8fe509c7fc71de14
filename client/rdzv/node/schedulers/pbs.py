"""PBS and Torque. They give no attempt number."""

from rdzv.node.schedulers.scheduler import Scheduler

SCHEDULER = Scheduler(
    job_id="PBS_JOBID",
    host_counts=("PBS_NUM_NODES",),
    host_file="PBS_NODEFILE",
    node_index="PBS_NODENUM",
    own_variables="PBS_.*",
)
