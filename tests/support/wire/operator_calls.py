"""Calls the operators' service."""

from __future__ import annotations

from typing import Any

import grpc

from rendezvousd.v1 import rendezvous_pb2 as pb


class Operator:
    """Makes the unary calls."""

    def __init__(self, channel: grpc.aio.Channel, endpoint: str = "") -> None:
        self.channel, self.endpoint = channel, endpoint

    async def get_daemon(self) -> pb.DaemonView:
        view: pb.DaemonView = await self.call("GetDaemon", pb.GetDaemonRequest(), pb.DaemonView, "Rendezvous")
        return view

    async def call(self, method: str, request: Any, reply: Any, service: str = "Operator") -> Any:
        stub = self.channel.unary_unary(
            f"/rendezvousd.v1.{service}/{method}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=reply.FromString,
        )
        return await stub(request, timeout=30)
