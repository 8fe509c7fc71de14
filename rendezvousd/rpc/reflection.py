"""The reflection service, from which grpcurl and similar tools read the daemon's services and messages."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator
from typing import Any

import grpc
from google.protobuf import text_format
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool

from rendezvousd.common.calls import OPERATOR, RENDEZVOUS, STORE
from rendezvousd.rpc.health import HEALTH
from rendezvousd.standard_pb import health_pb2
from rendezvousd.standard_pb import reflection_pb2 as pb
from rendezvousd.v1 import rendezvous_pb2, store_pb2

VERSIONS = ("v1alpha", "v1")  # they have the same messages
REFLECTIONS = [f"grpc.reflection.{version}.ServerReflection" for version in VERSIONS]
SERVICES = sorted((RENDEZVOUS, OPERATOR, STORE, HEALTH, *REFLECTIONS))
_OUR_PREFIX = "rendezvousd.standard_pb."


def add_reflection(server: grpc.aio.Server) -> None:
    codecs = (pb.ServerReflectionRequest.FromString, pb.ServerReflectionResponse.SerializeToString)
    methods = {"ServerReflectionInfo": grpc.stream_stream_rpc_method_handler(_serve, *codecs)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(name, methods) for name in REFLECTIONS])


async def _serve(
    requests: AsyncIterator[pb.ServerReflectionRequest], _context: Any
) -> AsyncIterator[pb.ServerReflectionResponse]:
    async for request in requests:
        reply = pb.ServerReflectionResponse(original_request=request)
        try:
            _answer(request, reply)
        except KeyError:
            reply.error_response.error_code = grpc.StatusCode.NOT_FOUND.value[0]
            reply.error_response.error_message = "not found"
        yield reply


def _answer(request: pb.ServerReflectionRequest, reply: pb.ServerReflectionResponse) -> None:
    """Fill the reply. Raises KeyError for an unknown name. No message of the daemon has extensions."""
    match request.WhichOneof("message_request"):
        case "list_services":
            reply.list_services_response.service.extend(pb.ServiceResponse(name=name) for name in SERVICES)
        case "file_by_filename":
            file = _pool().FindFileByName(request.file_by_filename)
            reply.file_descriptor_response.file_descriptor_proto.extend(_with_imports(file))
        case "file_containing_symbol":
            file = _file_of(request.file_containing_symbol)
            reply.file_descriptor_response.file_descriptor_proto.extend(_with_imports(file))
        case "all_extension_numbers_of_type":
            message = _pool().FindMessageTypeByName(request.all_extension_numbers_of_type)
            reply.all_extension_numbers_response.base_type_name = message.full_name
        case unknown:
            raise KeyError(unknown)


def _file_of(symbol: str) -> Any:
    """Raises KeyError. The pool's own search leaves out methods."""
    service, _, method = symbol.rpartition(".")
    if service in SERVICES:
        return _pool().FindServiceByName(service).methods_by_name[method].containing_service.file
    return _pool().FindFileContainingSymbol(symbol)


def _with_imports(file: Any) -> list[bytes]:
    """Return a file and all that it imports, each before its own imports."""
    return [file.serialized_pb, *(found for imported in file.dependencies for found in _with_imports(imported))]


@functools.cache
def _pool() -> Any:
    """Return the daemon's files, in which gRPC's own services have their standard names."""
    pool: Any = DescriptorPool()
    for module in (rendezvous_pb2, store_pb2):
        for file in reversed(_with_imports(module.DESCRIPTOR)):
            pool.AddSerializedFile(file)
    pool.Add(_standard_file(health_pb2))
    for version in VERSIONS:
        standard = _standard_file(pb, version)
        standard.name = f"grpc/reflection/{version}/reflection.proto"
        pool.Add(standard)
    return pool


def _standard_file(module: Any, version: str = "") -> FileDescriptorProto:
    text = text_format.MessageToString(FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb))
    return text_format.Parse(text.replace(_OUR_PREFIX, "").replace(VERSIONS[0], version), FileDescriptorProto())
