"""Settings for all tests."""

from __future__ import annotations

import os
import signal
import sys

from hypothesis import settings
from hypothesis.internal.conjecture import providers

from tests.slow import HUNT

# Many container images set this variable. Each daemon and launcher of the tests would then compile its source again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# hypothesis also draws constants that it finds in our imported modules. Without this, the values that a test tries
# would depend on the tests that ran before it in the same process. (HUNT=20000 tries other values.)
_none = providers._local_constants
providers._get_local_constants = lambda: _none

# A slow example on a busy machine is no fault.
# `make test` gives the same result in each run. `make test-all` tries new examples.
settings.register_profile("patient", deadline=None, derandomize=not HUNT)
settings.load_profile("patient")

# Signals that a shell's background job, nohup or a CI runner may start the tests with ignored.
IGNORED_BY_RUNNERS = (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP)


def _do_nothing(*_: object) -> None:
    pass


def _set_signal_state() -> None:
    """Give every process that the tests start the default signal actions, and block no signal.

    A program inherits ignored and blocked signals, but no handlers. A handler that does nothing therefore keeps a
    signal ignored for the tests, but not for the processes that they start.
    """
    for number in IGNORED_BY_RUNNERS:
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, _do_nothing)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


_set_signal_state()
