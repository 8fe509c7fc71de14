"""Notice a training that goes bad without a crash. See docs/alerts.md. The daemon decides what happens then.

non_finite.py     refuses an update whose gradients are not finite
late_checks.py    lets an update begin before the GPU has delivered that result
own_gradients.py  finds the rank on which the NaN has appeared
divergence.py     lets the script deal with a NaN that returns in the retry
last_weights.py   checks the weights at the end of any training
replicas.py       finds a replica whose weights differ from those of the majority
speed_probe.py    times a fixed piece of work on each device
nccl_watchdog.py  reports a failed collective, for which torch would end the process

It may import the stores and all parts below them in rdzv.rescue.
"""
