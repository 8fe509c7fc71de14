"""As much of grpcurl as the documentation uses, since it is no Python package: lists services and calls a method, both
by the server's reflection. A job that does not exist yet is waited for."""

from __future__ import annotations

import json
import sys
import time

import grpc
from google.protobuf import json_format
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

LIMIT_S = 120.0


def main(arguments: list[str]) -> None:
    arguments.remove("-plaintext")
    request = arguments.pop(arguments.index("-d") + 1) if "-d" in arguments else "{}"
    address, method = [argument for argument in arguments if argument != "-d"]
    with grpc.insecure_channel(address) as channel:
        database = ProtoReflectionDescriptorDatabase(channel)
        if method == "list":
            print("\n".join(database.get_services()))
            return
        service, _, name = method.partition("/")
        found = DescriptorPool(database).FindServiceByName(service).FindMethodByName(name)
        call = channel.unary_unary(
            f"/{method}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=GetMessageClass(found.output_type).FromString,
        )
        message = json_format.ParseDict(json.loads(request), GetMessageClass(found.input_type)())
        give_up_at = time.monotonic() + LIMIT_S
        while True:
            try:
                reply = call(message)
            except grpc.RpcError as error:
                if error.code() is not grpc.StatusCode.NOT_FOUND or time.monotonic() > give_up_at:
                    raise
                time.sleep(0.05)
            else:
                print(json_format.MessageToJson(reply))
                return


if __name__ == "__main__":
    main(sys.argv[1:])
