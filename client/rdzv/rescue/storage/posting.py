"""Hand a worker's errands to its mover.

An errand is in the door when `post` returns, so it outlives a worker that is killed. Without a mover, the
worker runs its errands by itself.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

from msgspec import msgpack

from rdzv.api.links.link import inherited
from rdzv.bare.wire import RESCUE_MOVER
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.storage import errands
from rdzv.rescue.storage.errands import Errand
from rdzv.rescue.storage.mover_calls import SILENT_BEATS, Door, Settle
from rdzv.rescue.storage.places import place
from rdzv.rescue.worker import job
from rdzv.state.errors import Refused, Unreachable

SETTLE_S = 5

_unsent: list[Errand] = []  # the door is full while a mover is being replaced
_posting = threading.RLock()


def _forget() -> None:
    global _posting
    _posting = threading.RLock()
    _unsent.clear()


os.register_at_fork(after_in_child=_forget)


def door(*, silent_beats: int = SILENT_BEATS) -> Door | None:
    """Return the way to the mover of this worker's node. None: it has none."""
    fd = inherited(os.environ.get(RESCUE_MOVER, ""))
    if fd is None:
        return None
    os.set_inheritable(fd, False)
    return Door(fd, job.present().round, silent_beats=silent_beats)


def clerk() -> Door | None:
    """The same for a caller that gives a silent mover up after SETTLE_S."""
    return door(silent_beats=SETTLE_S)


def post(*new: Errand) -> None:
    """Let errands run in their order. One that fails makes the job go back further, and raises nothing.

    Rule "No step waits": Once it trains, a worker's training thread touches no file of the rescue. The mover makes the
    changes, and the thread waits for it only before a save of the script, for a few seconds at most.
    Why: The script may not use that file server, so under torchrun its outage would cost nothing.
    Checked in tests/rescue/unit/mover/test_clerk.py.
    """
    with _posting:
        _unsent.extend(new)
        mover = clerk()
        try:
            if mover is not None and _unsent:
                mover.post(msgpack.encode(_unsent))
                _unsent.clear()
        except BlockingIOError:
            log_swallowed()
            return
        except OSError:  # the launcher has given its mover up
            log_swallowed()
        while _unsent:
            with suppress(OSError):
                errands.run(_unsent.pop(0))


def settle() -> None:
    """Wait for the errands so far, for at most SETTLE_S. This does not wait at all if their file server hangs."""
    post()
    if (mover := clerk()) is not None:
        with suppress(Refused):
            mover.call(Settle(SETTLE_S))


def beside(call: Callable[[], object], *, wait_s: float = 0.0) -> None:
    """Make a call that looks at files in another thread, and wait at most this long for it."""
    if clerk() is None:
        call()
        return
    with suppress(Unreachable):
        place.within(wait_s, call)
