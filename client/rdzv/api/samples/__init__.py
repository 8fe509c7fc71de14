"""Which samples each step trains, and how ranks share them.

draws.py    notices random numbers in the processes of a loader
order.py    the samples of a step, and its micro-batches; pure
sampler.py  `rdzv.StepSampler`, for a DataLoader
seeded.py   random transforms that depend only on a sample's position

It may import rdzv.compat and the small modules of a worker, but no kind of recovery.
"""
