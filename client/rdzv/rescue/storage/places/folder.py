"""The files of one training, in a hidden folder that rdzv.rescue.worker.files.places chooses. It needs no torch.

NAME.pt       a trainer's rescue. That of a hand-written loop is the script's own file
NAME.ckpt     Lightning's own checkpoint of a drain, if the training cannot be rescued
NAME.end      the weights with which a trainer has ended, such as its best model
NAME.best     the same for a sharded model, as a copy of its best checkpoint
NAME.json     which round trains, and its `Index`
NAME.wrote    which file the last rescue is, and its step
NAME.before   the script's own last checkpoint, which a rescue has replaced
NAME.dropped  a rescue point's file that is not in use; NAME.dropped-wrote is its record
NAME.probed   the same, for the time of a probe
NAME.failed   the script's own checkpoint that a failed job has put back; a requeue undoes that
NAME.aside    a folder with the rescue or the snapshots that were set aside; see disk.py
NAME.doubts   the steps whose saved state may lack a change; see rdzv.rescue.worker.check.stale_steps
NAME.batch    the global batch of a trainer
NAME.job      see claims.py
NAME.shards   the snapshots of a sharded model; see rdzv.rescue.storage.places.files
NAME.generation-*  see rdzv.rescue.storage.places.generations
NAME.steps-*  the records of the steps after NAME.pt, with which a later job checks its resume
NAME.saving-* the file that a rank is saving; see rdzv.rescue.worker.files.torn_saves
NAME.written-* see rdzv.rescue.worker.process.later_files
NAME.done-*   see rdzv.rescue.worker.process.repeated_files
NAME.later    see rdzv.rescue.worker.script_files
NAME.named-*  a line that the job has printed; see rdzv.rescue.worker.process.watch
NAME.torn     such a file was removed, and the script has not saved since
NAME.*.tmp    a rescue that is being written
NAME.*.new    a small file that is being written

rdzv.rescue.storage.migrations lists further endings.
A file server has its own clock, so the time of a file is only ever compared with that of a file.
"""

from __future__ import annotations

import fnmatch
import glob
import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from rdzv.api import worker
from rdzv.api.checkpoints import placeholder
from rdzv.api.publishing import flush, keep_modes
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.storage import migrations
from rdzv.rescue.storage.places import moves, privacy
from rdzv.rescue.storage.places.place import ABSENT, may_pass, names_in, status_of
from rdzv.rescue.worker import job
from rdzv.state.errors import Hopeless, Refused
from rendezvousd.common.whole_files import remove, write_whole

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from rdzv.rescue.storage.core.index import Index

OF_REHEARSAL = ".rehearsal"  # so that it leaves the rescues of real jobs alone
HIDDEN = OF_REHEARSAL if worker.REHEARSAL in os.environ else ".rescue"
VERSION = 2  # of the records
NO_PLACE = "its nodes cannot write beside its output folder. Give --rescue-dir"
DROPPED = ".dropped"
PROBED = ".probed"
_OF_STATE = (".pt", ".ckpt", ".end", ".best", ".before", DROPPED, PROBED, job.ASIDE)
_RECORDS = (".json", ".wrote", f"{DROPPED}-wrote", f"{PROBED}-wrote", ".failed")
_ENDINGS = (*_OF_STATE, *_RECORDS, ".unfit", ".doubts", ".batch", ".shards", ".job", ".torn", ".later", ".cause")

Stamp: TypeAlias = list[int]


class Damaged(Refused):
    """A record is there, but cannot be parsed."""


def stems_in(place: Path) -> list[Path]:
    """Return the trainings in a folder. Raises OSError."""
    return [place / name.removesuffix(".json") for name in names_in(place) if name.endswith(".json")]


def parse(content: bytes) -> dict[str, Any]:
    """Return a record in today's form. Raises Damaged."""
    try:
        record = json.loads(content)
    except (ValueError, RecursionError):
        raise Damaged("it is damaged") from None
    if not isinstance(record, dict) or "version" not in record:
        raise Damaged("it is damaged")
    if record["version"] not in (1, VERSION):
        raise Damaged(f"it has another version of the format, and this rendezvousd reads {VERSION}")
    return migrations.record(record)


