"""Exchange a large message with another launcher, or ask it. See Paths and `JobWork.link` in rendezvous.proto."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import os
import socket
from collections.abc import Callable, Sequence

from rendezvousd.common import aio
from rendezvousd.common.paths import Path, PathTrouble, Result

MESSAGE = bytes(64 << 10)  # several packets, also with jumbo frames
STEP_S = 3.2  # for each step of an exchange; Linux has sent a lost SYN again after 1 s and 3 s
SERVE_S = 15.0
CLIENTS_MAX = 128  # more than check one node after a failure
LINE_BYTES = 256
_BYTE = b"\n"
_QUESTION = "?"


async def exchange(path: Path, key: str, own_key: str, libraries: Sequence[str], step_s: float = STEP_S) -> Result:
    """Return what has come of one exchange with the launcher that has this path and this key."""
    late, writer = PathTrouble.NO_ANSWER, None
    try:
        async with aio.timeout(step_s):
            reader, writer = await asyncio.open_connection(path.address, path.port, flags=socket.AI_NUMERICHOST)
        late = PathTrouble.NONE  # the kernel has accepted the connection, and the launcher may only be busy
        async with aio.timeout(step_s):
            writer.write(" ".join((key, own_key, *libraries)).encode() + _BYTE)
            if await reader.readexactly(1) != _BYTE:
                return Result(PathTrouble.STRANGER)
        late = PathTrouble.LARGE
        async with aio.timeout(step_s):
            writer.write(MESSAGE)
            await reader.readexactly(len(MESSAGE))
        writer.write(_BYTE)
        return Result()
    except TimeoutError:
        return Result(late)
    except (OSError, EOFError, ValueError) as error:
        if writer is not None:
            return Result(
                PathTrouble.STRANGER if late is PathTrouble.NONE else PathTrouble.NONE
            )  # the latter has just ended
        number = getattr(error, "errno", None) or 0
        return Result(PathTrouble.REFUSED, os.strerror(number) if number > 0 else "not an address")
    finally:
        if writer is not None:
            writer.transport.abort()


async def ask(path: Path, key: str, words: Sequence[str]) -> list[str]:
    """Return the words of the answer of the launcher that has this path and this key. Empty: there is none."""
    with contextlib.suppress(OSError, ValueError):
        async with aio.timeout(STEP_S):
            reader, writer = await asyncio.open_connection(path.address, path.port, flags=socket.AI_NUMERICHOST)
            with contextlib.closing(writer):
                writer.write(" ".join((key, _QUESTION, *words)).encode() + _BYTE)
                line = await reader.readline()
                return line.decode().split() if line.endswith(_BYTE) else []
    return []


class Responder:
    """Answers the checks of other nodes. `on_checked` gets the key of such a node, the libraries for which it has
    checked, and the address at which it has succeeded. `answer` gets the words of a question, and may raise
    ValueError."""

    def __init__(
        self,
        key: str,
        on_checked: Callable[[str, Sequence[str], str], None],
        answer: Callable[[Sequence[str]], Sequence[str]],
    ) -> None:
        self._key, self._on_checked, self._answer = key.encode(), on_checked, answer
        self._listeners: dict[str, socket.socket] = {}
        self._accepting: list[asyncio.Task[None]] = []
        self._clients: set[asyncio.Task[None]] = set()

    def port(self, address: str) -> int:
        """Return the port at this literal address. The kernel chooses it, as for gloo and NCCL. Raises OSError."""
        if address not in self._listeners:
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            listener = self._listeners[address] = socket.create_server((address, 0), family=family)
            listener.setblocking(False)
            self._accepting.append(asyncio.create_task(self._accept(listener, address)))
        port: int = self._listeners[address].getsockname()[1]
        return port

    async def close(self) -> None:
        tasks = [*self._accepting, *self._clients]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for listener in self._listeners.values():
            listener.close()

    async def _accept(self, listener: socket.socket, address: str) -> None:
        while True:
            if len(self._clients) >= CLIENTS_MAX:  # strangers must not use up the descriptors of the launcher
                await asyncio.wait(self._clients, return_when=asyncio.FIRST_COMPLETED)
                continue
            try:
                client, _ = await asyncio.get_running_loop().sock_accept(listener)
            except OSError:
                await asyncio.sleep(STEP_S)
                continue
            task = asyncio.create_task(self._serve(client, address))
            self._clients.add(task)
            task.add_done_callback(self._clients.discard)

    async def _serve(self, client: socket.socket, address: str) -> None:
        reader, writer = await asyncio.open_connection(sock=client)
        with contextlib.suppress(OSError, EOFError, ValueError), contextlib.closing(writer):
            async with aio.timeout(SERVE_S):
                key, other, *libraries = (await reader.readline())[:LINE_BYTES].split()
                if not hmac.compare_digest(key, self._key):
                    return
                if other == _QUESTION.encode():
                    writer.write(" ".join(self._answer([it.decode() for it in libraries])).encode() + _BYTE)
                    return
                writer.write(_BYTE)
                await reader.readexactly(len(MESSAGE))
                writer.write(MESSAGE)
                await reader.readexactly(1)
            self._on_checked(other.decode(), [it.decode() for it in libraries], address)
        writer.transport.abort()
