"""Write the CPU clocks of rank 0 and its loader processes to a file; `figures.py` reads it.

The rescue watches the script's variables, so nothing is collected in memory.
"""

import contextlib
import functools
import multiprocessing.util
import os
import time

from tests.bench.structures.worker import profiles

FILE = os.open(os.environ["BENCH_MARKS"] if os.environ["RANK"] == "0" else os.devnull, os.O_WRONLY | os.O_APPEND)


def mark(label, value=0.0):
    os.write(FILE, f"{os.getpid()} {label} {time.thread_time()} {time.process_time()} {value}\n".encode())


@contextlib.contextmanager
def own(name):
    """Count a block as the script's own work."""
    profiles.pause(name)
    mark(f"{name}+")
    try:
        yield
    finally:
        mark(f"{name}-")
        profiles.resume()


def count_as_own(owner, attribute, name):
    """Count each call of a function as the script's own work."""
    function = getattr(owner, attribute)

    @functools.wraps(function)
    def marked(*args, **named):
        with own(name):
            return function(*args, **named)

    setattr(owner, attribute, marked)


def private_memory():
    """Mark the MB that this process shares with no other."""
    mark("memory+")
    with open("/proc/self/smaps_rollup") as file:
        size_kb = next(int(it.split()[1]) for it in file if it.startswith("Private_Dirty:"))
    mark("memory-", size_kb * 1024 / 1e6)


def _in_loader_process(_):
    multiprocessing.util.Finalize(None, private_memory, exitpriority=0)


def begin(cell):
    """Begin the measurement. The model and the data set exist by now."""
    multiprocessing.util.register_after_fork(begin, _in_loader_process)
    profiles.begin(cell)
    mark("begin")
