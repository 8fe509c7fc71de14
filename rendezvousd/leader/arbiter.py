"""An arbiter decides which daemon leads, and keeps its state: etcd, or a folder."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Protocol

from rendezvousd.backends.base import DurableBackend, DurableStores
from rendezvousd.common.hints import Hint


class Storage(Protocol):
    """The arbiter during one term. Calls wait while it is unavailable, and raise NotLeader if another daemon leads."""

    @property
    def backend(self) -> DurableBackend:
        """The records of jobs."""

    def check(self) -> None:
        """Return if this daemon certainly leads at this moment. Raises NotLeader."""

    def stores(self, name: str) -> DurableStores:
        """Return the records of one kind, one of STORES."""

    async def publish(self, hint: Hint) -> None:
        """Let clients find this daemon."""

    async def take_calls(self) -> list[str]:
        """Remove the calls of nodes that cannot reach a leader (hints.py), and return them."""

    async def retire(self, outcome: bytes, kept_s: float) -> None:
        """Remove all records, and keep `outcome` and the end in the last hint for at least `kept_s`. Nothing may be
        written afterwards."""

    async def outcome(self) -> tuple[bytes, float] | None:
        """Return what `retire` has kept, and how long ago that was by the arbiter's clock, in seconds."""

    async def drop_outcome(self) -> None:
        """Remove what `retire` has kept."""


STORES = ("stores", "history", "timelines", "formats", "tenure", "accounts")


class Arbiter(Protocol):
    """One candidate. Durations are in seconds."""

    daemon_id: str  # the same for all candidates; nodes treat them as one daemon
    ttl_s: float  # how long a silent leader keeps the lead
    takeover_s: float  # the longest time without a leader after one has died, if another candidate runs
    overlap_s: float  # how long an earlier leader may still answer nodes

    def term(self) -> AbstractAsyncContextManager[Storage]:
        """Campaign until elected, then lead in this scope. Raises NotLeader when the term has ended."""

    def leader(self) -> str:
        """Return the address of the leader, as last seen; empty: none, or unknown."""

    def trouble(self) -> str:
        """Return what is wrong with the arbiter; empty: nothing."""

    def revision(self) -> int:
        """Return a number that grows with the writes."""

    async def close(self) -> None: ...
