"""Send this node's shards and records to one other node: its partner of a round, or an heir."""

from __future__ import annotations

import logging
import math
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from rdzv.net.interfaces import interface_of, speed_of
from rdzv.rescue.storage.core.label import HEAD
from rdzv.rescue.storage.mover import fetching, lanes, wire
from rdzv.rescue.storage.mover.node import Node
from rdzv.rescue.storage.mover.throttle import Throttle
from rdzv.rescue.storage.mover.wire import Connection
from rdzv.rescue.storage.mover_calls import CHUNK_BYTES, Enter, RecordsLabel, Send
from rdzv.rescue.storage.places import shards
from rdzv.rescue.storage.places.bundle import Bundle
from rdzv.rescue.storage.places.shards import InSlot, Shard
from rdzv.state.errors import Refused
from rendezvousd.common.partners import Peer

log = logging.getLogger("rdzv.mover")

LOOK_S = 0.1  # between two looks at the records of steps, at least
LOOK_CORE_SHARE = 0.0025  # for each worker
ALIVE_S = 2.0  # between two signs of life on an idle connection
RETRY_S = 5.0  # of those looks, after an error
PAUSE_STEP_S = 0.05


def _go_on() -> None:
    pass


class Sender:
    """Has one connection, which its callers use in turn. `on_progress` may raise Refused to end a call."""

    def __init__(self, node: Node, seat: Enter, partner: Peer, *, is_training: bool = True) -> None:
        self.partner = partner
        self.seat = seat
        self._node = node
        self._lock = threading.RLock()
        self._connection: Connection | None = None
        self._used_at = 0.0
        self._throttle: Throttle | None = None
        self._pauses_until = 0.0
        self._wakes_follower = threading.Event()
        self._pushed: dict[RecordsLabel, Bundle] = {}  # on the present connection
        self._has_pledged = False
        self._is_training = is_training
        self._has_ended = threading.Event()
        threading.Thread(target=self._follow_steps, daemon=True).start()

    def send(self, request: Send, shard: Shard | None, on_progress: Callable[[], None]) -> None:
        """Return when the partner has the shard. Raises Refused."""
        self._wakes_follower.set()  # before the workers overwrite the next records
        with self._turn() as connection:
            self._push_records(connection, *self._node.keep_records(request.stem, self.seat))
            if shard is not None:
                is_unlimited = request.is_urgent and self._node.settings.bandwidth is None
                push = self._push_at_full_speed if is_unlimited else self._push
                with _blaming_changed_slot(shard):
                    push(connection, shard, wire.Push(shard.label, request.keep, request.from_file), on_progress)

    def pledge(self, records: Iterable[RecordsLabel], size: int) -> None:
        """Send these last records, and let the other node wait for shards of this size. Raises Refused."""
        self._is_training = False
        with self._turn() as connection:
            self._push_kept_records(connection, records)
            if size:
                connection.ask(wire.Pledge(size), wire.Accepted)
                self._has_pledged = True

    def hand_over(
        self, found: Iterable[Shard], records: Iterable[RecordsLabel], on_progress: Callable[[], None]
    ) -> None:
        """Send pledged shards at full speed, after those of the records that the other node lacks. Raises Refused."""
        with self._turn() as connection:
            if not self._has_pledged:
                raise Refused("the connection has ended")
            known = connection.ask(wire.Inquire(), wire.Inventory).records
            self._push_kept_records(connection, (label for label in records if label not in known))
            for shard in found:
                push = wire.Push(shard.label, to_disk=self._node.copies.uses_disk)
                with _blaming_changed_slot(shard):
                    self._push_at_full_speed(connection, shard, push, on_progress)

    def withdraw(self) -> None:
        """Let the other node wait no longer."""
        with self._lock:
            self._disconnect()

    def end(self) -> None:
        """Stop all transfers, and withdraw the pledge. This does not block."""
        self._has_ended.set()
        self._wakes_follower.set()

    @contextmanager
    def _turn(self) -> Iterator[Connection]:
        with self._lock, fetching.naming(self.partner):
            try:
                self._require_round()
                if time.monotonic() > self._used_at + wire.SILENCE_S - ALIVE_S and not self._has_pledged:
                    self._disconnect()  # the partner may have given it up
                if self._connection is None:
                    self._connection = fetching.connect(self._node, self.partner)
                yield self._connection
                self._used_at = time.monotonic()
            except BaseException:
                self._disconnect()
                raise

    def _require_round(self) -> None:
        if self._has_ended.is_set():
            raise Refused("the round is over")

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None
        self._pushed = {}
        self._has_pledged = False

    def _push(self, connection: Connection, shard: Shard, push: wire.Push, on_progress: Callable[[], None]) -> None:
        if not connection.ask(push, wire.Accepted).has_it:
            chunks = shards.chunks_in(shard.label)
            self._stream(connection, _send_shard(connection, shard, chunks), len(chunks), on_progress)

    def _push_at_full_speed(
        self, connection: Connection, shard: Shard, push: wire.Push, on_progress: Callable[[], None]
    ) -> None:
        token = secrets.randbits(63)

        def send(over: Connection, part: tuple[int, int] | None) -> None:
            if part is not None:
                over.send(wire.Part(token, part))
            for _ in _send_shard(over, shard, shards.chunks_in(shard.label, part)):
                on_progress()
                self._require_round()
            over.receive(wire.Accepted)

        chunks = shards.chunks_in(shard.label)
        with lanes.opened(self._node, self.partner, connection.key, chunks) as opened:
            if opened:
                push = wire.PushInParts(push.shard, push.keep, push.to_disk, token=token)
            if connection.ask(push, wire.Accepted).has_it:
                return
            if opened:
                lanes.run(opened, chunks, send, while_waiting=connection.sync)
                connection.ask(wire.AllSent(), wire.Accepted)
            else:
                send(connection, None)

    def _push_kept_records(self, connection: Connection, labels: Iterable[RecordsLabel]) -> None:
        for label in labels:
            self._push_records(connection, label, self._node.bundles.get(label) or {})

    def _push_records(self, connection: Connection, label: RecordsLabel, bundle: Bundle) -> None:
        if not self._is_news(label, bundle):
            return
        connection.ask(wire.PushRecords(label, list(bundle)), wire.Accepted)
        self._stream(connection, _send_records(connection, bundle), len(bundle), _go_on)
        self._pushed[label] = bundle

    def _is_news(self, label: RecordsLabel, bundle: Bundle) -> bool:
        return bool(bundle) and self._pushed.get(label) != bundle

    def _stream(
        self, connection: Connection, sending: Iterator[int], count: int, on_progress: Callable[[], None]
    ) -> None:
        """Send this many chunks in bursts, and return when the partner has accepted all.

        Each turn of `sending` sends one chunk, and yields its length.
        """
        if self._throttle is None:
            self._throttle = Throttle(self._node.settings.bandwidth, _link_speed(connection))
        while count:
            self._pause(connection, on_progress)
            began_at = time.monotonic()
            cpu_at = time.thread_time()
            burst_bytes = self._throttle.burst_bytes
            size = 0
            while count and size < burst_bytes:
                size += next(sending)
                count -= 1
            if count:
                connection.sync()
            else:
                connection.receive(wire.Accepted)
            self._used_at = time.monotonic()
            took_s = self._used_at - began_at
            self._pauses_until = self._used_at + self._throttle.pause_s(size, took_s, time.thread_time() - cpu_at)

    def _pause(self, connection: Connection, on_progress: Callable[[], None]) -> None:
        while True:
            on_progress()
            self._require_round()
            left_s = self._pauses_until - time.monotonic()
            if left_s <= 0 or not self._is_training:
                return
            time.sleep(min(left_s, PAUSE_STEP_S))
            if time.monotonic() > self._used_at + ALIVE_S:
                connection.sync()
                self._used_at = time.monotonic()

    def _follow_steps(self) -> None:
        """Let the records of later steps follow a snapshot, for the check of its resume. Keep the connection alive."""
        while not self._has_ended.wait(LOOK_S):
            self._wakes_follower.clear()
            cpu_at = time.thread_time()
            try:
                self._push_steps()
                pause_s = self._look_pause_s(time.thread_time() - cpu_at)
            except (OSError, Refused) as error:
                log.debug("the records are not sent: %s", error)
                pause_s = RETRY_S
            if not self._has_ended.is_set():
                self._wakes_follower.wait(pause_s)
        with self._lock:
            self._disconnect()

    def _look_pause_s(self, cpu_s: float) -> float:
        """Later records are not urgent, because a dead host takes the job back to the partner's snapshot."""
        trainings = self.seat.trainings
        if trainings and self._node.collector(trainings[-1]).has_pinned_records:
            return ALIVE_S
        return min(cpu_s / (LOOK_CORE_SHARE * self.seat.workers) - LOOK_S, ALIVE_S)

    def _push_steps(self) -> None:
        has_turn = self._lock.acquire(blocking=False)
        try:
            for stem in self.seat.trainings if self._is_training else ():
                # This also keeps the pinned records while a long transfer has the connection.
                label, bundle = self._node.keep_records(stem, self.seat)
                if has_turn and self._is_news(label, bundle):
                    with self._turn() as connection:
                        self._push_records(connection, label, bundle)
            if has_turn and self._connection is not None and time.monotonic() > self._used_at + ALIVE_S:
                with self._turn() as connection:
                    connection.sync()
        finally:
            if has_turn:
                self._lock.release()


@contextmanager
def _blaming_changed_slot(shard: Shard) -> Iterator[None]:
    """A partner closes the connection if a chunk has changed on its way out of a slot. That is no network fault."""
    try:
        yield
    except OSError:
        if isinstance(shard, InSlot) and not shard.has_label():
            raise Refused(shards.SLOT_IS_GONE) from None
        raise


def _send_shard(connection: Connection, shard: Shard, chunks: range) -> Iterator[int]:
    for number, (chunk, checksum) in zip(chunks, shard.read(chunks), strict=True):
        if isinstance(shard, InSlot):
            connection.send_chunk_of_file(chunk, checksum, shard.slot.fd, HEAD + number * CHUNK_BYTES)
        else:
            connection.send_chunk(chunk, checksum)
        yield len(chunk)


def _send_records(connection: Connection, bundle: Bundle) -> Iterator[int]:
    for content in bundle.values():
        connection.send_chunk(content, shards.checksum_of(content))
        yield len(content)


def _link_speed(connection: Connection) -> float | None:
    """Return the `reported` of a `Throttle`."""
    address = connection.socket.getsockname()[0]
    if address == connection.socket.getpeername()[0]:
        return math.inf
    return speed_of(Path("/sys/class/net", interface_of(address)))
