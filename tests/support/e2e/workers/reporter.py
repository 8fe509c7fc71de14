"""A worker that reports progress and waits for an order to finish. Needs no torch."""

from __future__ import annotations

import os
import time
from pathlib import Path

import rdzv

rank = int(os.environ["RANK"])
finish = Path(os.environ["HARNESS_DIR"], "orders", "finish")

for step in range(30):
    rdzv.progress(step=step + rank, seconds=0.5 if rank == 1 else 0.1, loss=0.25)
with rdzv.phase("checkpoint"):
    while not finish.exists():
        time.sleep(0.03)
