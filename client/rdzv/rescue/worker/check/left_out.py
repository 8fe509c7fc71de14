"""Name the values that a training has changed, or may have, and that no rescue has."""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from rdzv.rescue.observer import LeftOut, spelled
from rdzv.rescue.worker import job, launcher_link
from rdzv.rescue.worker.saved_step import RankRow
from rdzv.state import exchange
from rendezvousd.common.text import listed

NAMES_MAX, SHOWN = 32, 8
LINE = "rdzv: %s %s not carried%s. After a failure, %s as the script makes %s, and the resume is checked%s"
MAY_STEP_ASIDE = ". If it differs, --rescue will step aside"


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
        return {name: tuple(it) for name, it in self._found.copy().items()} or None

    def resume(self, own: Mapping[str, Sequence[Any]], of_all: Mapping[str, Sequence[Any]]) -> None:
        """`own`: what this rank has saved. These names have been printed."""
        self._found = {name: LeftOut(*it) for name, it in own.items()} | self._found
        self._elsewhere = {name: LeftOut(*it) for name, it in of_all.items()}
        self._printed |= of_all.keys()

    def notice(self) -> int:
        """Return a checksum of the names that are not printed yet; see `Exchange.notice`."""
        return zlib.crc32("".join(sorted(self._new())).encode(errors="replace"))

    def _new(self) -> list[str]:
        return [name for name in list(self._found) if name not in self._printed]

    def print_new(self, rows: exchange.RankStates) -> None:
        """Print one line about the new ones, unless rank 0 or the rank before this one has them too.

        In a large job, the first rank with new ones prints them for all ranks that have the same.
        """
        new = self._new()
        if not new:
            return
        rank = exchange.rank()
        if isinstance(rows, exchange.PeerStates):
            if rows.notice is None or rows.notice[1] != self.notice():
                return
            self._printed.update(new)
            new = new if rows.notice[0] == rank else []
        else:
            sent = RankRow.of(rows[rank]).left_out or ()  # a loop may have gone on since
            new = [name for name in new if name in sent]
            self._printed.update(new)
            for other in {0, rank - 1} if rank else ():
                new = [name for name in new if name not in (RankRow.of(rows[other]).left_out or ())]
        if new:
            names = listed([f"{it} ({self._found[it].what})" for it in new], SHOWN)
            verb, they, them = ("are", "they are", "them") if new[1:] else ("is", "it is", "it")
            cost = "" if job.present().is_inexact else MAY_STEP_ASIDE
            launcher_link.log.warning(LINE, names, verb, f" on rank {rank}" * bool(rank), they, them, cost)

    def names(self) -> str:
        """Return those of all ranks for people, first the ones that have changed. Empty: there are none."""
        found = self._elsewhere | self._found
        return listed(sorted(found, key=lambda name: not found[name].has_changed), SHOWN) if found else ""


def merged(of_ranks: Iterable[Mapping[str, Sequence[Any]]]) -> dict[str, Sequence[Any]]:
    """Return a limited number of the stored values of all ranks, first the ones that have changed."""
    found = {name: value for stored in of_ranks for name, value in stored.items()}
    names = sorted(found, key=lambda name: not LeftOut(*found[name]).has_changed)
    return {name: found[name] for name in names[: 2 * NAMES_MAX]}
