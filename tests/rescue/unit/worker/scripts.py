"""Parts of the scripts in tests of a rescue, and the lines that they print."""

import sys
from itertools import islice

from rdzv.rescue.observer import flags, statics, uses


def advanced(iterator, start):
    for _ in range(start):
        next(iterator)
    return iterator


def endless(loader):
    while True:
        yield from loader


def forget():
    """Stand for a new process."""
    for name in ("helpers", "plugin"):
        sys.modules.pop(name, None)
    for it in (statics._of_module, flags.guarded_by, flags._branches_of, uses._variable):
        it.cache_clear()


def lines(caplog):
    return [it for it in caplog.messages if "resuming" not in it]


def read_ahead(loader):
    last, *_ = islice(batches := iter(loader), 1)
    for batch in batches:
        yield last
        last = batch
    yield last
