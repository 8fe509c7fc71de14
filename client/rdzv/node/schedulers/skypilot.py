"""SkyPilot."""

from rdzv.node.schedulers.scheduler import Scheduler

SCHEDULER = Scheduler(host_counts=("SKYPILOT_NUM_NODES",), node_index="SKYPILOT_NODE_RANK")
