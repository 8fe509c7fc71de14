"""Decide whether a restart waits for the zygote that is learning, or pauses it. Pure.

That zygote makes the imports that each new worker would make, and also checks them. So it is ready first if it is
ahead by the time of these checks.
"""

from __future__ import annotations

CHECKS = 0.75  # the time of the checks, as a share of that of the imports; measured with TRL's SFT
# If no worker has run on the node, the time of the imports is not known. Workers then wait for the longer of these.
UNKNOWN_LIMIT_S = 30.0
UNKNOWN_LIMIT_FACTOR = 6  # times `least_s`


class HeadStart:
    """How long a zygote has learned.

    `imports_s`: how long its imports have taken in a worker; None: unknown.
    `least_s`: imports that take less are not worth a wait. If their time is unknown, it is the head start to have.
    """

    def __init__(self, now: float, imports_s: float | None, least_s: float) -> None:
        self._imports_s = imports_s
        self._least_s = least_s
        self._began_at = now  # later by the length of each pause
        self._paused_at: float | None = None
        self._awaited_since: float | None = None

    @property
    def is_paused(self) -> bool:
        return self._paused_at is not None

    def pause(self, now: float) -> None:
        if self._paused_at is None:
            self._paused_at = now

    def resume(self, now: float) -> None:
        if self._paused_at is not None:
            self._began_at += now - self._paused_at
            self._paused_at = None

    def is_enough(self, now: float) -> bool:
        """Return whether workers reach the end of their imports sooner if they wait."""
        if now >= self.waits_until:
            return False
        ahead_s = (now if self._paused_at is None else self._paused_at) - self._began_at
        if self._imports_s is None:
            return ahead_s >= self._least_s
        return self._imports_s >= self._least_s and ahead_s >= CHECKS * self._imports_s

    def begin_wait(self, now: float) -> None:
        """Note that a worker waits. All restarts share one limit, so an import that hangs delays only one of them."""
        if self._awaited_since is None:
            self._awaited_since = now

    @property
    def waits_until(self) -> float:
        """The instant at which workers stop waiting. By then the whole lesson could have run again."""
        if self._awaited_since is None:
            return float("inf")
        if self._imports_s is None:
            return self._awaited_since + max(UNKNOWN_LIMIT_S, UNKNOWN_LIMIT_FACTOR * self._least_s)
        return self._awaited_since + (1 + CHECKS) * self._imports_s
