"""The part of gRPC that our code uses, on the simulated network: channels, calls and contexts.

Each call has its own connection here.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, TypeAlias

import grpc

from tests.sim.world.machines import Process
from tests.sim.world.network import CONNECT_S, CONNECTED, DATA, GONE, STATUS, Item, Network, Pipe

JOIN = "/rendezvousd.v1.Rendezvous/Join"
SLOW_S = (0.3, 2.5)  # the time that a slow reader needs for a message

Handler: TypeAlias = Callable[[Any, "ServerContext"], Coroutine[Any, Any, None]]


def _error(code: grpc.StatusCode, details: str) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details=details)


class SimStream:
    """One call, with both ends."""

    def __init__(self, net: Network, client: Process, target: str, path: str) -> None:
        self.net, self.path, self.target = net, path, target
        self.server_machine = target.partition(":")[0]
        up = Pipe(net, client.machine, self.server_machine, lambda item: self.server.arrived(item))
        down = Pipe(net, self.server_machine, client.machine, lambda item: self.client.arrived(item))
        self.client = Call(self, client, client.machine, up)
        self.server: StreamEnd = StreamEnd(self, None, self.server_machine, down)
        self.note, self.number = "", 0  # the node that has it, and the number of the stream; set by the checker
        self.last: dict[str, bytes] = {}  # by direction, the last message
        net.streams.append(self)
        net.world.after(net.delay(client.machine, self.server_machine), self._knock)

    def _knock(self) -> None:
        net = self.net
        blocked = net.is_cut(self.client.machine, self.server_machine) or self.server_machine in net.off
        listener = net.listeners.get(self.target)
        if blocked or self.client.over:
            if not self.client.over:
                net.world.after(CONNECT_S, self._no_answer)
        elif listener is None:
            self.server.pipe.send(
                (STATUS, (grpc.StatusCode.UNAVAILABLE, "failed to connect to all addresses: connection refused"))
            )
        else:
            listener.accept(self)

    def _no_answer(self) -> None:
        if not self.client.connected:
            self.client.break_("failed to connect to all addresses: timeout")

    def closed(self, end: StreamEnd) -> None:
        """Forget a stream whose ends are both over."""
        if self.client.over and self.server.over and self in self.net.streams:
            self.net.streams.remove(self)


class StreamEnd:
    """One end of a call."""

    def __init__(self, stream: SimStream, process: Process | None, machine: str, pipe: Pipe) -> None:
        self.stream, self.process, self.machine, self.pipe = stream, process, machine, pipe
        self.over = False  # no data passes here any longer

    def other(self) -> StreamEnd:
        return self.stream.server if self is self.stream.client else self.stream.client

    def arrived(self, item: Item) -> None:
        """Data has arrived over the network."""
        if self.over or self.stream.net.world.over:
            return
        if self.process is None:
            self.take(item)
        else:
            self.process.post(self.take, item)

    def take(self, item: Item) -> None:
        """The process reads the data."""

    def break_(self, why: str) -> None:
        """Break the connection, as this end sees it."""
        if self.over or self.stream.net.world.over:
            return
        if self.process is None:
            self.take((GONE, why))
        else:
            self.process.post(self.take, (GONE, why))

    def remove_lost(self, *, notify: bool) -> None:
        """The process of this end has ended."""
        if not self.over:
            self.over = True
            if notify:
                self.pipe.send((GONE, "socket closed"))
            self.stream.closed(self)


class Call(StreamEnd):
    """The client's end, as in grpc.aio: read, write, cancel."""

    def __init__(self, stream: SimStream, process: Process, machine: str, pipe: Pipe) -> None:
        super().__init__(stream, process, machine, pipe)
        self.connected = False
        self.serialize: Any = None
        self.deserialize: Any = None
        self._inbox: deque[Any] = deque()
        self._status: tuple[grpc.StatusCode, str] | None = None
        self._cancelled = False
        self._loop = process.loop
        self._waiting: list[asyncio.Future[None]] = []

    def take(self, item: Item) -> None:
        if self._status is not None:
            return
        kind, what = item
        if kind == CONNECTED:
            self.connected = True
        elif kind == DATA:
            self._inbox.append(what)
        elif kind == STATUS:
            self._finish(*what)
        else:
            self._finish(grpc.StatusCode.UNAVAILABLE, what)
        self._wake()

    def deadline(self) -> None:
        if self._status is None:
            self._finish(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
            self._wake()

    def cancel(self) -> bool:
        if self._status is None:
            self._cancelled = True
            self._inbox.clear()
            self._finish(grpc.StatusCode.CANCELLED, "Locally cancelled by application!")
            self._wake()
        return True

    async def code(self) -> grpc.StatusCode:
        return self._status[0] if self._status is not None else grpc.StatusCode.OK

    async def details(self) -> str:
        return self._status[1] if self._status is not None else ""

    async def write(self, message: Any) -> None:
        while not self.connected and self._status is None:
            await self._news()
        if self._status is not None:
            self._raise()
        data = message if self.serialize is None else self.serialize(message)
        self.stream.net.on_data(self.stream, "request sent", data)
        self.pipe.send((DATA, data))

    async def read(self) -> Any:
        try:
            while not self._inbox and self._status is None:
                await self._news()
        except asyncio.CancelledError:
            self.cancel()
            raise
        if self._inbox:
            data = self._inbox.popleft()
            self.stream.net.on_data(self.stream, "reply read", data)
            return data if self.deserialize is None else self.deserialize(data)
        assert self._status is not None
        if self._status[0] is grpc.StatusCode.OK:
            return grpc.aio.EOF
        return self._raise()

    def _raise(self) -> Any:
        assert self._status is not None
        if self._cancelled:
            raise asyncio.CancelledError
        raise _error(*self._status)

    def _finish(self, code: grpc.StatusCode, details: str) -> None:
        self._status = (code, details)
        if not self.over:
            self.over = True
            self.pipe.send((GONE, "cancelled"))
            self.stream.closed(self)

    async def _news(self) -> None:
        waiting = self._loop.create_future()
        self._waiting.append(waiting)
        await waiting

    def _wake(self) -> None:
        waiting, self._waiting = self._waiting, []
        for future in waiting:
            if not future.done():
                future.set_result(None)


class Channel:
    """The client's channel to one target."""

    def __init__(self, net: Network, process: Process, target: str) -> None:
        self._net, self._process, self._target = net, process, target
        self._calls: list[Call] = []

    def stream_stream(self, path: str, request_serializer: Any = None, response_deserializer: Any = None) -> Any:
        def call(timeout: float | None = None, metadata: Any = None) -> Call:
            made = SimStream(self._net, self._process, self._target, path).client
            made.serialize, made.deserialize = request_serializer, response_deserializer
            self._calls = [c for c in self._calls if not c.over]
            self._calls.append(made)
            if timeout is not None:
                self._process.loop.call_later(timeout, made.deadline)
            return made

        return call

    def unary_unary(self, path: str, request_serializer: Any = None, response_deserializer: Any = None) -> Any:
        streams = self.stream_stream(path, request_serializer, response_deserializer)

        async def call(request: Any, timeout: float | None = None, metadata: Any = None) -> Any:
            made = streams(timeout=timeout)
            try:
                await made.write(request)
                answer = await made.read()
            finally:
                made.cancel()
            if answer is grpc.aio.EOF:
                raise _error(grpc.StatusCode.UNKNOWN, "no answer")
            return answer

        return call

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        connected = any(call.connected for call in self._calls)
        return grpc.ChannelConnectivity.READY if connected else grpc.ChannelConnectivity.CONNECTING

    async def close(self, grace: float | None = None) -> None:
        for call in self._calls:
            call.cancel()

    async def __aenter__(self) -> Channel:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class SimServer:
    """The server of a process, as in grpc.aio. It has handlers by path."""

    def __init__(self, net: Network, process: Process, handlers: dict[str, Handler]) -> None:
        self.net, self.process, self.handlers = net, process, handlers

    def accept(self, stream: SimStream) -> None:
        stream.server = ServerContext(self, stream)
        if self.process.paused:
            self.net.world.after(CONNECT_S, stream._no_answer)
        self.process.post(stream.server.pipe.send, (CONNECTED, None))


class ServerContext(StreamEnd):
    """The server's end, as grpc.aio's ServicerContext: read, write, abort."""

    def __init__(self, server: SimServer, stream: SimStream) -> None:
        super().__init__(stream, server.process, stream.server_machine, stream.server.pipe)
        self._server = server
        self._task: asyncio.Task[None] | None = None
        self._inbox: deque[bytes] = deque()
        self._gone = False
        self._waiting: asyncio.Future[None] | None = None

    def take(self, item: Item) -> None:
        kind, what = item
        if self._gone:
            return
        if kind == DATA:
            self._inbox.append(what)
            if self._task is None:
                assert self.process is not None
                self._task = self.process.loop.create_task(self._serve())
            self._wake()
        elif kind == GONE:
            self._gone = True
            self._inbox.clear()
            if self._task is not None and not self._task.done():
                self._task.cancel()
            elif self._task is None:
                self._ended()

    async def _serve(self) -> None:
        handler = self._server.handlers[self.stream.path]
        world = self.stream.net.world
        try:
            await handler(None, self)
            self._send_status(grpc.StatusCode.OK, "")
        except grpc.aio.AbortError:
            pass
        except asyncio.CancelledError:
            self._send_status(grpc.StatusCode.CANCELLED, "the call was cancelled")
        except Exception as error:  # noqa: BLE001  # whatever it is, it is a bug
            world.fail("bug", f"{self._server.process.name}: {self.stream.path}: {error!r}")
        finally:
            self._ended()

    def _ended(self) -> None:
        if not self.over:
            self.over = True
            self.stream.net.on_over(self.stream)
            self.stream.closed(self)

    async def read(self) -> Any:
        while not self._inbox and not self._gone:
            assert self.process is not None
            self._waiting = self.process.loop.create_future()
            await self._waiting
        if self._inbox:
            data = self._inbox.popleft()
            self.stream.net.on_data(self.stream, "request read", data)
            return data
        return grpc.aio.EOF

    async def write(self, data: bytes) -> None:
        if self._gone or self.over:
            raise asyncio.InvalidStateError("the call has ended")
        self.stream.net.on_data(self.stream, "reply sent", data)
        await self._flow()
        self.pipe.send((DATA, data))

    async def _flow(self) -> None:
        """Return when there is room for a message, because the client has read earlier ones."""
        net, reader = self.stream.net, self.stream.client.machine
        if self.stream.path == JOIN and net.world.now < net.slow_readers.get(reader, -1.0):
            await asyncio.sleep(net.chance(self.machine, reader).uniform(*SLOW_S))
            if self._gone or self.over:
                raise asyncio.InvalidStateError("the call has ended")

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Any = ()) -> None:
        if code is grpc.StatusCode.INVALID_ARGUMENT:
            self.stream.net.world.fail("bug", f"{self._server.process.name} refused a message: {details}")
        self._send_status(code, details)
        raise grpc.aio.AbortError("Locally aborted.")

    def _send_status(self, code: grpc.StatusCode, details: str) -> None:
        if not self._gone and not self.over:
            self.pipe.send((STATUS, (code, details)))

    def other(self) -> StreamEnd:
        return self.stream.client

    def peer(self) -> str:
        return f"ipv4:{self.stream.client.machine}:40000"

    def _wake(self) -> None:
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_result(None)
