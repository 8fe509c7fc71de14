"""Name the values that a training has changed, or may have, and that no rescue has."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from rdzv.observer import LeftOut, spelled
from rdzv.rescue import launcher_link
from rdzv.rescue.saved_step import RankRow
from rdzv.state import exchange
from rendezvousd.common.text import listed

NAMES_MAX, SHOWN = 32, 8
LINE = "rdzv: %s %s not carried%s. After a failure, %s as the script makes %s, and the resume is checked"


class LeftOutValues:
    """Collects the values that one rank's rescues lack, and prints each name once."""

    def __init__(self) -> None:
        self._found: dict[str, LeftOut] = {}  # by their names for people
        self._noted: set[str] = set()
        self._printed: set[str] = set()
        self._elsewhere: dict[str, LeftOut] = {}  # on the other ranks of the saved step

    @property
    def has_changed(self) -> bool:
        """Whether one of them is known to differ in the next process."""
        return any(it.has_changed for it in (self._elsewhere | self._found).values())

    def note(self, found: Mapping[str, LeftOut], *, is_quiet: bool = False) -> None:
        for name in [it for it in found if it not in self._noted and len(self._noted) < 16 * NAMES_MAX]:
            self._noted.add(name)
            shown = re.sub(r"\[\d+\]", "[...]", spelled(name)) if " " not in name else spelled(name).strip("`")
            if found[name].has_changed if shown in self._found else len(self._found) < NAMES_MAX:
                self._found[shown] = found[name]
            self._printed |= {shown} if is_quiet else set()

    def stored(self) -> dict[str, Any] | None:
        """Return the `RankRow.left_out` of this rank."""
        return {name: tuple(it) for name, it in self._found.items()} or None

    def resume(self, own: Mapping[str, Sequence[Any]], of_all: Mapping[str, Sequence[Any]]) -> None:
        """`own`: what this rank has saved. These names have been printed."""
        self._found = {name: LeftOut(*it) for name, it in own.items()} | self._found
        self._elsewhere = {name: LeftOut(*it) for name, it in of_all.items()}
        self._printed |= of_all.keys()

    def print_new(self, rows: exchange.RankStates) -> None:
        """Print one line about the new ones, unless rank 0 or the rank before this one has them too."""
        if not (new := [it for it in self._found if it not in self._printed]):
            return
        self._printed.update(new)
        rank = exchange.rank()
        for other in {0, rank - 1} if rank else ():
            new = [it for it in new if it not in (RankRow.of(rows[other]).left_out or ())]
        if new:
            names = listed([f"{it} ({self._found[it].what})" for it in new], SHOWN)
            verb, they, them = ("are", "they are", "them") if new[1:] else ("is", "it is", "it")
            launcher_link.log.warning(LINE, names, verb, f" on rank {rank}" * bool(rank), they, them)

    def names(self) -> str:
        """Return those of all ranks for people, first the ones that have changed. Empty: there are none."""
        found = self._elsewhere | self._found
        return listed(sorted(found, key=lambda name: not found[name].has_changed), SHOWN) if found else ""
