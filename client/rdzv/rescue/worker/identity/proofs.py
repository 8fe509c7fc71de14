"""Whether a checkpoint, which is a file or a folder, is still what a training has written.

An unchanged file shows that by its time and its size. A copy may have another time, so it is compared by a few blocks.
The last ones of a file of `torch.save` have the checksums of its tensors.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.places.folder import stamp_of
from rdzv.rescue.storage.places.place import ABSENT

FILES_MAX = 8  # of a folder
BLOCKS = 8
BLOCK_BYTES = 4 << 10
TAIL_BYTES = 32 << 10
_OF_OTHER_RANKS = "rng_state"  # these files may be written after rank 0 has finished

Proof: TypeAlias = Mapping[str, Sequence[Any]]  # a `_Mark` for each file, by its path in the checkpoint


class _Mark(NamedTuple):
    stamp: list[int] | None
    digest: str


def proof_of(checkpoint: str) -> Proof:
    """Return the proof of a checkpoint that has just been written. Empty: it has no file on this host.

    A file that cannot be read counts only while its time and its size stay the same.
    """
    top = Path(checkpoint)
    proof = {}
    for file in _chosen_in(top):
        digest = ""
        with suppress(OSError):
            digest = _digest(file)
        if stamp := stamp_of(file):
            proof[str(file.relative_to(top))] = list(_Mark(stamp, digest))
    return proof


def is_replaced(checkpoint: str, proof: Proof) -> bool:
    """Return whether any file has other content. A script may remove some, such as the optimizer. Raises OSError.

    Rule "A path is no proof": A checkpoint or a best model counts for a training only while it is what that training
    has written. A folder without a recorded proof is trusted.
    Why: Folds, seeds and stages often share one folder, and would succeed with each other's weights.
    Checked in tests/rescue/unit/worker/test_stages.py.
    """
    has_any = False
    for name, fields in proof.items():
        file = Path(checkpoint, name)
        mark = _Mark(*fields)
        with suppress(*ABSENT):
            if stamp_of(file) != mark.stamp and _digest(file) != mark.digest:
                return True
            has_any = True
    return bool(proof) and not has_any and os.path.exists(checkpoint)


def _chosen_in(top: Path) -> list[Path]:
    """Return the first file of each kind, so that many shards hide no other file. The largest ones come first."""
    if not os.path.isdir(top):
        return [top]
    kinds: dict[str, Path] = {}
    for folder, _, names in os.walk(top):
        for name in sorted(names):
            if not name.startswith(_OF_OTHER_RANKS):
                kind = "".join(letter for letter in os.path.join(folder, name) if not letter.isdigit())
                kinds.setdefault(kind, Path(folder, name))
    return sorted(kinds.values(), key=_size_of, reverse=True)[:FILES_MAX]


def _size_of(file: Path) -> int:
    with suppress(OSError):
        return file.stat().st_size
    return 0


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        digest = hashlib.sha256(b"%d" % size)
        for block in range(BLOCKS):
            digest.update(os.pread(file.fileno(), BLOCK_BYTES, size * block // BLOCKS))
        digest.update(os.pread(file.fileno(), TAIL_BYTES, max(0, size - TAIL_BYTES)))
    return digest.hexdigest()[:16]
