"""A phase that begins in one callback and ends in another."""

from __future__ import annotations

from contextlib import ExitStack

from rdzv.api.reporting import paced_phase, phase


class CurrentPhase:
    """The phase that a callback has begun, if any."""

    def __init__(self) -> None:
        self._open = ExitStack()
        self.is_open = False  # `end` would have an effect

    def begin(self, name: str, *, is_paced: bool = False) -> None:
        """Begin a phase. It replaces the last one, without a moment between them. `is_paced`: see `paced_phase`."""
        self.is_open = True
        with self._open:
            self._open = ExitStack()
            self._open.enter_context(paced_phase(name) if is_paced else phase(name))

    def end(self) -> None:
        self.is_open = False
        self._open.close()
