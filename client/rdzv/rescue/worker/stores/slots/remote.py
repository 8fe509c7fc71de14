"""Read the shards that another node or a bucket has, through this node's mover."""

from __future__ import annotations

import os
import weakref
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, TypeVar

from torch import Tensor

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage import mover_calls, posting
from rdzv.rescue.storage.core.choice import Offered
from rdzv.rescue.storage.core.entries import Answer
from rdzv.rescue.storage.core.label import HEAD, Label, from_fields, to_fields
from rdzv.rescue.storage.mover_calls import Fetch, Holding, NoMover, Request, chunks_of, key_of, keyed
from rdzv.rescue.storage.places.place import ask
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker import job, launcher_link
from rdzv.rescue.worker.stores.slots.image import Image
from rdzv.rescue.worker.tensor_keys import Key
from rdzv.state.errors import Refused
from rendezvousd.common.memory_file import memory_file
from rendezvousd.common.partners import Peer

T = TypeVar("T")


def call(request: Request[T], fds: Sequence[int] = (), *, stall_s: float | None = None) -> T:
    """See `Door.call`. Raises Refused, and NoMover also if there is none."""
    found = posting.door()
    if found is None:
        raise NoMover("the node has no mover")
    return found.call(request, fds, stall_s=stall_s)


def survey() -> list[Holding]:
    """Return what this node's mover knows of, on the node's first rank. A mover that fails has nothing."""
    if job.present().peer is not None and os.environ.get("LOCAL_RANK", "0") == "0":
        with suppress(Refused):
            return call(mover_calls.Survey())
    return []


def in_bucket(training: str) -> Answer[list[Label]]:
    """Return the shards of a training in the job's bucket. A damaged one gets a line."""

    def read() -> list[Label]:
        found = call(mover_calls.ListStored(key_of(training)), stall_s=mover_calls.LISTING_S)
        if found.problem:
            launcher_link.say_once(f"cannot use {bucket}/{found.problem}")
        return [replace(shard, training=training) for shard in found.shards]

    bucket = job.present().bucket
    return ask(f"read the snapshots in {bucket}", read) if bucket else Answer()


def void_in_bucket(training: str) -> None:
    """Take the snapshots of a training in the job's bucket out of use for good. Raises Refused."""
    if job.present().bucket:
        call(mover_calls.Drop(key_of(training), is_final=True), stall_s=mover_calls.LISTING_S)


def peer_to_fields(peer: Peer | None) -> Any:
    """Return values for JSON."""
    return None if peer is None else [peer.node_name, peer.address, peer.port]


def peer_from_fields(fields: Any) -> Peer | None:
    return None if fields is None else Peer(node_name=fields[0], address=fields[1], port=fields[2])


def offer_to_fields(offer: Offered) -> list[Any]:
    return [to_fields(offer.shard), peer_to_fields(offer.peer)]


def offer_from_fields(fields: Sequence[Any]) -> Offered:
    return Offered(from_fields(fields[0]), peer_from_fields(fields[1]))


class FetchedImage(Image):
    """A shard in a file in memory, which ends with this object. A tensor that is not there yet is fetched when read."""

    def __init__(self, offer: Offered, *, is_whole: bool) -> None:
        """`is_whole`: fetch all at once. Raises Refused and OSError."""
        self._fd = memory_file("rdzv-fetched")
        weakref.finalize(self, os.close, self._fd)
        self._peer = offer.peer
        self.label = offer.shard
        self.label = self._fetch(None if is_whole else (0, 0))  # a replica may have other offsets
        self._lacking = set() if is_whole else set(chunks_of(HEAD, self.label.end))
        self._require(self.label.table_at, self.label.end)
        super().__init__(self._fd, self.label)

    def tensor(self, key: Key) -> Tensor:
        """Raises ConnectionError, and not Refused, because the snapshot is not at fault."""
        found = super().tensor(key)
        try:
            self._require(self.table[key].at, self.table[key].at + found.nbytes)
        except Refused as why:
            raise lost(self.label, why) from None
        return found

    def move_to(self, slot: Slot) -> None:
        """Make this whole shard the content of a slot. Raises OSError."""
        slot.allocate(self.label.end)
        at = os.lseek(slot.fd, HEAD, os.SEEK_SET)
        while at < self.label.end:
            at += os.sendfile(slot.fd, self._fd, at, self.label.end - at)
        slot.commit(self.label)

    def _read(self, at: int, length: int) -> bytes:
        self._require(at, at + length)
        return super()._read(at, length)

    def _require(self, begin: int, end: int) -> None:
        lacking = [number for number in chunks_of(begin, end) if number in self._lacking]
        if lacking and self._fetch((lacking[0], lacking[-1] + 1)) != self.label:
            raise Refused("its source has replaced the shard")
        self._lacking.difference_update(lacking)

    def _fetch(self, chunks: tuple[int, int] | None) -> Label:
        request = Fetch(source=self._peer, shard=keyed(self.label), chunks=chunks)
        stall_s = mover_calls.TRANSFER_S if self._peer is None else None
        return replace(call(request, [self._fd], stall_s=stall_s), training=self.label.training)


def lost(shard: Label, why: Refused) -> ConnectionError:
    """Return the error for a source that fails after the search. The next round searches again."""
    return ConnectionError(f"rdzv: cannot fetch the shard of rank {shard.ranks[0]}: {why}")
