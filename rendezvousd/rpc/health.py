"""The service grpc.health.v1.

gRPC's own add-ons for health and reflection demand the newest protobuf, so installing them breaks other packages.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc

from rendezvousd.common.calls import OPERATOR, RENDEZVOUS, STORE
from rendezvousd.standard_pb.health_pb2 import HealthCheckRequest, HealthCheckResponse

HEALTH = "grpc.health.v1.Health"
LIVENESS = "liveness"


class HealthService:
    """All names are SERVING while this daemon leads, and LIVENESS always is."""

    def __init__(self) -> None:
        self._is_serving = False
        self._changed = asyncio.Event()

    def add_to(self, server: grpc.aio.Server) -> None:
        codecs = (HealthCheckRequest.FromString, HealthCheckResponse.SerializeToString)
        methods = {
            "Check": grpc.unary_unary_rpc_method_handler(self._check, *codecs),
            "Watch": grpc.unary_stream_rpc_method_handler(self._watch, *codecs),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(HEALTH, methods),))

    def set(self, *, serving: bool) -> None:
        self._is_serving = serving
        self._changed.set()
        self._changed = asyncio.Event()

    def _status(self, service: str) -> HealthCheckResponse:
        if service not in ("", RENDEZVOUS, OPERATOR, STORE, LIVENESS):
            return HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN)
        if self._is_serving or service == LIVENESS:
            return HealthCheckResponse(status=HealthCheckResponse.SERVING)
        return HealthCheckResponse(status=HealthCheckResponse.NOT_SERVING)

    async def _check(self, request: HealthCheckRequest, context: Any) -> HealthCheckResponse:
        reply = self._status(request.service)
        if reply.status == HealthCheckResponse.SERVICE_UNKNOWN:
            await context.abort(grpc.StatusCode.NOT_FOUND)
        return reply

    async def _watch(self, request: HealthCheckRequest, _context: Any) -> AsyncIterator[HealthCheckResponse]:
        sent = None
        while True:
            changed = self._changed  # before the reply, during which the status may change
            reply = self._status(request.service)
            if reply != sent:
                sent = reply
                yield reply
            await changed.wait()
