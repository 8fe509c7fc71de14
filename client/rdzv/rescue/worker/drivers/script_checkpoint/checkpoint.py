"""The checkpoint of a hand-written loop, which both the script and its rescues write."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rdzv.api.checkpoints import files
from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.places.folder import Folder, stamp_of
from rdzv.rescue.storage.recalling import kin_of, seeker_of
from rdzv.rescue.worker import job, launcher_link
from rdzv.rescue.worker.drivers.script_checkpoint import continuation
from rdzv.rescue.worker.drivers.script_checkpoint.continuation import PointCounters
from rdzv.rescue.worker.files import reading, room
from rdzv.state import exchange
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange

LOOK_S = 5.0  # between two looks for a new checkpoint of the script


class LoopFile:
    """The checkpoint file that the script and its rescues share.

    All ranks make one at their first rescue point. Raises RuntimeError if the script has loaded a damaged rescue.
    """

    def __init__(self, folder: Folder, target: Path, shapes: str, ranks: Exchange, *, follows: bool) -> None:
        """`follows`: this process has trained another model before, whose steps say nothing about this one."""
        self._folder, self._shapes = folder, shapes
        self._stamp, self._looked_at = stamp_of(target), time.monotonic()
        self._unchecked: list[tuple[Folder, dict[str, Any]]] = []
        self._last: PointCounters | None = None
        self._facts: dict[str, Any] = {"shapes": shapes}
        self._foreign, damage = ranks.values(self._begin(target, follows=follows) if exchange.rank() == 0 else None)[0]
        if damage:
            raise RuntimeError(damage)

    def note_step(self, position: PointCounters, weights: list[str], *, has_updated: bool) -> dict[str, Any]:
        """Return what the record of this step's rescue has. `weights`: before the first update of this round."""
        for folder, rescue in self._unchecked:
            if line := continuation.difference(rescue, position, weights, has_updated=has_updated):
                launcher_link.not_resumed(line)
            else:
                launcher_link.log_on_rank_0(continuation.UNCHECKED)
            with suppress(OSError):
                folder.write_last_rescue(rescue | {"is_checked": True})
        last, self._last, self._unchecked = self._last, position, []
        if last is not None and last.step is not None and position.step is not None:
            key, value = (
                ("stride", position.step - last.step) if position.step > last.step else ("last_of_epoch", last.step)
            )
            self._facts = self._facts | {key: value}
        return self._facts | {"step": position.step, "epoch": position.epoch}

    def is_saved_again(self, target: Path) -> bool:
        """Return whether the script has written its file since the last such call. Most calls do not look."""
        if (now := time.monotonic()) < self._looked_at + LOOK_S:
            return False
        before, self._stamp, self._looked_at = self._stamp, stamp_of(target), now
        return before != self._stamp

    def why_not_replace(self, target: Path, position: PointCounters) -> str:
        """Return why the file has a state of this job that is at least as new. Empty: it has not."""
        if stamp_of(target) in (None, self._foreign):
            return ""
        if position.epoch is None and "last_of_epoch" in self._facts:
            return ""  # its steps begin again in each epoch, whose number is unknown
        found: Any = rescue if (rescue := self._folder.last_rescue()).get("path") == str(target) else None
        if found is None and not target.is_dir():
            with suppress(files.Incomplete, OSError):  # a kill has cut it short
                found = files.read_torch(target)
        saved = continuation.position_in(found if isinstance(found, Mapping) else {})
        if saved.step is None or position.step is None or saved.is_before(position):
            return ""
        return f"{target} has step {saved.step} of this job, and the workers have step {position.step}"

    def _begin(self, target: Path, *, follows: bool) -> tuple[object, str]:
        """Return the stamp of the file of an earlier job or model, and a line if the last rescue is damaged."""
        present, old = job.present(), self._folder.read()
        is_known = kin_of(present, self._folder.stem, old).goes_on and "foreign" in old and not follows
        foreign = old["foreign"] if is_known else stamp_of(target)
        with suppress(OSError):
            self._folder.write(vars(seeker_of(present).owner), foreign=foreign)
        stems = {*present.trainings, *(it.with_suffix("") for it in self._folder.stem.parent.glob("*.wrote"))}
        for folder in map(Folder, sorted(stems)):
            if (wrote := folder.read(".wrote")).get("shapes") != self._shapes:
                continue
            path, rescue = Path(wrote["path"]), folder.last_rescue()
            is_own = kin_of(present, folder.stem, wrote).goes_on or folder.stem in present.trainings
            if not is_own and path != target:
                continue  # it is that of another experiment
            try:  # damage may have changed its time
                if rescue or (path.is_file() and path.stat().st_size == wrote["size"]):
                    reading.verify(path)
            except Refused as why:
                folder.note_rescue(path)
                dropped = folder.drop()
                return foreign, f"rdzv: the script may have loaded the rescue {path}, but {why}. It is now {dropped}"
            if not rescue:
                continue
            self._unchecked += [] if rescue.get("is_checked") else [(folder, rescue)]
            room.keep_free(folder, sum(it.stat().st_size for it in (path, *path.glob("*"))))
        return foreign, ""
