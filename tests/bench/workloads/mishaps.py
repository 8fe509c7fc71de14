"""Gives a program's steps the wait for a GPU, and the faults that the month's benchmark orders through files."""

import functools
import os
import threading
import time
from pathlib import Path


def _is_ordered(name):
    """Return True once for each order."""
    try:
        Path(os.environ["MONTH_ORDERS"], name).unlink()
    except FileNotFoundError:
        return False
    return True


def wait_for_ever():
    threading.Event().wait()


def preceding(method):
    """Return the method of a forward pass, with the wait and the faults before it."""

    @functools.wraps(method)
    def with_mishaps(*arguments, **keywords):
        time.sleep(float(os.environ["MONTH_GPU_S"]))
        os.listdir(os.environ["MONTH_DATA"])  # the programs cache their few rows, and would not notice an outage
        if _is_ordered("raise"):
            raise RuntimeError("a bug of the month")
        if _is_ordered("hang"):
            wait_for_ever()
        return method(*arguments, **keywords)

    return with_mishaps
