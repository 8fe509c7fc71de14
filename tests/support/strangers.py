"""Clients that send nonsense, too much, nothing, or what they must not, as a stranger at the port would.

python -m tests.support.strangers HOST:PORT SECONDS    all of them at once; prints how often each has tried

Their token is in RENDEZVOUSD_TOKEN. It is for jobs with ids `mine-*` only, and there is a job `well` of others.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import resource
import ssl
import struct
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Any

import grpc

from rendezvousd.common import aio
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1 import store_pb2

JOIN = "/rendezvousd.v1.Rendezvous/Join"
LIST = "/rendezvousd.v1.Operator/ListJobs"
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
SETTINGS = bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
HUGE_FRAME = struct.pack(">I", 0xFFFFFF)[1:] + bytes([0, 0, 0, 0, 0, 1])  # DATA on stream 1
METHODS = [
    f"/{service.full_name}/{method.name}"
    for file in (pb.DESCRIPTOR, store_pb2.DESCRIPTOR)
    for service in file.services_by_name.values()
    for method in service.methods
]
MINE = b"\x0a\x06mine-1"  # the first field of most requests: run_id
# What random messages begin with, so that some of them are read further than the run id.
BEGINNINGS = (b"", MINE, bytes([10, len(MINE)]) + MINE)  # the last one: the scope of a store
OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1), ("grpc.max_send_message_length", -1)]
CONNECTIONS = 4  # gRPC connections of all strangers of one kind


class Target:
    """The daemon, and how often strangers have tried. `secret`: a token for their own jobs; empty: none."""

    def __init__(self, endpoint: str, secret: str = "", node_uid: str = "") -> None:
        self.endpoint, self.secret = endpoint, secret
        self.node_uid = node_uid or "uid"  # of a node of others
        self.tries: Counter[str] = Counter()
        self.replies: Counter[str] = Counter()  # status codes of calls
        self.seed = int(os.environ.get("SEED") or 1)
        self.random = random.Random(self.seed)
        self._channels: list[grpc.aio.Channel] = []
        self._next = 0

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        return (("authorization", f"Bearer {self.secret}"),) if self.secret else ()

    def channel(self) -> grpc.aio.Channel:
        if len(self._channels) < CONNECTIONS:
            self._channels.append(grpc.aio.insecure_channel(self.endpoint, options=OPTIONS))
        self._next += 1
        return self._channels[self._next % len(self._channels)]

    def number(self) -> int:
        self._next += 1
        return self._next

    async def close(self) -> None:
        for channel in self._channels:
            await channel.close()


Stranger = Callable[[Target], Awaitable[None]]  # tries once


async def _send(target: Target, *parts: bytes, pause_s: float = 0.0, stay: bool = False) -> None:
    """Send bytes over a new connection, and wait for its end. `stay`: for as long as the daemon permits."""
    host, _, port = target.endpoint.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        for part in parts:
            writer.write(part)
            await writer.drain()
            await asyncio.sleep(pause_s)
        with contextlib.suppress(TimeoutError):
            async with aio.timeout(None if stay else 1.0):
                while await reader.read(1 << 16):
                    pass
    finally:
        writer.transport.abort()


async def _call(target: Target, method: str, request: bytes, metadata: Iterable[tuple[str, str]]) -> None:
    try:
        await target.channel().unary_unary(method)(request, metadata=tuple(metadata), timeout=10)
    except grpc.aio.AioRpcError as error:
        target.replies[error.code().name] += 1


async def _join(target: Target, run_id: str, node_uid: str, *, stay: bool = False) -> None:
    """Join a job, and leave without a word."""
    report = pb.NodeReport(run_id=run_id, node_uid=node_uid, node_name=f"n{node_uid}", stream_no=2**31, seq=1)
    report.spec.CopyFrom(pb.Spec(min_nodes=1, max_nodes=10_000, slots=1))
    call = target.channel().stream_stream(JOIN)(metadata=target.metadata)
    try:
        await call.write(report.SerializeToString())
        await call.read()
        if stay:
            await call.read()
    except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
        with contextlib.suppress(asyncio.CancelledError):
            target.replies[(await call.code()).name] += 1
    finally:
        call.cancel()


async def garbage(target: Target) -> None:
    await _send(target, os.urandom(4096))


async def http_1(target: Target) -> None:
    await _send(target, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")


async def tls(target: Target) -> None:
    """Begin TLS."""
    sent = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), sent, server_hostname="x").do_handshake()
    await _send(target, sent.read())


async def plain(target: Target) -> None:
    """Begin HTTP/2 without TLS, and make a call."""
    await _send(target, PREFACE + SETTINGS)


async def slow_bytes(target: Target) -> None:
    """Send one byte at a time."""
    await _send(target, *(bytes([byte]) for byte in PREFACE + SETTINGS), pause_s=0.5, stay=True)


async def silent_connection(target: Target) -> None:
    await _send(target, stay=True)


async def idle_connection(target: Target) -> None:
    """Open HTTP/2 correctly, and make no call."""
    await _send(target, PREFACE + SETTINGS, stay=True)


async def huge_frame(target: Target) -> None:
    await _send(target, PREFACE + SETTINGS + HUGE_FRAME, *(bytes(1 << 16) for _ in range(64)))


async def random_frames(target: Target) -> None:
    """Send valid HTTP/2 frames that make no sense together."""
    draw, frames = target.random, []
    for _ in range(50):
        body = draw.randbytes(draw.choice((0, 4, 5, 8, 100)))
        head = struct.pack(">I", len(body))[1:] + bytes([draw.randrange(11), draw.randrange(256)])
        frames.append(head + struct.pack(">I", draw.randrange(8)) + body)
    await _send(target, PREFACE + SETTINGS, *frames)


async def random_messages(target: Target) -> None:
    """Call any method with bytes that are no request."""
    draw = target.random
    message = draw.choice(BEGINNINGS) + draw.randbytes(draw.randrange(100))
    await _call(target, draw.choice(METHODS), message, target.metadata)


async def huge_headers(target: Target) -> None:
    await _call(target, LIST, b"", [("x", "y" * 100_000)])


async def huge_message(target: Target) -> None:
    await _call(target, LIST, bytes(2 << 20), target.metadata)


async def wrong_token(target: Target) -> None:
    await _call(target, LIST, b"", [("authorization", f"Bearer {os.urandom(16).hex()}")])


async def open_call(target: Target) -> None:
    """Make a call, and never send its request."""
    call = target.channel().stream_stream(JOIN)(metadata=target.metadata)
    try:
        await call.read()
    except grpc.aio.AioRpcError as error:
        target.replies[error.code().name] += 1
    finally:
        call.cancel()


async def job_of_others(target: Target) -> None:
    await _join(target, "well", str(target.number()))


async def node_uid_of_others(target: Target) -> None:
    """Use the identity of a node of another job."""
    await _join(target, "mine-1", target.node_uid)


async def many_jobs(target: Target) -> None:
    await _join(target, f"mine-{target.number()}", "a")


async def many_nodes(target: Target) -> None:
    await _join(target, "mine-1", str(target.number()), stay=True)


async def deaf_watcher(target: Target) -> None:
    """Let the daemon send events, and read none. Further nodes cause them."""
    request = pb.WatchEventsRequest(run_id="mine-1", follow=True).SerializeToString()
    call = target.channel().unary_stream("/rendezvousd.v1.Operator/WatchEvents")(request, metadata=target.metadata)
    try:
        for _ in range(100):
            await _join(target, "mine-1", str(target.number()))
    finally:
        call.cancel()


# name: the stranger, and how many of them there are at once
STRANGERS: dict[str, tuple[Stranger, int]] = {
    "garbage": (garbage, 8),
    "HTTP/1": (http_1, 8),
    "TLS to a plain port": (tls, 8),
    "plain connections": (plain, 8),
    "one byte at a time": (slow_bytes, 100),
    "silent connections": (silent_connection, 1000),
    "idle connections": (idle_connection, 1000),
    "huge frames": (huge_frame, 4),
    "random frames": (random_frames, 8),
    "random messages": (random_messages, 8),
    "huge headers": (huge_headers, 4),
    "huge messages": (huge_message, 4),
    "wrong tokens": (wrong_token, 8),
    "open calls": (open_call, 1000),
    "jobs of others": (job_of_others, 8),
    "node uids of others": (node_uid_of_others, 8),
    "many jobs": (many_jobs, 8),
    "many nodes": (many_nodes, 1000),
    "deaf watchers": (deaf_watcher, 8),
}


@contextlib.asynccontextmanager
async def besieged(target: Target, names: Iterable[str]) -> AsyncIterator[None]:
    """Let these strangers try again and again in this scope."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))

    trying = True

    async def try_again_and_again(name: str, stranger: Stranger) -> None:
        while trying:  # a call that ends at the moment of its cancellation can hide it
            target.tries[name] += 1
            with contextlib.suppress(OSError):
                await stranger(target)
            await asyncio.sleep(0)

    strangers = [(name, *STRANGERS[name]) for name in names]
    tasks = [
        asyncio.create_task(try_again_and_again(name, each)) for name, each, count in strangers for _ in range(count)
    ]
    try:
        yield
    finally:
        trying = False
        for task in tasks:
            task.cancel()
        ended: list[Any] = await asyncio.gather(*tasks, return_exceptions=True)
        await target.close()
    for error in ended:
        if error is not None and not isinstance(error, asyncio.CancelledError):
            raise error


async def main(endpoint: str, seconds: float) -> None:
    target = Target(endpoint, os.environ.get("RENDEZVOUSD_TOKEN", ""))
    async with besieged(target, STRANGERS):
        await asyncio.sleep(seconds)
    print(json.dumps({"tries": target.tries, "replies": target.replies}))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], float(sys.argv[2])))
