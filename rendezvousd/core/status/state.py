"""What a job remembers only to report it to people."""

from __future__ import annotations

from msgspec import Struct

from rendezvousd.core.durability import Derived, InHistory, OnNodes, Transient
from rendezvousd.core.membership.node import Node
from rendezvousd.core.work import Reached


class LostNode(Struct, frozen=True):
    """A node whose lease has expired."""

    node: Node
    why: str
    at: float


class JobStatus(Struct, frozen=True, kw_only=True):
    """The progress and the losses of a job, and the launcher that notifies people of them."""

    age_s: Derived[float] = 0.0  # at `Job.began_at`, according to its history
    reached: OnNodes[Reached | None] = None  # in the last round that has made steps
    went_back: InHistory[str] = ""  # the last time that a round began before that step, for people
    went_back_round: InHistory[int] = 0
    went_back_steps: InHistory[tuple[int, int] | None] = None  # from which step, and to which
    not_resumed: OnNodes[tuple[int, str]] = (0, "")  # the last round that did not continue from a rescue, and why
    losses: Transient[tuple[LostNode, ...]] = ()  # the latest ones
    notifier: Transient[str] = ""  # its uid; see notifier.py
    notifier_flaws: Transient[tuple[int, ...]] = ()  # when it was chosen; empty: it is gone
    end_reporter: Transient[str] = ""  # uid of the notifier that reports that all nodes leave
