"""The store in which torch's agents exchange their workers' ranks and their end.

The daemon has assigned the ranks and knows which nodes have finished. So this store is local to the node, and returns
what such an exchange would produce. Nodes of rdzvrun take no part in the exchange, and can therefore be in the same
world. All other keys stay on this node.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from torch.distributed import DistStoreError, HashStore
from torch.distributed.elastic.rendezvous import RendezvousStateError

from rdzv.node.agent.model import Assignment
from rdzv.torchrun.exits import failed
from rdzv.torchrun.thread import Node
from rendezvousd.common.exit_codes import USAGE

ROLE_INFO = "torchelastic/role_info/"  # + group rank: information about a node's agent; written by each agent
# + group rank: the ranks of its workers; computed by the agent of group rank 0
ASSIGNED = "torchelastic/assigned_ranks/"
DONE = "torchelastic/agent/terminal_state/num_members"  # incremented by each agent whose workers have succeeded
ALL_DONE = "torchelastic/agent/terminal_state/last_member"  # each of these agents waits for it


class AgentStore(HashStore):  # type: ignore[misc]  # torch is not typed here
    """The store of one round on one node."""

    def __init__(self, node: Node, seat: Assignment, role: str) -> None:
        super().__init__()
        self._node, self._seat, self._role = node, seat, role

    def set(self, key: str, value: str | bytes) -> None:
        """Set a value. Raises RendezvousStateError if the agent's workers differ from what was reported to the
        daemon."""
        if key == f"{ROLE_INFO}{self._seat.group_rank}":
            self._check(json.loads(value))
        super().set(key, value)

    def get(self, key: str) -> bytes:
        """Return the value. For this node's ranks it is the daemon's assignment."""
        if key == f"{ASSIGNED}{self._seat.group_rank}":
            seat = self._seat
            return json.dumps([seat.first_rank, seat.world_size, seat.role_first_rank, seat.role_world_size]).encode()
        if key == ALL_DONE:  # older agents wait for it with get
            self.wait([key])
            return b""
        value: bytes = super().get(key)
        return value

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        """Return the values. Those of other agents are unknown, but the agent does not use the result."""
        mine = f"{ROLE_INFO}{self._seat.group_rank}"
        wanted = [mine if key.startswith(ROLE_INFO) else key for key in keys]
        values: list[bytes] = super().multi_get(wanted)
        return values

    def add(self, key: str, amount: int) -> int:
        """Return the new sum. If the agent counts itself as finished, report it to the daemon."""
        if key == DONE:
            self._node.succeeded()
        total: int = super().add(key, amount)
        return total

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        """Return when the keys exist. The daemon decides when all nodes have finished, or the others continue without
        this one."""
        limit = self.timeout if timeout is None else timeout
        if ALL_DONE not in keys:
            super().wait(keys, limit)
        elif not self._node.wait_for_others(limit.total_seconds()):
            raise DistStoreError(f"other nodes of the job still run after {limit.total_seconds():g} s")

    def _check(self, info: Any) -> None:
        reported = self._seat.slots
        if info["local_world_size"] != reported:
            raise failed(
                RendezvousStateError(
                    f"this node reported {reported} workers, but has {info['local_world_size']}: "
                    f"give --rdzv-conf slots={info['local_world_size']}"
                ),
                USAGE,
            )
        if info["role"] != self._role:
            raise failed(
                RendezvousStateError(
                    f"this node reported the role {self._role}, but has {info['role']}: "
                    f"give --rdzv-conf role={info['role']}"
                ),
                USAGE,
            )
