"""The writer of a training's `Index`. Rank 0 changes it, and the shards of other ranks have its first state."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage import posting
from rdzv.rescue.storage.core.index import Index
from rdzv.rescue.storage.core.manifest import INDEX
from rdzv.rescue.storage.errands import Put
from rdzv.rescue.storage.places import moves
from rdzv.rescue.storage.places.folder import Folder, of_this_round, stamp_of
from rdzv.rescue.worker.files import attachments
from rdzv.rescue.worker.identity.proofs import Proof, proof_of
from rdzv.state import exchange

if TYPE_CHECKING:
    from typing_extensions import Unpack

CHECKPOINTS_MAX = 16


class Best(NamedTuple):
    path: str
    step: int
    proof: Proof


class Record:
    """On other ranks, and without a shared folder, it is empty and all changes do nothing."""

    def __init__(self, folder: Folder | None, fields: Mapping[str, Any] | None = None) -> None:
        self._folder = folder if exchange.rank() == 0 else None
        self.fields = cast(Index, {} if self._folder is None else dict(fields or {}))
        if folder is not None and fields:
            attach(folder, fields)

    @property
    def is_kept(self) -> bool:
        return self._folder is not None

    def update(self, **fields: Unpack[Index]) -> None:
        self._post(fields, makes_folder=False)

    def _post(self, fields: Index, *, makes_folder: bool) -> None:
        if self._folder is not None:
            self.fields.update(fields)
            self.fields["revision"] = _next_revision(self.fields)
            posting.post(Put(os.fsencode(self._folder.stem), ".json", attach(self._folder, self.fields), makes_folder))

    def begin_checkpoint(self, path: str, step: int) -> None:
        best = best_in(self.fields)
        if best is not None and best.path == path:
            self.fields["best"] = None
        self._post({"begun": [*self.fields.get("begun", [])[-CHECKPOINTS_MAX:], [path, step]]}, makes_folder=True)
        posting.settle()

    def begun_since(self, step: int) -> set[str]:
        """Return the paths of the saves that followed the update of this step."""
        return {path for path, at in self.fields.get("begun", []) if at >= step}

    def add_checkpoint(self, path: str, *, is_finite: bool) -> None:
        others = [it for it in self.fields.get("checkpoints", ()) if it["path"] != path]
        stamp = None if Path(path).is_dir() else stamp_of(Path(path))  # it counts if the proof is empty
        new = {"path": path, "stamp": stamp, "proof": proof_of(path), "is_finite": is_finite}
        finite = [it for it in others if it["is_finite"]]  # a long run of NaN must not push them out
        kept = [it for it in others if it in finite[-CHECKPOINTS_MAX:] or it in others[-CHECKPOINTS_MAX:]]
        if [*kept, new] != self.fields.get("checkpoints"):
            self.update(checkpoints=[*kept, new])

    def note_best(self, path: str, step: int) -> None:
        best = Best(path, step, proof_of(path))
        if best != best_in(self.fields):
            self.update(best=list(best))

    def end_span(self) -> None:
        """The script has left the training, so its further files are not those of the training."""
        if spans := self.fields.get("spans"):
            self.update(spans=[*spans[:-1], [spans[-1][0], time.time_ns()]])

    def end(self, weights: str) -> None:
        """A trainer that resumes from its last checkpoint makes more steps, so that is no longer offered."""
        finals = [*self.fields.get("final_weights", [])[-1:], weights]
        self.update(has_ended=True, final_weights=finals, checkpoints=[])


def attach(folder: Folder, fields: Mapping[str, Any]) -> bytes:
    """Give an index to the next shards of this rank, and return its text."""
    content = json.dumps(of_this_round({moves.FOLDER: moves.place_of(folder.stem), **fields})).encode()
    attachments.by_training[str(folder.stem)].descriptions[INDEX] = attachments.Content.of(content)
    return content


def restore(folder: Folder) -> None:
    """Make the folder again after a clean-up, while the job is known to live. Raises OSError."""
    if (content := attachments.by_training[str(folder.stem)].descriptions.get(INDEX)) is not None:
        folder.put_if_missing(json.loads(content.since(0)))


def write_now(folder: Folder, old: Mapping[str, Any], **fields: Unpack[Index]) -> dict[str, Any]:
    """Change the index of a training that is not running, and return it. Its folder may refuse the write."""
    new = {**old, "revision": _next_revision(old), **fields, moves.FOLDER: moves.place_of(folder.stem)}
    if not folder.is_away:
        with suppress(OSError):
            folder.write(new)
    return new


def _next_revision(fields: Mapping[str, Any]) -> list[int]:
    rounds, changes = fields.get("revision", (0, 0))
    return [rounds, changes + 1]


def best_in(fields: Mapping[str, Any]) -> Best | None:
    return Best(*fields["best"]) if fields.get("best") else None
