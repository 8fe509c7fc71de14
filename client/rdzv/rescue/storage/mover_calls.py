"""The calls of a worker or a launcher to the mover of its node; see rdzv.rescue.storage.mover. It needs no torch.

All callers share one socket, the *door*. A call sends a new socket through it, and uses that for its request and the
reply. The launcher holds both ends of the door, so running workers also reach a mover that has replaced another.
"""

from __future__ import annotations

import array
import os
import socket
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any, Generic, TypeAlias, TypeVar

from msgspec import Raw, Struct, msgpack

from rdzv.rescue.storage.core.label import HEAD, Label, Name
from rdzv.rescue.storage.core.retention import JobEnd
from rdzv.rescue.worker.job import ASIDE
from rdzv.state import meanwhile
from rdzv.state.errors import Refused, Unreachable
from rendezvousd.common.memory_file import memory_file
from rendezvousd.common.partners import Partners, Peer

T = TypeVar("T")

CHUNK_BYTES = 1 << 20  # of a shard's body; each has a checksum
FRAME = struct.Struct("<QQ")  # the length of a message, or 0 for a heartbeat; a count of the call's progress
ERRANDS = b"e"  # in the door, with a file that has them. Any other byte begins a call
BEAT_S = 1.0
SILENT_BEATS = 10  # counted, and not timed, because a scheduler may suspend the whole node
LISTING_S = 15.0  # without progress of a small call to a bucket
TRANSFER_S = 150.0  # the same for a shard
NO_ROOM = "it has no memory to spare"  # ends the problem of a `Send`


class NoMover(Unreachable):
    """The mover has died, or does not reply."""


@lru_cache
def key_of(training: str) -> str:
    """Return the name of a training for other nodes and for a bucket. Nodes may have its folder at different paths."""
    stem = Path(training)
    return stem.name + "-aside" * sum(folder.suffix == ASIDE for folder in stem.parents)


def keyed(shard: Label) -> Label:
    """Return a label as all calls have it, with the key in the place of its training."""
    return replace(shard, training=key_of(shard.training))


