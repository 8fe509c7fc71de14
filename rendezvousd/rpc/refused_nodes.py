"""Launchers whose tokens were refused lately. A job may be waiting for one of them."""

from __future__ import annotations

import time
from typing import NamedTuple

import grpc

from rendezvousd.rpc.permissions import NO_TOKEN
from rendezvousd.v1 import rendezvous_pb2 as pb

ADDRESSES_MAX = 8
KEPT_S = 900.0  # a job waits until its join timeout, and can then still be read


class _Refusal(NamedTuple):
    reason: str
    at: float
    run_id: str | None  # None: the launcher was refused before it named its job


class RefusedNodes:
    """The last refusal of each address."""

    def __init__(self) -> None:
        self._last: dict[str, _Refusal] = {}  # oldest first

    def add(self, address: str, code: grpc.StatusCode, text: str, run_id: str | None) -> None:
        """Record a refusal. Its text is not kept, because it may name the token and the job of another team."""
        reason = "it has no token" if text == NO_TOKEN else "its token or certificate is not valid"
        if code is grpc.StatusCode.PERMISSION_DENIED:
            reason = "its token does not allow it to join its job"
        self._last.pop(address, None)
        self._last[address] = _Refusal(reason, time.monotonic(), run_id)
        if len(self._last) > ADDRESSES_MAX:
            del self._last[next(iter(self._last))]

    def overcome(self, address: str, run_id: str) -> None:
        """Note that a launcher at this address may join this job. A refusal for another job stays."""
        if address in self._last and self._last[address].run_id in (None, run_id):
            del self._last[address]

    def views(self) -> list[pb.RefusedNode]:
        """Return the refusals of the last KEPT_S, newest first."""
        now = time.monotonic()
        return [
            pb.RefusedNode(address=address, reason=reason, age_ms=int((now - at) * 1000))
            for address, (reason, at, _) in reversed(self._last.items())
            if now - at < KEPT_S
        ]
