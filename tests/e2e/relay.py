"""A connection between a launcher and the daemon that a test can open, and cut without a notice to either side."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Iterator

from tests.servers import close_server


class DaemonProxy:
    """Forwards bytes in both directions. While it is `cut`, nothing passes, not even the end of a connection."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._whole = asyncio.Event()
        self._whole.set()
        self._loop = asyncio.get_running_loop()
        self._writers: set[asyncio.StreamWriter] = set()

    def cut(self) -> None:
        """Let nothing pass from now on."""
        self._loop.call_soon_threadsafe(self._whole.clear)

    def mend(self) -> None:
        """Let the held back data and all further data pass."""
        self._loop.call_soon_threadsafe(self._whole.set)

    def end_connections(self) -> None:
        """End all connections of this moment. Both sides notice it."""
        self._loop.call_soon_threadsafe(self._abort)

    def _abort(self) -> None:
        for writer in list(self._writers):
            writer.transport.abort()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one connection."""
        with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(writer):
            there, back = await asyncio.open_connection("127.0.0.1", self._port)
            self._writers |= {writer, back}
            try:
                with contextlib.suppress(OSError):
                    await asyncio.gather(self._carry(reader, back), self._carry(there, writer))
                await self._whole.wait()
            finally:
                self._writers -= {writer, back}
                back.close()

    async def _carry(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        while data := await source.read(1 << 16):
            await self._whole.wait()
            sink.write(data)
            await sink.drain()
        await self._whole.wait()
        sink.close()


@contextlib.contextmanager
def relay(to_port: int, at_port: int) -> Iterator[DaemonProxy]:
    """Forward connections to `at_port` on the loopback to `to_port`, in this scope."""
    ready: list[tuple[DaemonProxy, asyncio.AbstractEventLoop, asyncio.Event]] = []
    listening = threading.Event()

    async def serve() -> None:
        made, over = DaemonProxy(to_port), asyncio.Event()
        server = await asyncio.start_server(made.serve, "127.0.0.1", at_port)
        ready.append((made, asyncio.get_running_loop(), over))
        listening.set()
        await over.wait()
        await close_server(server)
        made._abort()  # an orderly close would wait for a peer that does not read

    thread = threading.Thread(target=lambda: asyncio.run(serve()), name="relay", daemon=True)
    thread.start()
    assert listening.wait(30), "the proxy does not listen"
    made, loop, over = ready[0]
    try:
        yield made
    finally:
        loop.call_soon_threadsafe(over.set)
        thread.join(30)
