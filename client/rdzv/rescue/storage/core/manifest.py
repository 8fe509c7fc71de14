"""What a shard has beside its tensors, in a form that needs neither torch nor pickle. Pure.

    tensors | attachments | manifest | footer | table | small state

The footer ends at `Label.table_at`, so the label needs no field for it.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct, json

MAGIC = b"rdzvmani"
FOOTER = struct.Struct("<II8s")  # the length and the CRC-32 of the manifest, and MAGIC
# No resumed step depends on these two attachments. rdzv.rescue.worker.files.attachments names all others.
INDEX = "index"  # the training's `Index` as JSON, at the time of the copy
NAMES = "names"  # `Names` as JSON


class Attached(NamedTuple):
    at: int  # from the beginning of the head
    length: int
    checksum: int  # CRC-32


class Manifest(Struct, frozen=True, kw_only=True):
    training: str  # see `key_of`
    owner: str  # the uid of the job
    step: int
    rank: int  # whose attachments these are. The rows of its replicas have theirs
    run_id: str
    command: str  # without secrets
    saved_at: float  # Unix time
    attachments: dict[str, Attached] = {}


class Part(NamedTuple):
    """A row of the table: where the elements of one tensor are."""

    name: str
    key: str  # see rdzv.rescue.worker.tensor_keys
    dtype: str
    is_on_cpu: bool
    whole: Sequence[int]  # the shape of the tensor of all ranks
    begin: Sequence[int]  # of this part in it
    shape: Sequence[int]
    at: int


class Optimized(Struct, frozen=True):
    """One parameter of an optimizer."""

    weight: str
    state: dict[str, str]  # its tensors in the table, by keys such as "exp_avg"


class Names(Struct, frozen=True, kw_only=True):
    """The `Part.name` of each entry of a `state_dict()`. Tied weights have the same one.

    A name that no table has is a small buffer in the small state, or a weight that is not saved.
    """

    models: dict[str, dict[str, str]] = {}
    optimizers: dict[str, list[list[Optimized]]] = {}  # their groups
    is_flattened: bool = False  # the tensors are the buffers of DeepSpeed or FSDP1, and not parts of the weights
    configs: dict[str, str] = {}  # the config.json of each model of Transformers
    has_own_save: bool = False  # the class of its trainer overrides how the weights are saved


def encode(manifest: Manifest) -> bytes:
    """Return a manifest with its footer.

    Rule "A shard is whole": All that a resume needs is in the body of a shard, and travels with its tensors. A shard
    that lacks an attachment of its data is not used.
    Why: A stream that is read again without its random numbers leaves samples out, and the job still succeeds.
    Checked in tests/rescue/sim/test_catalogue.py.
    """
    text = json.encode(manifest)
    return text + FOOTER.pack(len(text), zlib.crc32(text), MAGIC)
