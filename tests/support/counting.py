"""Count the work of a call, which unlike its time does not depend on the machine."""

import sys


def operations(call):
    """Return the number of lines of Python that a call runs in this thread."""
    count = 0

    def trace(*_):
        nonlocal count
        count += 1
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(before)
    return count
