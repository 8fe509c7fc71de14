"""Every field of every message with extreme values, sent to a daemon that also serves a healthy job.

FUZZ=n in the environment adds n rounds of random values after the fixed ones (default 1).
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
from collections.abc import Iterator, MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1 import store_pb2 as store
from tests.support.daemon import daemon
from tests.support.etcd import until
from tests.support.slow import slow
from tests.support.wire.node import JOIN, WireNode, cast, healthy

ROUNDS = int(os.environ.get("FUZZ", "1"))
# How long a hostile stream continues unless it is refused. Meanwhile rounds are adopted, broken and formed.
HEARD_S = 0.5
AT_ONCE = 64  # hostile streams
CASES_A_DAEMON = 512  # each case leaves a job, and each tick of the daemon looks at all jobs
# With these options a daemon does at once what normally takes seconds.
QUICK = (
    "--recovery=0.1",
    "--recovery-max=0.2",
    "--last-call-timeout=0",
    "--last-call-max=0",
    "--reconnect-grace=0.1",
    "--offer-timeout=1",
)
# Any value of these is a fact, or is cut.
FREE = {"seq", "worker_group.failures.text", "worker_group.failures.kind", "leaving.reason", "spec.stop_grace_ms"}
FREE |= {"drain.reason", "drain.grace_ms", "stop_promise.refusal", "worker_group.failures.preceding"}
FREE |= {"paths.paths.port"}  # the nodes that receive it check it
FREE |= {"worker_group.assignment.scripts", "worker_group.assignment.alike_roles"}  # the daemon never reads them
# People see these, and they decide no more than which worker or option is named.
CUT = ("progress.", "tally.", "health.", "work.", "startup.", "worker_group.hang.", "spec.version", "spec.options")
CUT += ("description.",)
SERVICES = {
    service.full_name: service
    for file in (pb.DESCRIPTOR, store.DESCRIPTOR)
    for service in file.services_by_name.values()
}
LONG = "\N{SNOWMAN}" * 100_000  # in a field it is three times as many bytes


def edges(bits: int, *, signed: bool) -> list[int]:
    top = 2 ** (bits - signed)
    low = [-top, -1] if signed else []
    return [*low, 1, top // 2, top - 1, *(n for n in (40_000, 2**31, 2**53 + 1) if n < top)]


VALUES: dict[int, list[Any]] = {
    FieldDescriptor.TYPE_DOUBLE: (-1.0, float("inf"), float("nan")),
    FieldDescriptor.TYPE_BOOL: [True],
    FieldDescriptor.TYPE_STRING: ["x" * 300, LONG, "a/../b\n\0\x1b[31m", "\U0010ffff"],
    FieldDescriptor.TYPE_BYTES: [b"\xff" * 70, b"\0" * 300_000],
    FieldDescriptor.TYPE_ENUM: [1, 2, 17, 2**31 - 1, -1],
    FieldDescriptor.TYPE_UINT32: edges(32, signed=False),
    FieldDescriptor.TYPE_FIXED32: edges(32, signed=False),
    FieldDescriptor.TYPE_INT32: edges(32, signed=True),
    FieldDescriptor.TYPE_SINT32: edges(32, signed=True),
    FieldDescriptor.TYPE_UINT64: edges(64, signed=False),
    FieldDescriptor.TYPE_FIXED64: edges(64, signed=False),
    FieldDescriptor.TYPE_INT64: edges(64, signed=True),
    FieldDescriptor.TYPE_SINT64: edges(64, signed=True),
}


def paths(message: Any, depth: int = 0) -> Iterator[tuple[FieldDescriptor, ...]]:
    """Return the path to every field in a message that holds a value, including nested messages."""
    for field in message.fields:
        if field.type == FieldDescriptor.TYPE_MESSAGE:
            if depth < 5:
                yield from ((field, *rest) for rest in paths(field.message_type, depth + 1))
        else:
            yield (field,)


def put(message: Any, path: tuple[FieldDescriptor, ...], value: Any) -> None:
    *way, field = path
    for step in way:
        inner = getattr(message, step.name)
        if isinstance(inner, MutableMapping):
            other = "text" if step.message_type.fields_by_name["value"].type == FieldDescriptor.TYPE_STRING else True
            inner.update({value: other} if field.name == "key" else {"fact": value})
            return
        if step.is_repeated:
            message = inner[0] if inner else inner.add()
        else:
            inner.SetInParent()
            message = inner
    if field.is_repeated:
        getattr(message, field.name).append(value)
    else:
        setattr(message, field.name, value)


def name(path: tuple[FieldDescriptor, ...]) -> str:
    return ".".join(field.name for field in path)


def sound_state(number: int, kind: str) -> pb.NodeReport:
    """Return a node's message in which the daemon reads most fields."""
    state = pb.NodeReport(run_id=f"bad {number}", node_uid=f"u{number}", node_name="n", stream_no=1, seq=1)
    state.spec.CopyFrom(pb.Spec(min_nodes=1, max_nodes=4, slots=1, max_restarts=3, stop_grace_ms=1000))
    if kind == "worker_group":
        assignment = pb.Assigned(round=7, round_uid="r", group_rank=1, group_size=3, slots=1, world_size=3)
        assignment.master_addr, assignment.master_port, assignment.master_offer_id = "h", 1, "o"
        state.worker_group.CopyFrom(pb.WorkerGroupStatus(assignment=assignment, phase=pb.RUNNING, alive=1))
        state.worker_group.failures.append(pb.Failure(rank=1, exit_code=1))
        state.watermark.CopyFrom(pb.JobWatermark(job_uid=f"j{number}", round=7, round_uid="r", group_size=3))
        state.resumed = True
    else:
        state.offer.CopyFrom(pb.Offer(offer_id="o", address="h", port=1))
    return state


