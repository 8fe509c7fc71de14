"""The index of a lineage in a folder. A requeued job reads it, because its last daemon may be gone.

.rdzv-runs/LINEAGE.SCOPE.RUN.json  the trainings of one run id. After a success it has none
.rdzv-CHAIN.SCOPE.finished         a command has succeeded under `--rescue-from=latest`

SCOPE stands for the job's `--rescue-dir`, because jobs with different ones may share a working directory.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path
from stat import S_IWOTH

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.storage import migrations
from rdzv.rescue.storage.core.entries import Answer
from rdzv.rescue.storage.core.owner import Listed, Owner
from rdzv.rescue.storage.core.retention import KEPT_DAYS
from rdzv.rescue.storage.places import moves, place, privacy
from rendezvousd.common.trainings import remember
from rendezvousd.common.whole_files import write_whole

VERSION = 1
BYTES_MAX = 256 << 10
MOVED_MAX = 64  # files of other lineages that a chain reads
INDEX = ".rdzv-runs"
IGNORE = ".gitignore"
NOTE = "rdzvrun --rescue-from=latest has finished this training. Remove this file to train again.\n"


class Lineage:
    """The files of one job. Each is in the first folder that can be written."""

    def __init__(self, owner: Owner, folders: Sequence[str]) -> None:
        """`folders` are the same in each submission of the command, the best one first."""
        self.damaged: list[Path] = []  # the files that `read` could not parse
        self.uncopied: list[str] = []  # the trainings that a copied index lists, and that have not come with it
        self._owner = owner
        self._folders = list(map(Path, folders))

    def read(self) -> list[Answer[list[Listed]]]:
        """Return the index of each folder, the oldest rows first."""
        folders = self._folders if self._owner.lineage else []
        reads = {folder: partial(place.within, place.PROBE_S, partial(self._rows_in, folder)) for folder in folders}
        return [place.ask(f"look for the rescues of earlier jobs in {folder}", read) for folder, read in reads.items()]

    def add(self, trainings: Sequence[str]) -> None:
        """Add trainings to those of this run id, which this job may not have been able to read. Raises OSError."""

        def add_in(folder: Path) -> None:
            path = self._own_path(folder)
            _write(path, remember(self._trainings_in(path), trainings), self._owner.relative_chain)

        self._in_first_folder(add_in)

    def add_if_missing(self, trainings: Sequence[str]) -> None:
        """The same if the list of this run id is gone, because its folder was emptied. Raises OSError."""
        if not any(os.path.lexists(self._own_path(folder)) for folder in self._folders):
            self.add(trainings)

    def files(self, trainings: Collection[str], *, with_own: bool = True) -> set[Path]:
        """Return the files that list nothing but these trainings. `with_own` decides about those of this run id."""
        found = set[Path]()
        for folder in self._folders if self._owner.lineage else ():
            with suppress(OSError):
                own = {self._own_path(folder)}
                listed = {path: self._trainings_in(path) for path in self._paths_in(folder).keys() - own}
                found.update(path for path, names in listed.items() if names and set(names).issubset(trainings))
                found.update(own if with_own else ())
        return found

    def note_success(self) -> None:
        """Leave the run id, which a requeue would otherwise take for a new one. Raises OSError."""

        def note_in(folder: Path) -> None:
            own = self._own_path(folder)
            _write(own, ())
            expired_at = own.stat().st_mtime - KEPT_DAYS * 86400
            for path in own.parent.glob("*.json"):
                with suppress(OSError):
                    if path.stat().st_mtime < expired_at and not any(map(_exists, self._trainings_in(path))):
                        path.unlink()

        self._in_first_folder(note_in)

    def finished(self) -> Path | None:
        """Return the mark of the job's chain, if it has succeeded. Raises OSError if a folder may hide it."""
        errors = []
        for path in self._marks():
            try:
                if _is_trusted(path, path.stat()):
                    return path
            except OSError as error:
                errors.append(error)
        for outage in filter(place.may_pass, errors):
            raise outage
        return None

    def mark_finished(self) -> None:
        """Raises OSError."""

        def mark_in(folder: Path) -> None:
            folder.mkdir(parents=True, exist_ok=True)
            self._mark_in(folder).touch()
            with suppress(OSError):  # an empty file serves too
                self._mark_in(folder).write_text(NOTE)

        self._in_first_folder(mark_in)

    def remove_finished(self) -> None:
        """A run without `--rescue-from=latest` is now the most recent one."""
        remove(self._marks())

    def _marks(self) -> list[Path]:
        folders = self._folders if self._owner.chain else []
        unscoped = migrations.FINISHED_MARK.format(self._owner.chain)
        return [*map(self._mark_in, folders), *(folder / unscoped for folder in folders)]

    def _mark_in(self, folder: Path) -> Path:
        return folder / f".rdzv-{self._owner.chain}.{self._scope(folder)}.finished"

    def _scope(self, folder: Path) -> str:
        """The `--rescue-dir` itself may be moved."""
        given = self._owner.rescue_dir or ""
        return "here" if given == str(folder) else hashlib.sha256(os.fsencode(given)).hexdigest()[:8]

    def _own_path(self, folder: Path) -> Path:
        index = privacy.of_this_user(folder / INDEX)
        if index is None:
            raise privacy.refusal(folder / INDEX)
        return index / f"{self._owner.lineage}.{self._scope(folder)}.{self._owner.run}.json"

    def _paths_in(self, folder: Path) -> dict[Path, str]:
        """Return the files of the lineage with their run ids, the oldest first."""
        index = self._own_path(folder).parent
        scope = f".{self._scope(folder)}."
        of_scope = [name for name in place.names_in(index) if scope in name and name.endswith(".json")]
        names = [name for name in of_scope if name.startswith(self._owner.lineage + scope)]
        if self._owner.lineage == self._owner.chain:
            names += [name for name in of_scope[:MOVED_MAX] if name not in names and self._has_come_along(index / name)]
        times = [(status.st_mtime_ns, name) for name in names if (status := place.status_of(index / name))]
        found = {index / name: name.partition(scope)[2].removesuffix(".json") for _, name in sorted(times)}
        return {folder / migrations.LINEAGE_INDEX.format(self._owner.lineage): "", **found}

    def _has_come_along(self, path: Path) -> bool:
        """A chain gets another name if its script is copied or moved too. Raises OSError."""
        with suppress(*place.ABSENT, ValueError, KeyError, TypeError, RecursionError), path.open("rb") as file:
            record = json.loads(file.read(BYTES_MAX))
            return bool(record["path"] != str(path) and record["relative_chain"] == self._owner.relative_chain != "")
        return False

    def _rows_in(self, folder: Path) -> list[Listed]:
        paths = self._paths_in(folder)
        return [Listed(stem, str(path), run) for path, run in paths.items() for stem in ("", *self._trainings_in(path))]

    def _trainings_in(self, path: Path) -> tuple[str, ...]:
        """Raises OSError."""
        try:
            with suppress(*place.ABSENT), path.open("rb") as file:
                record = json.loads(file.read(BYTES_MAX))
                if _is_trusted(path, os.fstat(file.fileno())) and record["version"] == VERSION:
                    stems = [stem for stem in record["trainings"] if isinstance(stem, str)]
                    return remember((), self._after_move(stems, record.get("path", str(path)), path))
        except (ValueError, KeyError, TypeError, RecursionError):
            log_swallowed()
            self.damaged.append(path)
        return ()

    def _after_move(self, stems: list[str], written_at: str, path: Path) -> list[str]:
        """A moved index keeps the trainings that have stayed, and a copy leaves them to its original."""
        if written_at == str(path):
            return stems
        is_copy = os.path.exists(written_at) and not path.samefile(written_at)
        found = []
        for stem in stems:
            new = moves.moved(stem, str(Path(written_at).parent.parent), str(path.parent.parent))
            if new != stem and _exists(new):
                found.append(new)
            elif is_copy:
                self.uncopied.append(stem)
            else:
                found.append(stem)
        return found

    def _in_first_folder(self, write: Callable[[Path], None]) -> None:
        error: OSError = FileNotFoundError("the working directory is gone")
        for folder in self._folders:
            try:
                write(folder)
            except OSError as raised:
                error = raised
            else:
                return
        raise error


def remove(paths: Collection[Path]) -> None:
    """Remove files of a lineage, and an index that has no others."""
    for path in paths:
        with suppress(OSError):  # another node may be able to
            path.unlink()
            if path.parent.name.startswith(INDEX) and set(os.listdir(path.parent)) <= {IGNORE}:
                (path.parent / IGNORE).unlink(missing_ok=True)
                path.parent.rmdir()


def _exists(training: str) -> bool:
    return place.status_of(Path(f"{training}.json")) is not None


def _write(path: Path, trainings: Sequence[str], relative_chain: str = "") -> None:
    privacy.make(path.parent)
    record = {"version": VERSION, "trainings": trainings, "path": str(path), "relative_chain": relative_chain}
    write_whole(path, json.dumps(record).encode(), is_durable=True)
    with suppress(OSError), (path.parent / IGNORE).open("x") as file:
        file.write("*\n")


def _is_trusted(path: Path, status: os.stat_result) -> bool:
    """In a folder like /tmp, any user could lead the job to another one's weights. Raises OSError."""
    return status.st_uid == os.geteuid() or not path.parent.stat().st_mode & S_IWOTH
