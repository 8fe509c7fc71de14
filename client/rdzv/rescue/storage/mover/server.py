"""Answer other movers. A connection gets a thread and a parser only after it has proved the round's key."""

from __future__ import annotations

import logging
import selectors
import socket
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field

from rdzv.rescue.storage.mover import wire
from rdzv.rescue.storage.mover.handshake import ANSWER_BYTES
from rdzv.rescue.storage.mover.node import Node
from rdzv.rescue.storage.mover.wire import Connection
from rdzv.rescue.storage.places import shards
from rdzv.rescue.storage.places.bundle import part_of
from rdzv.state.errors import Refused

log = logging.getLogger("rdzv.mover")

STRANGERS_MAX = 128  # connections that have proved nothing yet; the oldest one makes room
PEERS_MAX = 128
LANES_MAX = 32  # of those
PROOF_S = 5.0
PLEDGE_S = 5.0  # that a round waits for a node that has pledged shards, and sends none
HAND_OVER_S = 300.0  # in all; the ranks wait in a collective
POLL_S = 0.01


@dataclass
class _Stranger:
    greeting: bytes
    ends_at: float
    answer: bytes = b""


@dataclass
class _Arrival:
    """A copy that is being filled."""

    copy: shards.Copy
    pusher: Connection
    checksums: dict[int, int] = field(default_factory=dict)  # by the number of the chunk


