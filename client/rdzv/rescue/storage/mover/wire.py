"""What movers send each other after their handshake.

A frame has a kind, a length and the checksum of its content. It is a message, a chunk, or a request for an
acknowledgement, which also shows that a sender lives while it pauses.

    Push → Accepted, chunks → Accepted         Pull → Serving, chunks   Inquire → Inventory
    PushRecords → Accepted, chunks → Accepted  PullRecords → Records    Pledge → Accepted

A large shard may go over several lanes. Each begins with Lane → Accepted, and then has a Pull or a Part:

    PushInParts → Accepted;  on each lane: Part, chunks → Accepted;  AllSent → Accepted

Any reply may be Declined.
"""

from __future__ import annotations

import enum
import os
import select
import socket
import ssl
import struct
from typing import Annotated, TypeAlias, TypeVar

from msgspec import DecodeError, Meta, Struct, msgpack

from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.mover_calls import CHUNK_BYTES, RecordsLabel
from rdzv.rescue.storage.places.shards import Chunk, Count, checksum_of
from rdzv.state.errors import Refused
from rendezvousd.common.text import one_line

HEADER = struct.Struct("<BIQ")
SILENCE_S = 10.0
RECORDS_MAX = 4096  # of one node, which has one for each rank


class Damaged(ConnectionError):
    """The peer has sent something that the protocol does not allow. The connection cannot be used again."""


class Kind(enum.IntEnum):
    MESSAGE = 1
    CHUNK = 2
    SYNC = 3
    SYNCED = 4


class Message(Struct, frozen=True, tag=True, forbid_unknown_fields=True, omit_defaults=True):
    """An earlier release can read it while its newer fields have their defaults."""


class Push(Message, frozen=True):
    shard: Label
    keep: Name | None = None  # all other snapshots make room for this one, unless it is pledged
    to_disk: bool = False


class PushInParts(Push, frozen=True, kw_only=True):
    token: int  # names this transfer, because two nodes may send replicas of one shard at once


class Lane(Message, frozen=True):
    """The sender can do without this connection."""


class Part(Message, frozen=True):
    token: int
    chunks: tuple[Count, Count]


class AllSent(Message, frozen=True):
    pass


class Pull(Message, frozen=True):
    shard: Label
    chunks: tuple[Count, Count] | None


class PushRecords(Message, frozen=True):
    label: RecordsLabel
    endings: Annotated[list[str], Meta(max_length=RECORDS_MAX)]  # one chunk follows for each


class PullRecords(Message, frozen=True):
    label: RecordsLabel
    rank: int


class Inquire(Message, frozen=True):
    pass


class Pledge(Message, frozen=True):
    """Shards of this size may follow. The next round waits until the connection is closed."""

    size: Count


class Accepted(Message, frozen=True):
    has_it: bool = False


class Declined(Message, frozen=True):
    why: Annotated[str, Meta(max_length=1000)]


class Serving(Message, frozen=True):
    shard: Label


class Records(Message, frozen=True):
    contents: dict[str, bytes]


class Inventory(Message, frozen=True):
    shards: list[Label]
    records: list[RecordsLabel]
    ranks: list[int] = []
    uses_disk: bool = False


M = TypeVar("M", bound=Message)
_Requests: TypeAlias = Push | PushInParts | Lane | Part | AllSent | Pull | PushRecords | PullRecords | Inquire | Pledge
_Replies: TypeAlias = Accepted | Declined | Serving | Records | Inventory
_DECODER = msgpack.Decoder(_Requests | _Replies)


def read_into(sock: socket.socket, buffer: memoryview) -> None:
    """Fill the buffer. Raises OSError."""
    while buffer:
        count = sock.recv_into(buffer)
        if not count:
            raise ConnectionError("the connection was closed")
        buffer = buffer[count:]


def read(sock: socket.socket, size: int) -> bytes:
    """Raises OSError."""
    data = bytearray(size)
    read_into(sock, memoryview(data))
    return bytes(data)


