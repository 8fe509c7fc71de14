"""A worker that is busy when its round must end: `busy.py KIND`. It is busy until the order `go-on`."""

import itertools
import os
import sys
import time
from pathlib import Path

import rdzv

FOLDER = Path(os.environ["HARNESS_DIR"])
SAVED = FOLDER / "saved"


def is_ordered(what):
    return (FOLDER / "orders" / what).exists()


def be_busy():
    print("is busy", flush=True)
    while not is_ordered("go-on"):
        time.sleep(0.02)


def checkpoints():
    """Spend nearly all the time in phases, each of which rewrites a file."""
    print(f"{os.environ['WORLD_SIZE']} found {SAVED.read_text() if SAVED.exists() else None}", flush=True)
    while os.environ["WORLD_SIZE"] == "1":
        with rdzv.phase("checkpoint"), SAVED.open("w") as file:
            be_busy() if not is_ordered("go-on") else time.sleep(0.02)
            file.write("whole")
        time.sleep(0.005)


def asks():
    """Save only when asked. Fail once, if ordered."""
    first = int(SAVED.read_text()) if SAVED.exists() else 0
    print(f"begins after step {first}", flush=True)
    for step in itertools.count(first + 1):
        if rdzv.should_stop():
            if os.environ["RANK"] == "0":
                SAVED.write_text(str(step - 1))
            print(f"stops after step {step - 1}", flush=True)
            rdzv.leave()
        time.sleep(0.01)
        rdzv.progress(step=step)
        if step == first + 10:
            print(f"trains in round {rdzv.round().number}", flush=True)
        if step > first + 10 and is_ordered("fail") and not rdzv.round().restart_count:
            sys.exit(3)


def evaluates():
    """Keep the state in memory. Rank 0 evaluates after step 5 of the first round, without a phase."""
    import torch.distributed as dist

    state = rdzv.State()
    for world in rdzv.rounds(state):
        with world.process_group("gloo"):
            print(f"round {world.round}: rank {world.rank} has pid {os.getpid()} and step {state.step}", flush=True)
            while world.round == 1:
                with world.step(state):
                    dist.barrier()
                if state.step == 5 and world.rank == 0:
                    be_busy()


{it.__name__: it for it in (checkpoints, asks, evaluates)}[sys.argv[1]]()
