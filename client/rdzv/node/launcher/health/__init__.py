"""Read the health of this host. agent/failures/hardware.py evaluates the readings, and gate.py there acts on them.

checks.py         runs the agent's orders for health checks
gpus.py           reads the job's GPUs through the probe, with a time limit
probe.py          the program that queries NVML
infiniband.py     reads the InfiniBand and RoCE ports
script_choice.py  finds out whether the script chooses its own GPUs or ports
"""