def chunks_of(begin: int, end: int) -> range:
    """Return the numbers of the chunks with these offsets of a shard."""
    return range((begin - HEAD) // CHUNK_BYTES, -(-(end - HEAD) // CHUNK_BYTES))


class RecordsLabel(Struct, frozen=True, kw_only=True):
    """Describes the records of steps that one node has made of a training in one round."""

    training: str  # see `key_of`
    round: int
    launcher: str
    first_rank: int
    workers: int

    @property
    def ranks(self) -> range:
        return range(self.first_rank, self.first_rank + self.workers)


class Holding(Struct, frozen=True, kw_only=True):
    """What one mover can serve."""

    peer: Peer
    shards: list[Label] = []
    records: list[RecordsLabel] = []
    ranks: list[int] = []  # of its seat
    uses_disk: bool = False  # see `Copies`


class StoredTraining(Struct, frozen=True, kw_only=True):
    """A training of which a bucket has snapshots."""

    stem: bytes  # empty: the job has succeeded
    job: str
    run: str
    renewed_at: float = 0.0  # see `Listed`


class Listing(Struct, frozen=True, kw_only=True):
    """The shards of a training in a bucket."""

    shards: list[Label] = []
    problem: str = ""  # of the first manifest that cannot be read


class Request(Struct, Generic[T], frozen=True, kw_only=True, tag=True):
    """A call whose result is a T."""


class Ping(Request[int], frozen=True):
    """Return the bytes of the copies that the mover keeps."""


class Attach(Request[None], frozen=True):
    """Take the descriptors of one worker: its records of steps, and then its slots."""

    local_rank: int


class Listen(Request[None], frozen=True):
    """Answer other movers at the attached socket."""


class Enter(Request[None], frozen=True, kw_only=True):
    """Follow this round. The launcher repeats the call when a field changes."""

    round: int = 0
    round_uid: str = ""
    job_uid: str = ""
    partners: Partners | None = None
    first_rank: int = 0
    workers: int = 0  # 0: the node has no seat
    world_size: int = 0
    trainings: tuple[bytes, ...] = ()  # the last two that the workers have used in this round
    last_training: bytes = b""  # of the job, in any round. Its disk takes the copies that do not fit into memory
    is_leaving: bool = False  # so the node takes nothing over

    @property
    def ranks(self) -> range:
        return range(self.first_rank, self.first_rank + self.workers)


class Spill(Request[None], frozen=True):
    """Move the copies to the disk of this training, with this node's own shards of the partners' snapshots."""

    stem: bytes


class Send(Request[float], frozen=True, kw_only=True):
    """Send the shard in the attached slot to the partner. Return the CPU seconds that the mover has used for it."""

    stem: bytes
    shard: Label
    keep: Name | None  # the partner must not replace this snapshot
    is_local: bool  # the nodes share no folder
    with_tensors: bool  # False: another rank sends them, or another host has them
    from_file: bool = False  # no slot is attached. The shard goes from this node's disk to that of the partner
    is_urgent: bool = False  # only a rate that the user has given limits it


class Write(Request[float], frozen=True, kw_only=True):
    """Write the shard in the attached slot to the bucket, or else to the folder. Return the seconds that it took."""

    stem: bytes
    shard: Label
    to_folder: bool = False  # also if the job has a bucket
    is_local: bool = False  # see `Files` for these two
    may_fill_disk: bool = False


class Salvage(Request[int], frozen=True, kw_only=True):
    """Write the copies of this step to storage, with the node's own shards of it. Return their bytes."""

    stem: bytes
    step: int


class Tidy(Request[None], frozen=True, kw_only=True):
    """Remove from storage what a complete snapshot replaces, or else the parts of this one."""

    training: str  # its key in the bucket; empty: only the folder is tidied
    name: Name
    is_complete: bool
    keeps_spare: bool = True  # in the folder
    stem: bytes = b""  # empty: only the bucket is
    whole: list[Name] = []  # see `Place.entries`


class Settle(Request[bool], frozen=True):
    """See `Clerk.settle`."""

    seconds: float


class Survey(Request[list[Holding]], frozen=True):
    """Return the copies and records of this mover, and then all that the round's bystanders have."""


class ListStored(Request[Listing], frozen=True):
    """Return the shards in the bucket."""

    training: str


class HasWhole(Request[bool], frozen=True):
    """Return whether the bucket has all shards of this one's snapshot."""

    shard: Label


class Fetch(Request[Label], frozen=True, kw_only=True):
    """Write a shard, or some chunks of it, to their offsets in the attached file. Return its label at the source."""

    source: Peer | None  # None: the bucket
    shard: Label
    chunks: tuple[int, int] | None = None  # the first, and the one after the last


class FetchRecords(Request[dict[str, bytes]], frozen=True, kw_only=True):
    """Return the records of one rank, by their endings."""

    source: Peer
    records: RecordsLabel
    rank: int


class FetchStoredRecords(Request[dict[str, bytes]], frozen=True):
    """The same for the records that the bucket has beside a shard."""

    shard: Label


class Promise(Request[bool], frozen=True):
    """Return whether another node will take these snapshots, if the next round goes on without this one."""

    round_uid: str  # that has ended
    names: list[Name]


class HandOver(Request[str], frozen=True):
    """Keep the promise, and return the name of the node that has the shards. Empty: there was nothing to send."""

    is_leaving: bool = False  # see `Enter`
    with_all: bool = False  # a host may have died, so the job may need the partners' snapshot


class Forget(Request[None], frozen=True):
    """Free the copies and records of a training."""

    training: str


class Drop(Request[None], frozen=True):
    """Take the snapshots of a training in the bucket out of use, also for later jobs."""

    training: str
    is_final: bool = False  # `TakeBack` does not undo it


class TakeBack(Request[None], frozen=True):
    """Leave the furthest snapshot that this job has dropped to later jobs."""

    training: str


class Recall(Request[list[StoredTraining]], frozen=True):
    """Return the trainings in the bucket that this job continues."""

    lineage: str = ""  # return those of this lineage instead


class Unfinished(Request[list[str]], frozen=True):
    """See `retention.unfinished`."""

    end: JobEnd


class ShowLife(Request[None], frozen=True):
    """Show the other runs of the lineage in the bucket that this job still has its training."""

    training: str


class Sweep(Request[list[str]], frozen=True, kw_only=True):
    """Remove from the bucket what the end of the job has made useless, and return the lines about that."""

    end: JobEnd
    is_over: bool  # False: the job may go on without this node
    leaves_run_id: bool = False


AnyRequest: TypeAlias = (
    Ping
    | Attach
    | Listen
    | Enter
    | Spill
    | Send
    | Write
    | Salvage
    | Tidy
    | Survey
    | ListStored
    | HasWhole
    | Fetch
    | FetchRecords
    | FetchStoredRecords
    | Promise
    | HandOver
    | Forget
    | Drop
    | TakeBack
    | Recall
    | ShowLife
    | Sweep
    | Unfinished
    | Settle
)


class Envelope(Struct, frozen=True):
    request: AnyRequest
    round: int  # the mover first waits until it follows this round


class Reply(Struct, frozen=True):
    result: Raw
    problem: str = ""
    may_pass: bool = False  # the problem is no definite answer


class Door:
    """The callers' end of the door. It does not own its descriptor. Any thread may call."""

    def __init__(self, fd: int, round_number: int = 0, *, silent_beats: int = SILENT_BEATS) -> None:
        """`silent_beats`: after this many, a call gives the mover up."""
        self._silent_beats = silent_beats
        self._fd = fd
        self._round = round_number

    def call(
        self,
        request: Request[T],
        fds: Sequence[int] = (),
        *,
        stall_s: float | None = None,
        on_progress: Callable[[], None] = lambda: None,
    ) -> T:
        """Block until the mover has the result.

        Raises Refused if the call fails or makes no progress for `stall_s`, and NoMover. The mover abandons a call
        whose caller has gone.
        """
        untyped: Any = request
        data = msgpack.encode(Envelope(untyped, self._round))
        try:
            with self._open(fds) as line:
                line.settimeout(BEAT_S * self._silent_beats)
                line.sendall(FRAME.pack(len(data), 0) + data, socket.MSG_NOSIGNAL)
                reply = msgpack.decode(receive(line, stall_s, on_progress, self._silent_beats), type=Reply)
        except OSError as error:
            raise NoMover(f"the node's mover does not reply ({error.strerror or error})") from None
        return result_of(request, reply)

    def post(self, errands: bytes) -> None:
        """Leave errands in the door. Raises BlockingIOError if it is full, and OSError."""
        with open(memory_file("rdzv-errands"), "wb") as file:
            file.write(errands)
            file.flush()
            self._pass(ERRANDS, [file.fileno()])

    def _open(self, fds: Sequence[int]) -> socket.socket:
        ours, theirs = socket.socketpair()
        try:
            with theirs:
                self._pass(b"!", [theirs.fileno(), *fds])
        except OSError:
            ours.close()
            raise
        return ours

    def _pass(self, kind: bytes, fds: Sequence[int]) -> None:
        with socket.socket(fileno=os.dup(self._fd)) as door:
            rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds)
            door.sendmsg([kind], [rights], socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)