class Server:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._strangers: dict[socket.socket, _Stranger] = {}  # the oldest first
        self._places = threading.Semaphore(PEERS_MAX)
        self._pledges: dict[Connection, float] = {}  # when each has last sent a chunk
        self._lanes = threading.Semaphore(LANES_MAX)
        self._arrivals: dict[int, _Arrival] = {}  # those that come in parts, by their tokens

    def run(self, listener: socket.socket) -> None:
        """Accept connections until the listener is closed."""
        listener.setblocking(False)
        while listener.fileno() >= 0:
            with selectors.PollSelector() as selector, suppress(ValueError):  # it has just been closed
                for sock in (*self._strangers, listener):
                    selector.register(sock, selectors.EVENT_READ, sock)
                for ready, _ in selector.select(1.0):
                    if ready.data is listener:
                        self._greet(listener)
                    else:
                        self._read_answer(ready.data)
            for sock, stranger in list(self._strangers.items()):
                if len(self._strangers) > STRANGERS_MAX or time.monotonic() > stranger.ends_at:
                    self._dismiss(sock)
        for sock in list(self._strangers):
            self._dismiss(sock)

    def await_pledges(self, on_progress: Callable[[], None]) -> None:
        """Return when the nodes that have pledged shards have sent them, have got a seat, or are given up."""
        began_at = time.monotonic()
        while pledges := list(self._pledges.values()):
            if time.monotonic() > min(max(began_at, *pledges) + PLEDGE_S, began_at + HAND_OVER_S):
                self._pledges.clear()
            on_progress()
            time.sleep(POLL_S)

    def serve(self, connection: Connection) -> None:
        """Answer the requests of a peer until it closes the connection or breaks the protocol."""
        try:
            while True:
                self._answer(connection, connection.receive(wire.Message))
        except Refused as why:
            log.debug("a peer is declined: %s", why)
            with suppress(OSError):
                connection.send(wire.Declined(str(why)))
        except OSError as error:
            log.debug("the connection of a peer has ended: %s", error)
        finally:
            self._pledges.pop(connection, None)

    def _greet(self, listener: socket.socket) -> None:
        try:
            sock, _ = listener.accept()
        except OSError:
            time.sleep(POLL_S)  # it may lack descriptors
            return
        stranger = _Stranger(self._node.handshakes.greeting(), time.monotonic() + PROOF_S)
        self._strangers[sock] = stranger
        sock.setblocking(False)
        with suppress(OSError):  # the next read fails too
            sock.send(stranger.greeting)

    def _read_answer(self, sock: socket.socket) -> None:
        stranger = self._strangers[sock]
        data = b""
        with suppress(OSError):
            data = sock.recv(ANSWER_BYTES - len(stranger.answer))
        stranger.answer += data
        if data and len(stranger.answer) < ANSWER_BYTES:
            return
        # The lanes of a hand-over have the key of the round that has ended.
        keys = {self._node.key, *(pledger.key for pledger in list(self._pledges))}
        proved = (key for key in keys if self._node.handshakes.is_proof(key, stranger.greeting, stranger.answer))
        key = next(proved, None)
        if key is not None and self._places.acquire(blocking=False):
            del self._strangers[sock]
            threading.Thread(target=self._admit, args=(sock, key, stranger), daemon=True).start()
        else:
            self._dismiss(sock)

    def _dismiss(self, sock: socket.socket) -> None:
        del self._strangers[sock]
        sock.close()

    def _admit(self, sock: socket.socket, key: bytes, stranger: _Stranger) -> None:
        try:
            with closing(self._node.handshakes.accept(sock, key, stranger.greeting, stranger.answer)) as connection:
                self.serve(connection)
        except OSError as error:
            log.debug("a handshake has failed: %s", error)
        finally:
            self._places.release()

    def _answer(self, connection: Connection, message: wire.Message) -> None:
        node = self._node
        if isinstance(message, wire.Lane):
            self._serve_lane(connection)
            return
        if connection.key != node.key and connection not in self._pledges:
            raise Refused("it is in a later round")
        match message:
            case wire.Push():
                self._receive_shard(connection, message)
            case wire.Pull():
                self._send_shard(connection, message)
            case wire.PushRecords():
                self._receive_records(connection, message)
            case wire.PullRecords():
                self._send_records(connection, message)
            case wire.Inquire():
                self._send_inventory(connection)
            case wire.Pledge():
                self._accept_pledge(connection, message)
            case _:
                raise wire.Damaged("a message is out of turn")

    def _send_inventory(self, connection: Connection) -> None:
        node = self._node
        if connection not in self._pledges:  # a spare asks once, and needs the step that is being handed over
            self.await_pledges(connection.sync)
        labels = [shard.label for shard in node.all_shards()]
        connection.send(wire.Inventory(labels, node.bundles.labels(), list(node.seat.ranks), node.copies.uses_disk))

    def _accept_pledge(self, connection: Connection, pledge: wire.Pledge) -> None:
        self._node.require_staying()
        if not self._node.copies.disk.is_usable:
            self._node.copies.require_room(pledge.size)
        self._pledges[connection] = time.monotonic()
        connection.send(wire.Accepted())

    def _serve_lane(self, lane: Connection) -> None:
        if not self._lanes.acquire(blocking=False):
            raise Refused("it has no free lane")
        try:
            message = lane.ask(wire.Accepted(), wire.Message)
            if isinstance(message, wire.Part):
                self._receive_part(lane, message)
            else:
                self._answer(lane, message)
        finally:
            self._lanes.release()

    def _receive_shard(self, connection: Connection, push: wire.Push) -> None:
        is_pledged = connection in self._pledges
        copy = self._node.copies.find(push.shard)
        if copy is None:
            keep = None if is_pledged else [push.keep]
            with self._node.copies.filling(push.shard, keep, to_disk=push.to_disk) as copy:
                self._fill(_Arrival(copy, connection), push)
            log.debug("step %d of rank %d has arrived", push.shard.name.step, push.shard.ranks[0])
        if is_pledged:
            copy.is_inherited = True
            self._node.require_staying()  # last, so that either this node or the sender passes the shard on
        connection.send(wire.Accepted(has_it=True))

    def _fill(self, arrival: _Arrival, push: wire.Push) -> None:
        chunks = shards.chunks_in(push.shard)
        if isinstance(push, wire.PushInParts):
            self._arrivals[push.token] = arrival
            try:
                arrival.pusher.ask(wire.Accepted(), wire.AllSent)
            finally:
                self._arrivals.pop(push.token, None)
        else:
            arrival.pusher.send(wire.Accepted())
            self._receive_chunks(arrival.pusher, arrival, chunks)
        if len(arrival.checksums) != len(chunks):
            raise wire.Damaged("a part is missing")
        arrival.copy.checksums = [arrival.checksums[number] for number in chunks]

    def _receive_part(self, lane: Connection, part: wire.Part) -> None:
        arrival = self._arrivals.get(part.token)
        if arrival is None or arrival.pusher.key != lane.key:
            raise Refused("it does not expect this shard")
        self._receive_chunks(lane, arrival, shards.chunks_in(arrival.copy.label, part.chunks))
        lane.send(wire.Accepted())

    def _receive_chunks(self, connection: Connection, arrival: _Arrival, chunks: range) -> None:
        for number in chunks:
            arrival.checksums[number] = connection.receive_chunk(arrival.copy.view(number))
            if arrival.pusher in self._pledges:
                self._pledges[arrival.pusher] = time.monotonic()

    def _send_shard(self, connection: Connection, pull: wire.Pull) -> None:
        shard = self._node.find(pull.shard)
        if shard is None:
            raise Refused("it no longer has the shard")
        connection.send(wire.Serving(shard.label))
        for chunk, checksum in shard.read(shards.chunks_in(shard.label, pull.chunks)):
            connection.send_chunk(chunk, checksum)

    def _receive_records(self, connection: Connection, push: wire.PushRecords) -> None:
        connection.send(wire.Accepted())
        self._node.bundles.put(push.label, {ending: connection.receive_bytes() for ending in push.endings})
        connection.send(wire.Accepted(has_it=True))

    def _send_records(self, connection: Connection, pull: wire.PullRecords) -> None:
        bundle = self._node.bundles.get(pull.label)
        if bundle is None:
            raise Refused("it no longer has the records")
        connection.send(wire.Records(part_of(bundle, [pull.rank])))
