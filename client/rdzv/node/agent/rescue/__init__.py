"""The node's rules for `--rescue`. rdzv.rescue.node runs their orders, and rdzv.rescue.worker is the worker's part.

state.py        RoundRescue and Trials: this folder's parts of Agent
worker_news.py  applies the messages of the workers
last_step.py    saves the last finished step before the workers are stopped
resumes.py      whether the next round resumes from a rescue, or sets it aside
sigterm.py      turns SIGTERM into a drain, and limits the wait for the agreed stop
stop_plan.py    which snapshot a node writes before its deadline
"""
