"""Read from another mover, at full speed. All calls block, and raise OSError or Refused."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from rdzv.rescue.storage.core.label import Label
from rdzv.rescue.storage.mover import lanes, wire
from rdzv.rescue.storage.mover.handshake import WrongKey
from rdzv.rescue.storage.mover.node import Node
from rdzv.rescue.storage.mover.wire import Connection
from rdzv.rescue.storage.mover_calls import Holding, RecordsLabel
from rdzv.rescue.storage.places import shards
from rdzv.rescue.storage.places.bundle import Bundle
from rdzv.rescue.storage.places.shards import Chunk
from rdzv.rescue.storage.places.slots import chunk_buffer
from rdzv.state.errors import Refused, Unreachable
from rendezvousd.common.partners import Peer

KEY_S = 3.0  # the peer may get the round's key later than this node, or have no free connection
RETRY_S = 0.05


@contextmanager
def naming(peer: Peer) -> Iterator[None]:
    """Turn the errors of this block into a Refused that names the peer."""
    try:
        yield
    except OSError as error:
        kind = Refused if isinstance(error, wire.Damaged) else Unreachable
        raise kind(f"node {peer.node_name} at {peer.address} port {peer.port}: {error.strerror or error}") from None
    except Refused as why:
        raise Refused(f"node {peer.node_name}: {why}") from None


def connect(node: Node, peer: Peer) -> Connection:
    key = node.key
    if not key:
        raise Refused("the daemon has sent no key for this round")
    ends_at = time.monotonic() + KEY_S
    while True:
        try:
            return node.handshakes.connect(peer, key)
        except WrongKey:
            if time.monotonic() > ends_at or key != node.key:
                raise
        time.sleep(RETRY_S)


class Pulled:
    """A shard that a peer has begun to send. Only the chunks that were asked for can be read, and only once."""

    def __init__(self, connection: Connection, wanted: Label, chunks: tuple[int, int] | None) -> None:
        self._connection = connection
        self.label = connection.ask(wire.Pull(wanted, chunks), wire.Serving).shard
        shards.require_valid(self.label)
        if not shards.is_same(self.label, wanted):
            raise wire.Damaged("it sends another shard")

    def read(self, chunks: range) -> Iterator[tuple[Chunk, int]]:
        buffer = chunk_buffer(shards.length_of(self.label, 0))
        for number in chunks:
            chunk = buffer[: shards.length_of(self.label, number)]
            yield chunk, self._connection.receive_chunk(chunk)


def to_file(
    node: Node, peer: Peer, wanted: Label, chunks: tuple[int, int] | None, fd: int, on_progress: Callable[[], None]
) -> Label:
    """Write these chunks of a shard to their offsets in a file, and return the shard's label at the peer."""

    def receive(connection: Connection, part: tuple[int, int]) -> None:
        shards.write_to(fd, _part_of(connection, label, part), part, on_progress)

    with closing(connect(node, peer)) as connection:
        label = Pulled(connection, wanted, (0, 0)).label
        _pull(node, peer, connection, shards.chunks_in(label, chunks), receive)
    return label


def to_copy(node: Node, peer: Peer, wanted: Label, on_progress: Callable[[], None], *, to_disk: bool = False) -> None:
    """Add a shard to the copies of this node."""
    checksums: dict[int, int] = {}

    def receive(connection: Connection, part: tuple[int, int]) -> None:
        _part_of(connection, label, part)
        for number in range(*part):
            checksums[number] = connection.receive_chunk(copy.view(number))
            on_progress()

    with closing(connect(node, peer)) as connection:
        label = Pulled(connection, wanted, (0, 0)).label
        with node.copies.filling(label, to_disk=to_disk) as copy:
            _pull(node, peer, connection, shards.chunks_in(label), receive)
            copy.checksums = [checksums[number] for number in shards.chunks_in(label)]


def _pull(
    node: Node, peer: Peer, first: Connection, chunks: range, receive: Callable[[Connection, tuple[int, int]], None]
) -> None:
    with lanes.opened(node, peer, first.key, chunks) as opened:
        if opened:
            lanes.run(opened, chunks, receive)
        else:
            receive(first, (chunks.start, chunks.stop))


def _part_of(connection: Connection, label: Label, part: tuple[int, int]) -> Pulled:
    pulled = Pulled(connection, label, part)
    if pulled.label != label:  # it is a replica with other offsets
        raise Refused("it no longer has the shard")
    return pulled


def holding_of(node: Node, peer: Peer) -> Holding:
    with closing(connect(node, peer)) as connection:
        found = connection.ask(wire.Inquire(), wire.Inventory)
    for shard in found.shards:
        shards.require_valid(shard)
    return Holding(peer=peer, shards=found.shards, records=found.records, ranks=found.ranks, uses_disk=found.uses_disk)


def records_of(node: Node, peer: Peer, label: RecordsLabel, rank: int) -> Bundle:
    with closing(connect(node, peer)) as connection:
        return connection.ask(wire.PullRecords(label, rank), wire.Records).contents
