"""Launchers whose tokens were refused lately. A job may be waiting for one of them."""

from __future__ import annotations

import time

import grpc

from rendezvousd.rpc.permissions import NO_TOKEN
from rendezvousd.v1 import rendezvous_pb2 as pb

ADDRESSES_MAX = 8
KEPT_S = 900.0  # a job waits until its join timeout, and can then still be read


class RefusedNodes:
    """The last refusal of each address."""

    def __init__(self) -> None:
        self._last: dict[str, tuple[str, float]] = {}  # the reason and the instant, oldest first

    def add(self, address: str, code: grpc.StatusCode, text: str) -> None:
        """Record a refusal. Its text is not kept, because it may name the token and the job of another team."""
        reason = "it has no token" if text == NO_TOKEN else "its token or certificate is not valid"
        if code is grpc.StatusCode.PERMISSION_DENIED:
            reason = "its token does not allow it to join its job"
        self._last.pop(address, None)
        self._last[address] = reason, time.monotonic()
        if len(self._last) > ADDRESSES_MAX:
            del self._last[next(iter(self._last))]

    def views(self) -> list[pb.RefusedNode]:
        """Return the refusals of the last KEPT_S, newest first."""
        now = time.monotonic()
        return [
            pb.RefusedNode(address=address, reason=reason, age_ms=int((now - at) * 1000))
            for address, (reason, at) in reversed(self._last.items())
            if now - at < KEPT_S
        ]
