"""Bootstrap stores of a node whose own process has torch: a fresh one for each offer, never reused."""

from __future__ import annotations

from typing import Any

from torch.distributed import TCPStore

from rdzv.bare import bare_torch
from rdzv.node.processes.ports import StorePorts


class Stores:
    """The stores of one node, by offer."""

    def __init__(self, port_range: tuple[int, int] | None) -> None:
        self._range = port_range
        self._open: dict[str, tuple[int, Any]] = {}
        self._ports = StorePorts()

    def open(self, offer_id: str, address: str) -> int:
        """Serve a fresh store and return its port. `address`: the only one to listen on; empty: all. Blocks for some
        ms. Raises NoPort, RuntimeError."""
        with self._ports.listen(self._range, address) as listener:
            port: int = listener.getsockname()[1]
            store = bare_torch.serve(TCPStore, port, listener.detach())
        self._open[offer_id] = (port, store)
        return port

    def drop(self, offer_id: str) -> None:
        """Drop a store: its connections end, and its port is not reused for a while. No-op if the offer is unknown."""
        port, store = self._open.pop(offer_id, (0, None))
        if store is not None:
            self._ports.rest(port)

    def close(self) -> None:
        """Drop all stores."""
        self._open.clear()