class Connection:
    """A socket to a mover that has proved `key`. One thread uses it at a time. All calls raise OSError."""

    def __init__(self, sock: socket.socket, key: bytes) -> None:
        sock.settimeout(SILENCE_S)
        self.socket = sock
        self.key = key

    def close(self) -> None:
        self.socket.close()

    def send(self, message: Message) -> None:
        data = msgpack.encode(message)
        self.socket.sendall(HEADER.pack(Kind.MESSAGE, len(data), checksum_of(data)) + data)

    def receive(self, expected: type[M]) -> M:
        """Return the next message. Raises Refused if the peer declines."""
        try:
            message = _DECODER.decode(self.receive_bytes(Kind.MESSAGE))
        except (DecodeError, ValueError, RecursionError):
            raise Damaged("a message cannot be decoded") from None
        if isinstance(message, Declined):
            raise Refused(one_line(message.why))
        if not isinstance(message, expected):
            raise Damaged("a message is out of turn")
        return message

    def ask(self, message: Message, expected: type[M]) -> M:
        self.send(message)
        return self.receive(expected)

    def send_chunk(self, data: Chunk, checksum: int) -> None:
        self.socket.sendall(HEADER.pack(Kind.CHUNK, len(data), checksum))
        self.socket.sendall(data)

    def send_chunk_of_file(self, data: Chunk, checksum: int, fd: int, offset: int) -> None:
        """The same without a copy, for data that a file has at this offset.

        The kernel reads the file until the peer has the chunk. If it changes before that, the peer rejects the chunk.
        """
        if isinstance(self.socket, ssl.SSLSocket):
            self.send_chunk(data, checksum)
            return
        self.socket.sendall(HEADER.pack(Kind.CHUNK, len(data), checksum), socket.MSG_MORE)
        sent = _send_from_file(self.socket, fd, offset, len(data))
        if sent < len(data):
            self.socket.sendall(data[sent:])

    def receive_chunk(self, buffer: memoryview) -> int:
        """Receive a chunk that fills this buffer, and return its checksum."""
        length, checksum = self._header(Kind.CHUNK)
        if length != len(buffer):
            raise Damaged("a chunk has another length")
        read_into(self.socket, buffer)
        _verify(buffer, checksum)
        return checksum

    def receive_bytes(self, kind: Kind = Kind.CHUNK) -> bytes:
        length, checksum = self._header(kind)
        data = read(self.socket, length)
        _verify(data, checksum)
        return data

    def sync(self) -> None:
        """Return when the peer has read all earlier frames. It must not owe a reply."""
        self.socket.sendall(HEADER.pack(Kind.SYNC, 0, 0))
        self._header(Kind.SYNCED)

    def _header(self, expected: Kind) -> tuple[int, int]:
        while True:
            kind, length, checksum = HEADER.unpack(read(self.socket, HEADER.size))
            if kind == expected and length <= CHUNK_BYTES:
                return length, checksum
            if (kind, length, checksum) != (Kind.SYNC, 0, 0):
                raise Damaged("a frame is too long, or out of turn")
            self.socket.sendall(HEADER.pack(Kind.SYNCED, 0, 0))


def _send_from_file(sock: socket.socket, fd: int, offset: int, size: int) -> int:
    """Return how many bytes the kernel has taken before an error or the end of the file. Raises TimeoutError."""
    poll = select.poll()
    poll.register(sock, select.POLLOUT)
    sent = 0
    while sent < size:
        if not poll.poll(1000 * SILENCE_S):
            raise TimeoutError("timed out")
        try:
            count = os.sendfile(sock.fileno(), fd, offset + sent, size - sent)
        except OSError:  # a sandbox may lack this call. If the connection is at fault, the next send raises
            break
        if not count:
            break
        sent += count
    return sent


def _verify(data: Chunk, checksum: int) -> None:
    if checksum_of(data) != checksum:
        raise Damaged("a checksum is wrong")
