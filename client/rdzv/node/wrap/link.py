"""The socket between a wrapper and the escorts on its host. Each message is one packet of text.

    escort   the secret
    wrapper  0 if the launcher may start; otherwise an exit code, a space, and the reason
    wrapper  the number of a signal, any number of times
    escort   the launcher's exit code
    wrapper  closes the socket

The address is abstract, so a killed wrapper leaves no file. Any user can connect to it, hence the secret.
"""

from __future__ import annotations

import contextlib
import os
import socket


def this_host() -> str:
    """Return a name that processes share if they can reach the same abstract sockets."""
    try:
        # Hosts may have the same name, and their first network namespaces have the same number.
        with open("/proc/sys/kernel/random/boot_id") as file:
            return f"{os.uname().nodename} {file.read().strip()} {os.readlink('/proc/self/ns/net')}"
    except OSError:
        return os.uname().nodename


def listen(address: str) -> socket.socket:
    """Return the wrapper's socket. Raises OSError."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(f"\0{address}")
    listener.listen()
    return listener


def connect(address: str) -> socket.socket | None:
    """Return a connection to the wrapper. None: it has ended."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if connection.connect_ex(f"\0{address}"):
        connection.close()
        return None
    return connection


def send(connection: socket.socket, message: str | int) -> None:
    """Send a message. The next `receive` shows if the peer has ended."""
    with contextlib.suppress(OSError):
        connection.send(str(message).encode())


def receive(connection: socket.socket) -> str:
    """Wait for a message. Empty: the peer has ended."""
    for _ in range(2):  # if the peer has left messages unread, an error comes before its last message
        with contextlib.suppress(OSError):
            return connection.recv(4096).decode(errors="replace")
    return ""