def result_of(request: Request[T], reply: Reply) -> T:
    """Raises Refused, or Unreachable if the call has had no definite answer."""
    if reply.problem:
        raise (Unreachable if reply.may_pass else Refused)(reply.problem)
    untyped: Any = request
    result: T = msgpack.decode(reply.result, type=untyped.__orig_bases__[0].__args__[0])
    return result


def receive(
    line: socket.socket,
    stall_s: float | None = None,
    on_progress: Callable[[], None] = lambda: None,
    silent_beats: int = SILENT_BEATS,
) -> bytearray:
    """Return the next message on the socket of a call. Raises OSError, and Refused after `stall_s` without progress."""
    line.settimeout(BEAT_S)
    last_progress = 0
    progressed_at = time.monotonic()
    while True:
        length, progress = FRAME.unpack(_read(line, FRAME.size, silent_beats))
        if length:
            return _read(line, length, silent_beats)
        if progress != last_progress:
            on_progress()
            last_progress = progress
            progressed_at = time.monotonic()
        elif stall_s is not None and time.monotonic() > progressed_at + stall_s:
            raise Unreachable(f"it has made no progress for {stall_s:.0f} s")


def _read(line: socket.socket, size: int, silent_beats: int) -> bytearray:
    data = bytearray(size)
    rest = memoryview(data)
    silent = 0
    while rest:
        meanwhile.beat()
        try:
            count = line.recv_into(rest)
        except TimeoutError:
            silent += 1
            if silent == silent_beats:
                raise
            continue
        if not count:
            raise ConnectionError("it has ended")
        rest = rest[count:]
    return data