def of_this_round(fields: dict[str, Any]) -> dict[str, Any]:
    """Return a record with these fields. Only a worker calls this."""
    return {"job": os.environ[worker.JOB_UID]} | fields | {"version": VERSION, "round": os.environ[worker.ROUND_UID]}


def stamp_of(path: Path) -> Stamp | None:
    """Return a value that changes when the file is written again. None: there is no file."""
    try:
        found = path.lstat()
    except OSError:
        log_swallowed()
        return None
    return [found.st_mtime_ns, found.st_size]


def forget_cached(folder: Path) -> None:
    """Let NFS forget which files a folder has lacked. Opening it does that, unlike stat(). Raises OSError.

    A whole listing would grow with the number of ranks.
    """
    with os.scandir(folder) as entries:
        next(entries, None)


class Folder:
    """The files of one training.

    `stem` is the path of the files without their endings. It also names the training to the launcher.
    """

    def __init__(self, stem: Path, *, is_away: bool = False, token: str = "") -> None:
        """`is_away`: its file server does not answer. All paths then lead nowhere, so that no call hangs there.

        `token`: all ranks of this round have seen it in the record.
        """
        self.stem = stem
        self.is_away = is_away
        self.token = token

    def file(self, ending: str) -> Path:
        return Path(os.devnull if self.is_away else self.stem.parent, self.stem.name + ending)

    def load(self, ending: str = ".json") -> dict[str, Any]:
        """Return a record. Empty: there is none, or another user may have written it. Raises OSError and Damaged."""
        with suppress(*ABSENT):
            forget_cached(self.file(ending).parent)
            content = self.file(ending).read_bytes()
            return {} if privacy.is_of_stranger(self.stem.parent) else moves.follow(parse(content), self.stem)
        return {}

    def read(self, ending: str = ".json") -> dict[str, Any]:
        """The same for a caller that does no harm without the record. It is also empty after an error."""
        with suppress(OSError, Damaged):
            return self.load(ending)
        return {}

    def write(self, old: Mapping[str, Any] | None = None, /, **fields: Unpack[Index]) -> None:
        """Replace the index with one of this round, which has the fields of `old` and these. Raises OSError."""
        self._write(".json", {**(old or {}), **fields})

    def write_last_rescue(self, record: Mapping[str, Any]) -> None:
        """Raises OSError."""
        self._write(".wrote", record)

    def _write(self, ending: str, record: Mapping[str, Any]) -> None:
        privacy.make(self.file(ending).parent)
        self.put(ending, of_this_round({**record, moves.FOLDER: moves.place_of(self.stem)}))

    def put(self, ending: str, record: dict[str, Any]) -> None:
        """Replace a record with this one, unchanged. Raises OSError."""
        text = json.dumps(record)
        try:
            write_whole(self.file(ending), text.encode(), is_durable=True)
        except OSError as error:  # a full disk still has the block of the old record
            if may_pass(error) or not self.file(ending).exists():
                raise
            with self.file(ending).open("r+b", buffering=0) as file:
                content = text.encode().ljust(os.fstat(file.fileno()).st_size)
                os.posix_fallocate(file.fileno(), 0, len(content))
                file.write(content)

    def put_if_missing(self, index: dict[str, Any]) -> None:
        """Let later jobs find the training again after its folder was emptied. Raises OSError.

        Any node may call this, also while the next round begins. The index of that round stays.
        """
        if index and status_of(self.file(".json")) is None:
            privacy.make(self.stem.parent)
            write_whole(self.file(".json"), json.dumps(index).encode(), is_durable=True, may_replace=False)

    def is_of_this_round(self) -> bool:
        """Return whether this node sees the record that rank 0 has written, and no later round has written one."""
        return self.read().get("round") == os.environ[worker.ROUND_UID]

    def note_rescue(self, path: Path, written: Path | None = None, **facts: Any) -> None:
        """Record that `path` is the last rescue, or will be when `written` is renamed. Raises OSError."""
        written_ns, size = _written_ns(written or path), (written or path).stat().st_size
        self.write_last_rescue(facts | {"path": str(path), "written_ns": written_ns, "size": size})

    def last_rescue(self) -> dict[str, Any]:
        """Return the record of the last rescue. Empty: there is none, or the script has written its own file there."""
        with suppress(OSError):
            return self.load_last_rescue()
        return {}

    def load_last_rescue(self) -> dict[str, Any]:
        """The same for a caller that must not take an error for absence. Raises OSError."""
        with suppress(*ABSENT, Damaged, KeyError):
            wrote = self.load(".wrote")
            written_ns = _written_ns(Path(wrote["path"]))
            wrote = migrations.last_rescue(wrote, written_ns)
            if wrote["written_ns"] == written_ns:
                return wrote
        return {}

    @contextmanager
    def publish(self, target: Path, **facts: Any) -> Iterator[Path]:
        """Yield a temporary path, and rename it to `target` after the block, which must flush what it writes. After any
        exception `target` is as before. `facts`: for the record. Raises OSError and Refused."""
        self._remove_temporary()  # of a writer that was killed; the disk may not have room for two
        temporary, replaced = (self.file(f".{job.tag_of(job.present().launcher)}{at}.tmp") for at in range(2))
        try:
            yield temporary
            if not self.is_of_this_round():  # this host may have been frozen for long
                raise Hopeless("a later round trains already")
            is_ours = target.parent == self.stem.parent or self.last_rescue().get("path") == str(target)
            aside = replaced if is_ours else self.file(".before")
            remove(aside)
            self.note_rescue(target, temporary, **facts, aside=aside.name)
            target.parent.mkdir(parents=True, exist_ok=True)
            keep_modes(target, temporary)
            if target.is_dir() or not is_ours:
                _set_aside(target, aside)
            temporary.replace(target)
            flush(target.parent)
            self.note_rescue(target, **facts, aside="")
        finally:
            self.repair()
            self._remove_temporary()

    def repair(self) -> None:
        """Put a checkpoint back that a writer had moved away when it was killed."""
        wrote = self.read(".wrote")
        before = self.file(".before")
        # Without that field, only a folder can have been moved away.
        name = wrote.get("aside", before.name if before.is_dir() or before.is_symlink() else "")
        if name and "path" in wrote and not os.path.lexists(wrote["path"]):
            with suppress(FileNotFoundError):  # another node was quicker
                self.stem.with_name(name).rename(wrote["path"])

    def drop(self, ending: str = DROPPED) -> Path | None:
        """Move the last rescue aside, and put back what it has replaced. Return where it is now; None: it was gone."""
        if not (wrote := self.last_rescue()):
            return None
        try:
            self.file(".wrote").replace(self.file(f"{ending}-wrote"))  # only one node can
        except FileNotFoundError:
            log_swallowed()
            return None
        remove(dropped := self.file(ending))
        Path(wrote["path"]).rename(dropped)
        with suppress(FileNotFoundError):
            self.file(".before").rename(wrote["path"])
        return dropped

    def undo_drop(self, ending: str = DROPPED) -> None:
        """Put a rescue back in the place of an earlier step. Each node may try this. Raises OSError."""
        wrote = self.read(f"{ending}-wrote")
        if not wrote or not os.path.lexists(self.file(ending)):
            return
        target = Path(wrote["path"])
        is_rescue = self.last_rescue().get("path") == str(target)
        try:
            self.file(f"{ending}-wrote").replace(self.file(".wrote"))  # only one node can
        except FileNotFoundError:
            log_swallowed()
            return
        if is_rescue:
            remove(target)
        elif os.path.lexists(target):
            remove(self.file(".before"))
            target.rename(self.file(".before"))
        self.file(ending).rename(target)

    def undo_failure(self) -> None:
        """Give a requeue the rescue that `after_failure` has dropped, unless the script has saved since."""
        if failed := self.read(".failed"):
            self.file(".failed").unlink(missing_ok=True)
            with suppress(FileNotFoundError):
                if failed["written_ns"] == _written_ns(Path(failed["path"])):
                    self.undo_drop()

    def after_failure(self, is_fault_of_script: bool) -> str:
        """Return a line that says where the rescue of a failed job is. Empty: there is none.

        A script that has failed by itself may have diverged. Its own checkpoint then goes back in place.
        """
        self.remove_placeholder()
        wrote, before, dropped = self.last_rescue(), self.file(".before"), self.file(".dropped")
        which = f"the rescue of step {wrote['step']}" if wrote.get("step") is not None else "the last rescue"
        has_replaced = os.path.lexists(before)
        if wrote and has_replaced and is_fault_of_script and self.drop():
            with suppress(OSError):
                self.put(".failed", wrote | {"written_ns": _written_ns(Path(wrote["path"]))})
            return f"{wrote['path']} is the script's own checkpoint again; {which} is {dropped}"
        if wrote := self.last_rescue():
            return f"{which} is {wrote['path']}" + f"; the checkpoint that it has replaced is {before}" * has_replaced
        return f"{which} is not in use; it is {dropped}" if os.path.lexists(dropped) else ""

    def remove_placeholder(self, of_round: str | None = None) -> None:
        """`of_round`: leave that of any other round, which may be in use."""
        record = self.read()
        if isinstance(path := record.get("placeholder"), str) and of_round in (None, record["round"]):
            placeholder.remove(Path(path))

    def remove(self) -> None:
        """Remove all files of this training, and the folder if no other one has files there."""
        self.remove_placeholder()
        kinds = "done", "draws", "generation", "job", "later", "named", "saving", "steps", "written"
        numbered = (self.stem.parent.glob(f"{glob.escape(self.stem.name)}.{it}-*") for it in kinds)
        unfinished = self.stem.parent.glob(f"{glob.escape(self.stem.name)}.*.new")
        with suppress(FileNotFoundError):  # another node has removed the whole folder meanwhile
            self._remove_temporary()
            for path in chain(map(self.file, _ENDINGS), *numbered, unfinished):
                remove(path)
        with suppress(OSError):
            self.stem.parent.rmdir()

    def has_own_state(self) -> bool:
        """Return whether a later job can go on from a file here. That of a rescue point is the script's checkpoint."""
        if self.file(".wrote").exists() and "identity" not in self.read():
            return False
        return any(map(Path.exists, chain(map(self.file, (".pt", ".ckpt")), self.file(".shards").glob("*/*"))))

    def state_bytes(self, names: list[str] | None = None) -> int:
        """Return the size of its rescues and snapshots. `names`: those of its files, if the caller has listed them."""
        pattern = f"{glob.escape(self.stem.name)}.*.tmp"
        listed = map(self.stem.with_name, fnmatch.filter(names or (), pattern))
        whole = [*map(self.file, _OF_STATE), *(self.stem.parent.glob(pattern) if names is None else listed)]
        total = 0
        for path in chain(whole, *(it.rglob("*") for it in whole), self.file(".shards").glob("*/*")):
            with suppress(OSError):
                total += 0 if path.is_dir() else path.lstat().st_size
        return total

    def remove_unfinished(self, launcher: str) -> None:
        """Remove what the workers of a launcher were writing when they ended. Other nodes may still write."""
        tag = job.tag_of(launcher)
        for path in (self.file(f".{tag}0.tmp"), *self.file(".shards").glob(f"*/*.{tag}*.tmp")):
            remove(path)

    def _remove_temporary(self) -> None:
        for path in self.stem.parent.glob(f"{glob.escape(self.stem.name)}.{'[0-9a-f]' * 8}.tmp"):
            remove(path)


def _written_ns(path: Path) -> int:
    """A folder keeps its time if its files are overwritten, as `save_state()` does. Raises OSError."""
    entries = list(path.iterdir()) if path.is_dir() else []
    return max(it.lstat().st_mtime_ns for it in [path, *entries])


def _set_aside(target: Path, aside: Path) -> None:
    """No rename replaces a folder, and some file systems have no links. It is then gone for a moment: see `repair`."""
    with suppress(FileNotFoundError):
        try:
            os.link(target, aside, follow_symlinks=False)
        except OSError:
            log_swallowed()
            target.rename(aside)
