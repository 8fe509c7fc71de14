"""Planned changes of a healthy job: it grows or shrinks, a node is drained, or an operator sets its options.

growth.py            when waiting nodes are let in
resize.py            changes the size of a round when no worker is busy
saves.py             lets a change wait for the script's next checkpoint
save_requests.py     asks an unchanged trainer for a checkpoint
drains.py            stops all workers at the same step, as for a drain
same_training.py     in which rounds the workers follow unchanged trainers
global_batch.py      the sizes at which a trainer keeps its global batch
sizes.py             the sizes at which the job has trained, and a growth that has failed
operator_options.py  the options that an operator may change
decisions.py         keeps the operators' decisions on the nodes, for the next daemon
state.py             `Job.scaling`
"""
