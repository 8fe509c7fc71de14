"""Why a state is not saved. The launcher imports this too."""

from __future__ import annotations


class Refused(Exception):
    """A state is not saved. The text says why, for people."""


class Hopeless(Refused):
    """The same holds on all nodes, so no other one needs to try."""


class NoRoom(Refused):
    """A node lacks the memory for copies of a state."""


class Unreachable(Refused):
    """A place gives no definite answer, as after a timeout or a 503. It may have the state, and may answer later."""


def reason(error: Exception) -> str:
    """Return one line about an exception."""
    return str(error) if isinstance(error, Refused) else f"{type(error).__name__}: {error}".partition("\n")[0]
