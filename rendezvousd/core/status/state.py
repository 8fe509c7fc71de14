"""What a job remembers only to report it to people."""

from __future__ import annotations

from msgspec import Struct

from rendezvousd.core.membership.node import Node


class Loss(Struct, frozen=True):
    """A node whose lease has expired."""

    node: Node
    why: str
    at: float
