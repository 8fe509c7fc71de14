"""Fails in its first round with markup in its exception, hangs in its second, and then trains until `finish`."""

import itertools
import os
import sys
import time
from pathlib import Path

import rdzv

SAMPLE = "<img src=x onerror=alert(1)>"
rank, restart = int(os.environ["RANK"]), rdzv.round().restart_count
finish = Path(os.environ["HARNESS_DIR"], "orders", "finish")


def load_batch(step):
    if (rank, restart, step) == (1, 0, 60):
        print("reading shard-17.tar", file=sys.stderr)
        raise ValueError(f"bad sample {SAMPLE}")
    while (rank, restart, step) == (2, 1, 100):
        time.sleep(1)


def wait_for_others(step):
    while restart == 1 and step == 100:
        time.sleep(1)


for step in itertools.count((1, 41, 81)[restart]):
    load_batch(step)
    wait_for_others(step)
    time.sleep(0.04)
    rdzv.progress(step=step, loss=4 / (1 + step / 50))
    if finish.exists():
        break
