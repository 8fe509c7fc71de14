"""What a job remembers to recognise its own launchers."""

from __future__ import annotations

from msgspec import Struct

from rendezvousd.core.durability import InRecord, OnNodes
from rendezvousd.core.membership.command import Command


class JobIdentity(Struct, frozen=True, kw_only=True):
    """The values with which `instances.instance` compares a new launcher that has the job's run id."""

    submission: InRecord[str] = ""  # token of the submission that began the job; empty: none
    exclusive: InRecord[str] = ""  # token of the first node whose token is exclusive; empty: none
    command: OnNodes[Command | None] = None  # of the first node that reported one to this daemon
    users: InRecord[tuple[int, ...]] = ()  # the uids of its nodes on the daemon's host; see users.py
