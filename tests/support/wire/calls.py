"""Call any method of a daemon by its name."""

from __future__ import annotations

import grpc
from google.protobuf.message_factory import GetMessageClass

from rendezvousd.v1 import rendezvous_pb2, store_pb2

SERVICES = {**rendezvous_pb2.DESCRIPTOR.services_by_name, **store_pb2.DESCRIPTOR.services_by_name}


def call(endpoint, method, *, secret="", within_s=60, **fields):
    """Return the reply of "Service/Method", or the first one of a stream. Raises grpc.RpcError."""
    service, name = method.split("/")
    described = SERVICES[service].methods_by_name[name]
    request, reply = GetMessageClass(described.input_type), GetMessageClass(described.output_type)
    metadata = (("authorization", f"Bearer {secret}"),) if secret else ()
    with grpc.insecure_channel(endpoint) as channel:
        kind = channel.unary_stream if name.startswith("Watch") else channel.unary_unary
        stub = kind(f"/rendezvousd.v1.{method}", request.SerializeToString, reply.FromString)
        found = stub(request(**fields), timeout=within_s, metadata=metadata)
        return next(found) if name.startswith("Watch") else found


def status(endpoint, method, **fields):
    """Return the name of the call's status code."""
    try:
        call(endpoint, method, **fields)
    except grpc.RpcError as error:
        return error.code().name
    return "OK"
