"""Stands in for a training: it counts steps, reports what it does, and follows a test's orders.

    stand_in.py                 steps by itself; starts in milliseconds, and no worker needs another
    stand_in.py --all-reduce    each step is a collective of all ranks, with torch and gloo
    stand_in.py --rounds        the same, and the process survives the failure of others (rdzv.rounds)
    stand_in.py --join=2:3      the same without a launcher, in a job of that many processes
    stand_in.py --loops         two such loops, each with several process groups and an evaluation
    stand_in.py --cuda          each step is a collective of all ranks, each on the GPU of its local rank, with NCCL
    stand_in.py --store         each step is counted in the job's store
    stand_in.py --hasty         dies at once when a collective fails, as NCCL's watchdog has it
    stand_in.py --record        torch's `record` reports its exception
    stand_in.py --report        the same report, but without torch

It appends one line of JSON to $HARNESS_DIR/progress.jsonl for each start, step and end. Between two steps it looks for
files in $HARNESS_DIR/orders. `finish` and `finish-NODE` end it with success. `rank-N` makes that rank, once, "exit 3",
"raise 5" bytes of text, die of "signal 11", "ignore 15", or "sleep 100" seconds.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

STEP_S = 0.05
HARNESS_DIR = Path(os.environ["HARNESS_DIR"])
NODE = os.environ.get("HARNESS_NODE", "head")  # the machine of `rdzvrun --hosts` has no login
ENV_PREFIXES = ("TORCH", "RENDEZVOUSD_", "MASTER_", "ROLE_", "GROUP_", "LOCAL_", "OMP_", "RANK", "WORLD_SIZE")

Reduce = Callable[[list[int]], list[int]]  # the greatest of each number among all ranks


def record(event: str, **more: object) -> None:
    """Append one line in one write, so that lines of other workers stay whole."""
    line: dict[str, object] = {
        "event": event,
        "rank": int(os.environ["RANK"]),
        "world": int(os.environ["WORLD_SIZE"]),
        "restart": int(os.environ["TORCHELASTIC_RESTART_COUNT"]),
        "round": int(os.environ["RENDEZVOUSD_ROUND"]),
        "node": NODE,
        "pid": os.getpid(),
        "at": time.clock_gettime(time.CLOCK_BOOTTIME),
        **more,
    }
    with (HARNESS_DIR / "progress.jsonl").open("ab", buffering=0) as file:
        file.write(json.dumps(line).encode() + b"\n")


def may_finish() -> bool:
    return any((HARNESS_DIR / "orders" / name).exists() for name in ("finish", f"finish-{NODE}"))


def run_order() -> None:
    """Run the order for this rank, if there is one. The order is deleted first."""
    file = HARNESS_DIR / "orders" / f"rank-{os.environ['RANK']}"
    try:
        order = file.read_text()
    except FileNotFoundError:
        return
    with contextlib.suppress(FileNotFoundError):
        file.unlink()
    what, _, argument = order.partition(" ")
    match what:
        case "exit":
            sys.exit(int(argument))
        case "raise":
            raise ArithmeticError("the loss is not a number" + "!" * int(argument or 0))
        case "signal":
            os.kill(os.getpid(), int(argument))
            signal.pause()
        case "ignore":
            signal.signal(int(argument), signal.SIG_IGN)
            record("ignores")
        case "sleep":
            record("sleeps")
            time.sleep(float(argument))
        case _:
            raise ValueError(order)


def train(reduce: Reduce) -> None:
    """Make steps until the order to finish. With collectives, all ranks finish after the same step."""
    record("start", env={name: value for name, value in os.environ.items() if name.startswith(ENV_PREFIXES)})
    step, finish = 0, 0
    while not finish:
        time.sleep(STEP_S)
        run_order()
        step += 1
        step, finish = reduce([step, may_finish()])
        record("step", step=step)
    record("end")


def train_together(*, hasty: bool, cuda: bool) -> None:
    """Do the same in a process group of all ranks."""
    import torch
    import torch.distributed as dist

    device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if cuda else torch.device("cpu")

    def greatest(numbers: list[int]) -> list[int]:
        tensor = torch.tensor(numbers, device=device)
        try:
            dist.all_reduce(tensor, op=dist.ReduceOp.MAX)
        except RuntimeError:
            record("fails")
            if hasty:
                os._exit(1)
            raise
        return [int(number) for number in tensor]

    if cuda:
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if cuda else "gloo")
    train(greatest)
    # Older torch (at least 2.4 to 2.6) sometimes deadlocks when a group is destroyed while its own thread still
    # releases the last collective's tensor: one waits for the thread, and the thread waits for the interpreter lock.
    time.sleep(STEP_S)
    dist.destroy_process_group()


def train_in_rounds(nodes: str) -> None:
    """Do the same, and go on in the next round when one breaks. `nodes`: join a job with MIN:MAX of them."""
    import torch
    import torch.distributed as dist

    import rdzv

    def greatest(numbers: list[int]) -> list[int]:
        world.check()
        tensor = torch.tensor(numbers)
        dist.all_reduce(tensor, op=dist.ReduceOp.MAX)
        return [int(number) for number in tensor]

    if nodes:
        least, most = map(int, nodes.split(":"))
        rdzv.join(os.environ["ENDPOINT"], "job", min_nodes=least, max_nodes=most, node_name=NODE)
    for world in rdzv.rounds():
        with world.process_group("gloo"):
            train(greatest)
    record("leaves")


def train_in_loops() -> None:
    """Run two loops over rounds. An order is followed during the evaluation, while the other ranks wait."""
    import torch
    import torch.distributed as dist

    import rdzv

    for loop in (1, 2):
        for world in rdzv.rounds():
            for _ in range(5):
                with world.process_group("gloo"):
                    ones = torch.ones(1)
                    dist.all_reduce(ones)
                    assert ones.item() == world.size
            rdzv.progress(loop)
            record("evaluates", loop=loop)
            with rdzv.phase("evaluation"):
                run_order()
                while loop == 2 and not may_finish():
                    time.sleep(STEP_S)
    rdzv.progress(done=True)  # the end of an interpreter takes seconds on a busy machine
    record("leaves")


def train_with_store() -> None:
    """Count steps of all ranks in the store of the job."""
    import rdzv

    store = rdzv.Store(scope="job")

    def count(numbers: list[int]) -> list[int]:
        store.add("steps", 1)
        return numbers

    train(count)


def recorded(body: Callable[[], Any]) -> Callable[[], Any]:
    from torch.distributed.elastic.multiprocessing.errors import record

    wrapped: Callable[[], Any] = record(body)
    return wrapped


def reported(body: Callable[[], Any]) -> Callable[[], Any]:
    """Write the error file as torch's `record` does."""

    def wrapped() -> Any:
        try:
            return body()
        except Exception as error:
            extra = {"py_callstack": traceback.format_exc(), "timestamp": str(int(time.time()))}
            report = {"message": {"message": f"{type(error).__name__}: {error}", "extraInfo": extra}}
            Path(os.environ["TORCHELASTIC_ERROR_FILE"]).write_text(json.dumps(report))
            raise

    return wrapped


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--all-reduce", action="store_true")
    parser.add_argument("--rounds", action="store_true")
    parser.add_argument("--cuda", action="store_true")
    parser.add_argument("--join", default="")
    parser.add_argument("--loops", action="store_true")
    parser.add_argument("--store", action="store_true")
    parser.add_argument("--hasty", action="store_true")
    parser.add_argument("--record", action="store_true")
    parser.add_argument("--report", action="store_true")
    options, _ = parser.parse_known_args()  # of the training that it stands in for

    def body() -> None:
        if options.all_reduce or options.hasty or options.cuda:
            train_together(hasty=options.hasty, cuda=options.cuda)
        elif options.rounds or options.join:
            train_in_rounds(options.join)
        elif options.loops:
            train_in_loops()
        elif options.store:
            train_with_store()
        else:
            train(lambda numbers: numbers)

    (recorded(body) if options.record else reported(body) if options.report else body)()


if __name__ == "__main__":
    main()
