"""The other end of worker/probe.py."""

import contextlib
import socket
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import msgspec

from tests.lives.history import Report


@contextlib.contextmanager
def listening(answer):
    """Yield the value of LIFE_SOCKET. Each worker waits until `answer` has returned the reply to its report, or None.

    An exception of `answer` is raised at the end of the scope.
    """
    name = f"life-{uuid.uuid4()}"
    replies = []

    def reply(connection):
        with connection, contextlib.suppress(ConnectionError):
            if message := connection.recv(1 << 16):
                connection.send(answer(msgspec.json.decode(message, type=Report)) or b"go")

    def accept():
        with contextlib.suppress(OSError):  # after the shutdown
            while True:
                replies.append(pool.submit(reply, listener.accept()[0]))

    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener, ThreadPoolExecutor(16) as pool:
        listener.bind("\0" + name)
        listener.listen()
        accepting = threading.Thread(target=accept)
        accepting.start()
        try:
            yield name
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            accepting.join()
    for future in replies:
        future.result()
