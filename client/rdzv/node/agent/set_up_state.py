"""The state of workers that are started without a round. rdzv.node.agent.late_seats changes it."""

from __future__ import annotations

from msgspec import Struct

from rendezvousd.common.model import LateSeat


class SetUp(Struct, frozen=True, kw_only=True):
    number: int = 0  # counts the starts
    uid: str = ""  # stands for the round in the facts about these workers; empty: there are none
    round: int = 0  # that ran at the last start
    is_stopping: bool = False
    failed: LateSeat | None = None  # until the daemon has used a restart for it
    is_off: bool = False  # the script cannot reach its loop without a round
