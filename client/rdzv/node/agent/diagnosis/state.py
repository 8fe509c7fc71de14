"""The state of diagnosis."""

from __future__ import annotations

from msgspec import Struct

from rdzv.node.agent.facts import Surveyed
from rendezvousd.common.vitals import Alert


class DiagnosisState(Struct, frozen=True, kw_only=True):
    """The alerts that a node knows, the last hang check that it has answered, and what it reports of its host."""

    alerts: tuple[Alert, ...] = ()  # its own, until the daemon has them
    alerts_printed: tuple[Alert, ...] = ()
    hang_checked: tuple[str, int] = ("", 0)  # the round and number of the last check for which evidence was ordered
    survey: Surveyed = Surveyed(frozenset(), None)
