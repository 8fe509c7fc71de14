"""Lets the scripts of this folder report their steps. They know nothing of their launcher.

SCRIPT EVENTS_FILE
"""

import json
import os
import sys
import time

FOLDER = os.path.dirname(sys.argv[-1])
_steps = 0


def begin_round():
    """Count the steps of a process that survives from 0 again."""
    global _steps
    _steps = 0


def step_done():
    """Write the first step of this worker as probe_worker.py does, and the end of each step of rank 0."""
    global _steps
    _steps += 1
    now, rank = time.time(), int(os.environ["RANK"])
    if _steps == 1:
        key = "{MASTER_ADDR}:{MASTER_PORT}".format_map(os.environ)
        event = {"t": now, "rank": rank, "world": int(os.environ["WORLD_SIZE"]), "pid": os.getpid(), "world_key": key}
        with open(sys.argv[-1], "a") as file:
            file.write(json.dumps(event) + "\n")
    if rank == 0:
        with open(os.path.join(FOLDER, "steps"), "a") as file:
            file.write(f"{now}\n")
