"""Health and reflection, as gRPC's own clients see them. This process has loaded the official add-ons too."""

import asyncio

import grpc
import pytest
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

from rendezvousd.rpc.health import HealthService
from rendezvousd.rpc.reflection import add_reflection

Reply = health_pb2.HealthCheckResponse


def play(scene):
    async def serve():
        server, health = grpc.aio.server(), HealthService()
        health.add_to(server)
        add_reflection(server)
        endpoint = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        try:
            await scene(endpoint, health)
        finally:
            await server.stop(None)

    asyncio.run(serve())


def test_a_watcher_gets_each_change_once():
    async def scene(endpoint, health):
        async with grpc.aio.insecure_channel(endpoint) as channel:
            stub = health_pb2_grpc.HealthStub(channel)
            watch = stub.Watch(health_pb2.HealthCheckRequest())
            assert (await watch.read()).status == Reply.NOT_SERVING
            assert (await stub.Check(health_pb2.HealthCheckRequest(service="liveness"))).status == Reply.SERVING
            health.set(serving=False)
            health.set(serving=True)
            assert (await watch.read()).status == Reply.SERVING
            health.set(serving=False)
            assert (await watch.read()).status == Reply.NOT_SERVING
            watch.cancel()

    play(scene)


def test_an_unknown_service_is_not_found():
    async def scene(endpoint, _):
        async with grpc.aio.insecure_channel(endpoint) as channel:
            stub, request = health_pb2_grpc.HealthStub(channel), health_pb2.HealthCheckRequest(service="other")
            with pytest.raises(grpc.RpcError) as raised:
                await stub.Check(request)
            assert raised.value.code() == grpc.StatusCode.NOT_FOUND
            watch = stub.Watch(request)
            assert (await watch.read()).status == Reply.SERVICE_UNKNOWN
            watch.cancel()

    play(scene)


def test_reflection_describes_each_service_by_its_standard_name():
    def read(endpoint):
        with grpc.insecure_channel(endpoint) as channel:
            database = ProtoReflectionDescriptorDatabase(channel)
            pool = DescriptorPool(database)
            services = {name: pool.FindServiceByName(name) for name in database.get_services()}
            with pytest.raises(KeyError):
                pool.FindServiceByName("other.Service")
        assert len(services) == 6
        check = services["grpc.health.v1.Health"].methods_by_name["Check"]
        assert check.input_type.full_name == "grpc.health.v1.HealthCheckRequest"
        assert "GetJob" in services["rendezvousd.v1.Operator"].methods_by_name

    play(lambda endpoint, _: asyncio.get_running_loop().run_in_executor(None, read, endpoint))


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
def test_reflection_finds_a_method(version):
    def read(endpoint):
        symbols = ("rendezvousd.v1.Operator.GetJob", f"grpc.reflection.{version}.ServerReflection")
        asked = (*symbols, "rendezvousd.v1.Operator.Nothing")
        with grpc.insecure_channel(endpoint) as channel:
            call = channel.stream_stream(
                f"/{symbols[1]}/ServerReflectionInfo",
                ServerReflectionRequest.SerializeToString,
                ServerReflectionResponse.FromString,
            )
            replies = list(call(ServerReflectionRequest(file_containing_symbol=symbol) for symbol in asked))
        assert [reply.HasField("file_descriptor_response") for reply in replies] == [True, True, False]

    play(lambda endpoint, _: asyncio.get_running_loop().run_in_executor(None, read, endpoint))
