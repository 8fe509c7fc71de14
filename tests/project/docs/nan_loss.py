"""The training script of a job whose last rank fails."""

import os
import signal

rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
if rank + 1 < world_size:
    signal.pause()
for step in range(121):
    if step == 120:
        raise ValueError(f"loss is nan at step {step}")
