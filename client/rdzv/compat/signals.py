"""Read the handler of a signal cheaply, for a thread that polls."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]


def handler_of(number: int) -> object:
    """Like `signal.getsignal`, but SIG_DFL and SIG_IGN are integers. That function catches an error for any other."""
    return _signal.getsignal(number)