def sound(kind: type[Message], method: str, run_id: str) -> Any:
    """Return a request of this kind that a daemon would read."""
    message: Any = kind()
    fields = kind.DESCRIPTOR.fields_by_name
    if "run_id" in fields:
        message.run_id = run_id
    if "scope" in fields:
        message.scope.run_id = run_id
    if "timeout_ms" in fields:
        message.timeout_ms = 1
    return message


async def join(channel: grpc.aio.Channel, state: pb.NodeReport) -> tuple[list[pb.DesiredState], str]:
    """Send this message on a stream, and continue with it. Return the replies, and the reason of a refusal."""
    call = channel.stream_stream(
        JOIN, request_serializer=pb.NodeReport.SerializeToString, response_deserializer=pb.DesiredState.FromString
    )()
    places: list[pb.DesiredState] = []
    refused = ""

    async def read() -> None:
        nonlocal refused
        try:
            async for desired_state in call:
                places.append(desired_state)  # noqa: PERF401 -- those that came count when it is cancelled
        except grpc.aio.AioRpcError as error:
            refused = f"{error.code().name}: {error.details()}"

    reader = asyncio.create_task(read())
    with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
        await call.write(state)
        await until(lambda: bool(places) or reader.done())  # a busy daemon needs longer than HEARD_S to reply
        for beat in range(3):
            await asyncio.wait([reader], timeout=HEARD_S / 3)
            if reader.done():
                break
            state.seq = (state.seq + 1) % 2**64
            if beat == 1 and state.HasField("worker_group"):  # it stops, so that another round may follow
                state.worker_group.phase, state.worker_group.alive = pb.STOPPED, 0
                state.offer.CopyFrom(pb.Offer(offer_id="o", after_round_uid="r", address="h", port=1))
            await call.write(state)
    call.cancel()
    reader.cancel()
    with suppress(asyncio.CancelledError):
        await reader
    return places, refused


async def ask(channel: grpc.aio.Channel, service: str, method: Any, request: Any) -> None:
    """Make a call, and accept any reply except that of a bug."""
    reply = getattr(pb, method.output_type.name, None) or getattr(store, method.output_type.name)
    make = channel.unary_stream if method.server_streaming else channel.unary_unary
    call = make(
        f"/{service}/{method.name}",
        request_serializer=type(request).SerializeToString,
        response_deserializer=reply.FromString,
    )(request, timeout=20)
    try:
        if method.server_streaming:
            async for _ in call:
                call.cancel()
        else:
            await call
    except grpc.aio.AioRpcError as error:
        if error.code() is grpc.StatusCode.UNKNOWN:
            raise AssertionError(f"{method.name}({str(request)[:300]}): {error.details()}") from error
    except asyncio.CancelledError:
        if not call.cancelled():
            raise


