"""Notice a training that goes bad without a crash. See docs/rescue/failures.md. The daemon decides
what happens then.

non_finite.py     refuses an update whose gradients are NaN or infinite, and watches the loss scale of fp16
late_checks.py    lets an update begin before the GPU has delivered that result
unchecked.py      checks the weights that unsaved steps have left
own_gradients.py  finds the rank on which the NaN has appeared
divergence.py     how long a script may go on, and what it may save, if the NaN returns in the retry
last_weights.py   checks the weights at the end of any training
replicas.py       when DDP's replicas are compared, and which one differs from the majority
reductions.py     whether DDP has averaged a step, and which weights it keeps equal
speed_probe.py    times a matrix product on each device, to find a slow rank
unseen_updates.py names updates that call no hook, such as the replays of a CUDA graph
nccl_watchdog.py  reports a failed collective, for which torch would end the process

It may import the stores and all parts below them in rdzv.rescue.
"""
