"""A proxy on the loopback, with which a test disturbs the connections to a server."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future

PATIENCE_S = 60.0


class Proxy:
    """Forwards bytes from `port` to `target`, in the scope of `async with`.

    It accepts the connections itself, because a server of asyncio leaks those that arrive as it closes.
    """

    def __init__(self, target: int, port: int = 0) -> None:
        self.port = port
        self.mute = False  # replies are lost
        self.saw: Callable[[bytes], None] = lambda reply: None  # called after a reply was delivered
        self.loses: Callable[[bytes], bool] = lambda reply: False  # True: cut the connections instead of delivering it
        self.record: Callable[[bytes], None] = lambda data: None  # called with all data, of both directions
        self._target = target
        self._passes = asyncio.Event()
        self._passes.set()
        self._connections: dict[asyncio.Task[None], tuple[socket.socket, socket.socket]] = {}

    async def __aenter__(self) -> Proxy:
        self.loop = asyncio.get_running_loop()
        self._listener = socket.create_server(("127.0.0.1", self.port))
        self._listener.setblocking(False)
        self.port = self._listener.getsockname()[1]
        self.loop.add_reader(self._listener.fileno(), self._accept)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.loop.remove_reader(self._listener.fileno())
        self._listener.close()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.port}"

    def hold(self) -> None:
        """Let nothing pass, not even the end of a connection, as a network that is down. Neither side notices it."""
        self._passes.clear()

    def release(self) -> None:
        """Let the held data and all further data pass."""
        self._passes.set()

    def cut(self) -> None:
        """End all connections. Both sides notice it, and new ones work."""
        for ends in self._connections.values():
            for end in ends:
                with contextlib.suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        with contextlib.suppress(BlockingIOError, ConnectionAbortedError):
            ends = self._listener.accept()[0], socket.socket()
            task = self.loop.create_task(self._forward(*ends))
            self._connections[task] = ends
            task.add_done_callback(self._close)  # also if it is cancelled before it begins

    def _close(self, task: asyncio.Task[None]) -> None:
        for end in self._connections.pop(task):
            end.close()

    async def _forward(self, near: socket.socket, far: socket.socket) -> None:
        try:
            for end in (near, far):
                end.setblocking(False)
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await self.loop.sock_connect(far, ("127.0.0.1", self._target))
        except OSError:
            return
        both = [
            self.loop.create_task(self._carry(near, far, are_replies=False)),
            self.loop.create_task(self._carry(far, near, are_replies=True)),
        ]
        try:
            ended, _ = await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
            ended.pop().result()
        finally:
            for task in both:
                task.cancel()
            await asyncio.wait(both)

    async def _carry(self, source: socket.socket, sink: socket.socket, *, are_replies: bool) -> None:
        with contextlib.suppress(OSError):
            while data := await self.loop.sock_recv(source, 1 << 16):
                self.record(data)
                await self._passes.wait()
                if not are_replies:
                    await self.loop.sock_sendall(sink, data)
                elif not self.mute:
                    await self._deliver(sink, data)
                await asyncio.sleep(0)  # the calls above do not wait while data flows
        await self._passes.wait()

    async def _deliver(self, sink: socket.socket, reply: bytes) -> None:
        if self.loses(reply):
            self.cut()
        else:
            await self.loop.sock_sendall(sink, reply)
            self.saw(reply)


class ThreadedProxy:
    """Controls a proxy in another thread. Each method returns when it has taken effect."""

    def __init__(self, proxy: Proxy) -> None:
        self._proxy = proxy
        self.endpoint = proxy.endpoint

    def hold(self) -> None:
        self._call(self._proxy.hold)

    def release(self) -> None:
        self._call(self._proxy.release)

    def record(self) -> bytearray:
        """Return a buffer that gets all further data, of both directions."""
        captured = bytearray()
        self._proxy.record = captured.extend
        return captured

    def mute(self) -> None:
        """Lose the replies until `cut_and_unmute`."""
        self._proxy.mute = True

    def cut(self) -> None:
        self._call(self._proxy.cut)

    def cut_and_unmute(self) -> None:
        """Do both at once, so that no old reply passes and no new one is lost."""

        def both() -> None:
            self._proxy.cut()
            self._proxy.mute = False

        self._call(both)

    def _call(self, function: Callable[[], None]) -> None:
        async def call() -> None:
            function()

        asyncio.run_coroutine_threadsafe(call(), self._proxy.loop).result(PATIENCE_S)


@contextlib.contextmanager
def threaded_proxy(target: int, port: int = 0) -> Iterator[ThreadedProxy]:
    """Forward connections from `port` to `target` in this scope, for a test without an event loop."""
    listening: Future[Proxy] = Future()
    over: Future[None] = Future()

    async def serve() -> None:
        async with Proxy(target, port) as proxy:
            listening.set_result(proxy)
            await asyncio.wrap_future(over)

    thread = threading.Thread(target=lambda: asyncio.run(serve()), name="proxy", daemon=True)
    thread.start()
    try:
        yield ThreadedProxy(listening.result(PATIENCE_S))
    finally:
        over.set_result(None)
        thread.join(PATIENCE_S)
