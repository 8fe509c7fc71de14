"""What a shard is of, and its format. A slot and a file have the same bytes:

head    MAGIC, the version, the length and the CRC-32 of the label, and the label as JSON; HEAD bytes in all
body    see rdzv.rescue.worker.stores.slots.image. The launcher copies it, and never decodes it
"""

from __future__ import annotations

import json
import re
import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from rdzv.state.errors import Refused

MAGIC = b"rdzvshrd"
VERSION = 3  # 1 has no long bytes as tensors, and no chunks of dictionaries. 2 has no seals and attached rows
HEAD = 1 << 16
BLIND = "x"  # ends the token of a round that has gone on although it could not read a place
_PREFIX = struct.Struct("<8sIII")


@dataclass(frozen=True, kw_only=True, order=True)
class Name:
    """Names a snapshot. A greater one is newer, without any clock."""

    generation: int  # of its round; see `Generations`
    number: int  # of its boundary in this round
    step: int
    token: str  # random: a round that cannot record its generation may share it with another one

    @staticmethod
    def parse(text: str) -> Name | None:
        """Return the name of a snapshot's folder. None: it is another file."""
        found = re.fullmatch(r"(\d{1,18})-(\d{1,18})-step-(-?\d{1,18})-(.*)", text)
        if found is None:
            return None
        return Name(generation=int(found[1]), number=int(found[2]), step=int(found[3]), token=found[4])

    @property
    def is_blind(self) -> bool:
        return self.token.endswith(BLIND)

    @property
    def round_token(self) -> str:
        """The token without its variant."""
        return self.token.rpartition("_")[2]

    def with_variant(self, variant: str) -> Name:
        """Return the name of another state of this step, whose shards must not be mixed with its own."""
        return replace(self, token=f"{variant}_{self.token}") if variant else self

    def __str__(self) -> str:
        return f"{self.generation}-{self.number}-step-{self.step}-{self.token}"


class Seal(NamedTuple):
    """Checksums of what a rank of a loop has assumed when it has copied a step, before it has heard from the others."""

    batch: int  # its place in the loop, by the index of its batch
    collectives: int  # the same by the number of its collectives, because a rank may skip a batch
    common: int  # how the common tensors are divided, and their elements; 0: it has copied all its tensors

    @staticmethod
    def agree(seals: Sequence[Seal]) -> bool:
        """Return whether shards with these seals are of one state."""
        is_one_place = len({seal.batch for seal in seals}) < 2 or len({seal.collectives for seal in seals}) < 2
        return is_one_place and len({seal.common for seal in seals}) < 2


@dataclass(frozen=True, kw_only=True)
class Label:
    """Describes one shard."""

    name: Name
    training: str  # see `Folder.stem`
    ranks: tuple[int, ...]  # that have this shard; several are replicas, as under HSDP
    world_size: int
    is_portable: bool  # another number of ranks can load the snapshot
    table_at: int = 0  # offsets from the beginning of the head
    small_at: int = 0
    rows_at: int = 0  # 0: no rows are attached
    end: int = 0
    checksum: int | None = None  # CRC-32 of the body, in a file
    seal: Seal | None = None  # until the ranks have voted. The label is then *provisional*, and has only its own rank

    @property
    def snapshot_bytes(self) -> int:
        """Return the size of the files of its snapshot, if all shards are as large as this one."""
        return self.end * self.world_size // len(self.ranks)


def encode(label: Label) -> bytes:
    """Return the used part of a head. Raises Refused."""
    text = json.dumps(to_fields(label), separators=(",", ":")).encode()
    if _PREFIX.size + len(text) > HEAD:
        raise Refused(f"{len(label.ranks)} replicas of a shard are too many")
    return _PREFIX.pack(MAGIC, VERSION, len(text), zlib.crc32(text)) + text


def decode(head: bytes) -> Label | None:
    """Return the label of a head. None: it is empty or torn. Raises Refused for another version."""
    if len(head) < _PREFIX.size or not head.startswith(MAGIC):
        return None
    _, version, length, checksum = _PREFIX.unpack_from(head)
    if zlib.crc32(text := head[_PREFIX.size : _PREFIX.size + length]) != checksum or not text:
        return None
    if not 1 <= version <= VERSION:
        raise Refused(f"it has version {version} of the format, and this rendezvousd reads {VERSION}")
    return from_fields(json.loads(text))


def to_fields(label: Label) -> dict[str, Any]:
    """Return a label as values for JSON."""
    return vars(label) | {"name": vars(label.name)}


def from_fields(fields: dict[str, Any]) -> Label:
    seal = Seal(*fields["seal"]) if fields.get("seal") else None
    return Label(**fields | {"name": Name(**fields["name"]), "ranks": tuple(fields["ranks"]), "seal": seal})