async def close(channel: grpc.aio.Channel, run_id: str) -> None:
    """End a job, if it exists, so that abandoned jobs do not pile up in the daemon."""
    method = SERVICES["rendezvousd.v1.Operator"].methods_by_name["Close"]
    await ask(channel, "rendezvousd.v1.Operator", method, pb.CloseRequest(run_id=run_id))


@pytest.mark.parametrize("of_others", ["worker_group", slow("offer")])
def test_no_field_of_a_report_harms_another_job(tmp_path: Path, of_others: str) -> None:
    """A report has a worker group or an offer. `of_others` chooses one when the field belongs to neither."""
    cases = [
        (path, value, path[0].name if path[0].name in ("worker_group", "offer") else of_others)
        for path in paths(pb.NodeReport.DESCRIPTOR)
        for value in VALUES[path[-1].type]
    ]
    draw = random.Random(1)
    for _ in range(200 * (ROUNDS - 1)):
        path, _, kind = draw.choice(cases)
        cases.append((path, draw.choice(VALUES[path[-1].type]), kind))
    assignment: dict[str, int] = {}
    accepted: list[str] = []

    async def hostile(channel: grpc.aio.Channel, numbered: Iterator[tuple[int, Any]]) -> None:
        abandoned = ""
        for number, (path, value, kind) in numbered:
            state = sound_state(number, kind)
            put(state, path, value)
            places, refused = await join(channel, state)
            if abandoned:  # the last job has meanwhile lost its node
                await close(channel, abandoned)
            abandoned = f"bad {number}"
            assignment[name(path)] = assignment.get(name(path), 0) + len(places)
            field = path[0] if path[0].name in ("peers", "paths") else path[-1]  # the whole message has a limit
            by_name = refused.startswith("INVALID_ARGUMENT") and field.name in refused
            free = name(path) in FREE or name(path).startswith(CUT)
            if value in (LONG, 2**32 - 1, 2**64 - 1) and not free and not by_name:
                accepted.append(f"{name(path)} = {str(value)[:40]}: {refused}")

    async def story(endpoint: str, numbered: Iterator[tuple[int, Any]]) -> None:
        async with cast(endpoint) as make, grpc.aio.insecure_channel(endpoint) as channel, healthy(make):
            await asyncio.gather(*(hostile(channel, numbered) for _ in range(AT_ONCE)))
            methods = SERVICES["rendezvousd.v1.Operator"].methods_by_name
            await ask(channel, "rendezvousd.v1.Operator", methods["ListJobs"], pb.ListJobsRequest())

    for first in range(0, len(cases), CASES_A_DAEMON):
        with daemon(tmp_path, *QUICK) as served:
            asyncio.run(story(served.endpoint, enumerate(cases[first : first + CASES_A_DAEMON], first)))
            assert served.process.poll() is None
        assert "Traceback" not in served.text(), served.text()[-4000:]
    assert not accepted
    assert sum(assignment.values()) > len(cases) / 4, "the daemon has read few of them"


def test_no_field_of_an_operator_request_harms_a_job(tmp_path: Path) -> None:
    calls = [
        (service, method)
        for service, found in SERVICES.items()
        for method in found.methods
        if not method.client_streaming
    ]
    draw = random.Random(2)

    def requests() -> Iterator[tuple[str, Any, Any]]:
        for service, method in calls:
            kind = getattr(pb, method.input_type.name, None) or getattr(store, method.input_type.name)
            for path in paths(method.input_type):
                values = list(VALUES[path[-1].type])
                values += [draw.choice(values) for _ in range(ROUNDS - 1)]
                for value, run_id in itertools.product(values, ("none", "other")):
                    request = sound(kind, method.name, run_id)
                    put(request, path, value)
                    if getattr(request, "run_id", "") != "well":
                        yield service, method, request

    async def hostile(channel: grpc.aio.Channel, some: Iterator[tuple[str, Any, Any]]) -> None:
        for service, method, request in some:
            await ask(channel, service, method, request)

    async def story(endpoint: str) -> None:
        async with cast(endpoint) as make, grpc.aio.insecure_channel(endpoint) as channel, healthy(make):
            other: WireNode = make("other", "c", "1")
            await other.open()
            await other.offer(after="")
            await other.assigned()
            some = requests()
            await asyncio.gather(*(hostile(channel, some) for _ in range(AT_ONCE)))

    with daemon(tmp_path) as served:
        asyncio.run(story(served.endpoint))
        assert served.process.poll() is None
    assert "Traceback" not in served.text(), served.text()[-4000:]
