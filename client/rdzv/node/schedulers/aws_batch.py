"""Multi-node jobs of AWS Batch."""

from rdzv.node.schedulers.scheduler import Scheduler

SCHEDULER = Scheduler(host_counts=("AWS_BATCH_JOB_NUM_NODES",), node_index="AWS_BATCH_JOB_NODE_INDEX")
