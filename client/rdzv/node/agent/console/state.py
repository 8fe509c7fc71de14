"""What a node has printed, so that it repeats no line."""

from __future__ import annotations

from msgspec import Struct


class Printed(Struct, frozen=True, kw_only=True):
    """The last lines of each kind that the console has got, and whether the node is a spare that prints fewer."""

    cause: tuple[str, str] = ("", "")  # the round, and the cause of its end that was printed last
    warned: frozenset[str] = frozenset()  # warnings that came with the last round, not repeated for the next one
    mixed_jobs: str = ""  # the last warning that nodes of different jobs may have shared a round
    went_back: str = ""
    awaits_save: str = ""
    stands_by: bool = False  # it has been a spare since its last seat. This lasts between the rounds of the others
