"""The state of diagnosis."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from rdzv.node.agent.facts import Surveyed
from rendezvousd.common.vitals import Alert


class DiagnosisState(Struct, frozen=True, kw_only=True):
    """The alerts that a node knows, and its part in the daemon's checks for hangs and for a split network."""

    alerts: tuple[Alert, ...] = ()  # its own, until the daemon has them
    alerts_printed: tuple[Alert, ...] = ()
    hang_checked: tuple[str, int] = ("", 0)  # the round and number of the last check for which evidence was ordered
    survey: Surveyed = Surveyed(frozenset(), None)
    reached: Mapping[str, bool] = field(default_factory=dict)  # as in NodeReport
    reaching: frozenset[str] = frozenset()  # offer ids with an open attempt
