"""The snapshots of one training in the shared folder.

NAME.shards/SNAPSHOT/RANK.shard    one shard, by the first rank that has it; RANK-provisional.shard if it has a seal
NAME.shards/SNAPSHOT/RANK.side/    the records of a rank for the check of a resume, and any side files
NAME.shards/SNAPSHOT/spare         a later snapshot is complete
NAME.shards/SNAPSHOT/*.tmp         a shard that is being written
NAME.shards/SNAPSHOT/RANK.claim    one of the launchers with a replica of this shard writes it
NAME.shards/over-quota             a write has met a quota that the system does not show
NAME.shards/*.promise              the heads of the slots that a launcher will write if it is left out of the next round
"""

from __future__ import annotations

import errno
import os
import secrets
import shutil
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from rdzv.api.publishing import flush
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.storage.core import choice, label
from rdzv.rescue.storage.core.entries import Entry, State, shards_in_use
from rdzv.rescue.storage.core.label import HEAD, Label, Name
from rdzv.rescue.storage.core.retention import SPARE_BYTES, Medium, for_room, part_bytes, room_needed
from rdzv.rescue.storage.places import generations, media, privacy, quota
from rdzv.rescue.storage.places.body import Body
from rdzv.rescue.storage.places.bundle import rank_of
from rdzv.rescue.storage.places.folder import Folder, forget_cached, parse
from rdzv.rescue.storage.places.place import may_pass, names_in, status_of
from rdzv.rescue.storage.places.slots import Slot, chunk_buffer
from rdzv.rescue.worker import job
from rdzv.state import meanwhile
from rdzv.state.errors import Refused
from rendezvousd.common.text import size_text
from rendezvousd.common.whole_files import replacing, write_whole

ENDING = ".shards"
SPARE = "spare"
OVER_QUOTA = "over-quota"
CHUNK_BYTES = 4 << 20


class Files:
    """The snapshots of one training on disk.

    `training`: see `Folder.stem`. `is_local`: each node has its own shards, on its own disk.
    `workers`: those of this node; the default is right in a worker.
    `may_fill_disk`: a write is tried, whatever room seems to be left.
    """

    def __init__(self, training: str, *, is_local: bool = False, workers: int = 0, may_fill_disk: bool = False) -> None:
        self.may_fill_disk = may_fill_disk
        self._workers = workers or int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        self.is_local = is_local
        self.training, self.path = training, Path(training + ENDING)

    def for_rescue(self) -> Files:
        """Return the files for a write that keeps a step from being lost, while no script runs.

        Rule "Try the last write": No estimate of the room refuses such a write. Its files give way after their resume.
        Why: A quota that is read wrongly would cost all steps since the last checkpoint.
        Checked in tests/rescue/unit/worker/stores/test_slots.py.
        """
        return Files(self.training, is_local=self.is_local, workers=self._workers, may_fill_disk=True)

    def is_tidied_by(self, rank: int) -> bool:
        return os.environ.get("LOCAL_RANK", "0") == "0" if self.is_local else rank == 0

    def is_written_by(self, rank: int, shard: Label) -> bool:
        """Return whether this worker's rank is the first replica of its shard that sees this disk."""
        if not self.is_local:
            return shard.ranks[0] == rank
        first = rank - int(os.environ.get("LOCAL_RANK", "0"))
        node = range(first, first + int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
        return rank == next((replica for replica in shard.ranks if replica in node), None)

    def of(self, shard: Label) -> Path:
        kind = "" if shard.seal is None else "-provisional"
        return self.path / str(shard.name) / f"{shard.ranks[0]}{kind}.shard"

    def has(self, shard: Label) -> bool:
        with suppress(OSError):
            forget_cached(self.of(shard).parent)
            return self.of(shard).exists()
        return False

    def only_world_size(self) -> int:
        """Return the size that the newest snapshot needs, by one of its shards. 0: any. Raises Refused and OSError."""
        for name in reversed(self._names()):
            for path in self._glob(f"{name}/*.shard")[:1]:
                shard = self._label_in(path)
                return 0 if shard.is_portable else shard.world_size
        return 0

    def has_whole(self, shard: Label) -> bool:
        """Return whether all shards of its snapshot are known to be here. Labels are read only if there are enough."""
        with suppress(OSError):
            forget_cached(self.of(shard).parent)
            count = sum(file.endswith(".shard") for file in names_in(self.of(shard).parent))
            if count * len(shard.ranks) >= shard.world_size:
                return choice.newest_complete(self._entry(shard.name, is_whole=False).shards) is not None
        return False

    def entries(self, whole: Collection[Name] = ()) -> list[Entry]:
        """See `Place`. A dropped snapshot is listed as one in use. Raises OSError."""
        if privacy.is_of_stranger(self.path.parent):
            return []
        return [self._entry(name, is_whole=name in whole) for name in self._names()]

    def labels(self) -> list[Label]:
        """Return those of all shards that can be read. Raises OSError."""
        return shards_in_use(self.entries())

    def write(self, slot: Slot, shard: Label, on_progress: Callable[[], object] = lambda: None) -> None:
        """Copy a slot to its file, unless that exists.

        Raises OSError, and Refused if the folder lacks room or the slot changes meanwhile.
        """
        if self.has(shard):
            return
        with suppress(Refused):
            Folder(Path(self.training)).put_if_missing(Body.in_file(slot.fd, shard).index())
        if not self.may_fill_disk:
            self.require_room(shard)
        if self.free_bytes() < room_needed(self.bytes_of(shard)) + SPARE_BYTES:
            self.discard_spare()
        try:
            self._write(slot, shard, on_progress)
        except OSError as error:
            if error.errno != errno.EDQUOT:  # the free bytes do not show every quota
                raise
            self.note_over_quota()
            self._write(slot, shard, on_progress)

    def _write(self, slot: Slot, shard: Label, on_progress: Callable[[], object]) -> None:
        target = self.of(shard)
        privacy.make(self.path.parent)
        target.parent.mkdir(parents=True, exist_ok=True)
        temporary = target.with_suffix(f".{job.tag_of(job.present().launcher)}{secrets.token_hex(4)}.tmp")
        with replacing(target, temporary), temporary.open("wb") as file:
            checksum = 0
            file.seek(HEAD)
            for chunk in _body(slot.fd, shard):
                checksum = zlib.crc32(chunk, checksum)
                file.write(chunk)
                on_progress()
            if slot.label() != shard:
                raise Refused("its slot has been overwritten")
            file.seek(0)
            file.write(label.encode(replace(shard, checksum=checksum)))
            file.flush()
            os.fsync(file.fileno())
        flush(target.parent)
        flush(self.path)

    def add_records(self, shard: Label, records: Mapping[str, bytes]) -> None:
        """Keep records of steps with a snapshot, unless it has been removed. Raises OSError."""
        for ending, content in records.items():
            folder = self.of(shard).with_name(f"{rank_of(ending)}.side")
            folder.mkdir(exist_ok=True)
            write_whole(folder / ending[1:], content, is_durable=True)

    def index_in(self, shard: Label) -> dict[str, Any]:
        """Raises Refused and OSError."""
        with self.of(shard).open("rb") as file:
            return Body.in_file(file.fileno(), shard).index() or parse(self.records_of(shard.name, 0).get(".json", b""))

    def records_of(self, name: Name, rank: int) -> dict[str, bytes]:
        """Return the files that a snapshot has of a rank, by their endings. Raises OSError."""
        folder = self.path / str(name) / f"{rank}.side"
        return {f".{file}": (folder / file).read_bytes() for file in names_in(folder) if not file.endswith(".new")}

    def claim(self, shard: Label) -> bool:
        """Return whether this is the first such call for a shard, on any node. Raises OSError."""
        privacy.make(self.path.parent)
        self.of(shard).parent.mkdir(parents=True, exist_ok=True)
        try:
            self.of(shard).with_suffix(".claim").touch(exist_ok=False)
        except FileExistsError:
            log_swallowed()
            return False
        return True

    def verify(self, shard: Label) -> None:
        """Raises Refused if the file of this shard is not as it was written, and OSError."""
        with self.of(shard).open("rb") as file:
            found, checksum = label_at(file.fileno(), shard), 0
            for chunk in _body(file.fileno(), found):
                checksum = zlib.crc32(chunk, checksum)
        if found.checksum != checksum:
            raise Refused(f"the checksum of {self.of(shard)} is wrong")

    def bytes_of(self, shard: Label, medium: Medium | None = None) -> int:
        """Return how much of this shard's snapshot the folder must have room for."""
        if not self.is_local:
            return shard.snapshot_bytes
        return part_bytes(shard, self._workers, medium or media.medium_of(self.training))

    def require_room(self, shard: Label) -> None:
        """Raises Refused if the rest of this shard's snapshot would take the room of checkpoints, and OSError."""
        needed = room_needed(self.bytes_of(shard)) + SPARE_BYTES
        if self.free_bytes() >= needed:
            return
        needed -= min(self.written_bytes(shard.name), self.bytes_of(shard))  # other nodes may have begun
        if (free := self.free_bytes() + sum(map(self.written_bytes, self._spares()))) < needed:
            raise Refused(f"it has {size_text(free)} left, and needs {size_text(needed)} with room for checkpoints")

    def written_bytes(self, name: Name | None = None) -> int:
        """Return the size of the files of one snapshot or of all, with those that are being written."""
        total = 0
        for path in self._glob(f"{name or '*'}/*"):
            with suppress(OSError):
                total += 0 if path.suffix == ".side" else path.stat().st_size
        return total

    def free_bytes(self) -> int:
        return quota.free_bytes(self.path.parent)

    def promise(self, node: str, shards: Iterable[Label]) -> None:
        """Raises OSError."""
        self.path.mkdir(exist_ok=True)
        (self.path / f"{node}.promise").write_bytes(b"".join(label.encode(it).ljust(HEAD, b"\0") for it in shards))

    def withdraw(self, node: str = "*") -> None:
        """Remove the promise of a launcher, or all."""
        for path in self._glob(f"{node}.promise"):
            with suppress(OSError):
                path.unlink()

    def promised(self) -> list[Label]:
        """Raises OSError."""
        found: list[Label | None] = []
        for name in () if privacy.is_of_stranger(self.path.parent) else names_in(self.path):
            with suppress(FileNotFoundError, Refused):
                heads = (self.path / name).read_bytes() if name.endswith(".promise") else b""
                found += [label.decode(heads[at : at + HEAD]) for at in range(0, len(heads), HEAD)]
        return [it for it in found if it is not None and it.training == self.training]

    def mark_spare(self, name: Name) -> None:
        """Raises OSError."""
        with suppress(FileNotFoundError):  # it has given way
            (self.path / str(name) / SPARE).touch()

    def note_over_quota(self) -> None:
        """Remove the older snapshots, and let the last one give way to the script's next save. Raises OSError."""
        self.discard_spare()
        with suppress(OSError):
            self.path.mkdir(exist_ok=True)
            (self.path / OVER_QUOTA).touch()

    def is_over_quota(self) -> bool:
        """Raises OSError."""
        return status_of(self.path / OVER_QUOTA) is not None

    def discard_spare(self) -> None:
        """Raises OSError."""
        for name in self._spares():
            self.discard(name)

    def move(self, name: Name, other: Files) -> None:
        """Move the finished files of a snapshot to another training. Other nodes may do the same. Raises OSError."""
        source = self.path / str(name)
        files = [file for file in names_in(source) if file.endswith((".side", ".shard"))]
        for file in sorted(files, key=lambda file: file.endswith(".shard")):
            target = other.path / str(name) / file
            target.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError):
                if not target.is_dir():
                    (source / file).rename(target)

    def discard(self, name: Name) -> None:
        """The shards go first, so that an interruption leaves none without its side files. Raises OSError."""
        folder = self.path / str(name)
        for file in names_in(folder):
            if file.endswith(".shard"):
                (folder / file).unlink(missing_ok=True)
        shutil.rmtree(folder, ignore_errors=True)

    def begin_generation(self, seen: int) -> int:
        """Return the generation of this round's snapshots. `seen`: see `Generations`."""
        with suppress(OSError):  # the job must train on
            return generations.change(self.training, lambda it: it.after_begin(seen)).last
        return seen + 1

    def _names(self) -> list[Name]:
        return sorted(filter(None, map(Name.parse, names_in(self.path))))

    def _spares(self) -> Sequence[Name]:
        return for_room(self.entries(whole=self._names())).deleted

    def _entry(self, name: Name, *, is_whole: bool) -> Entry:
        """The folder may have been moved, so the labels get the present training."""
        folder = self.path / str(name)
        state = State.IN_USE if status_of(folder / SPARE) is None else State.SPARE
        if is_whole:
            return Entry(name=name, is_whole=True, state=state)
        shards = []
        damage = []
        for path in (folder / file for file in names_in(folder) if file.endswith(".shard")):
            try:
                shards.append(replace(self._label_in(path), training=self.training))
            except FileNotFoundError:
                log_swallowed()
            except (OSError, Refused) as error:
                if may_pass(error):
                    raise
                damage.append(f"{path}: {error}")
        is_whole = bool(shards) and (self.is_local or choice.is_complete(shards))
        return Entry(name=name, shards=tuple(shards), is_whole=is_whole, state=state, damage=tuple(damage))

    def _label_in(self, path: Path) -> Label:
        """Raises Refused and OSError."""
        with path.open("rb") as file:
            if (found := label.decode(file.read(HEAD))) is None or self.of(found) != path:
                raise Refused("its label is damaged")
        return found

    def _glob(self, pattern: str) -> list[Path]:
        with suppress(OSError):
            return [] if privacy.is_of_stranger(self.path.parent) else sorted(self.path.glob(pattern))
        return []


def label_at(fd: int, shard: Label) -> Label:
    """Return the label in a slot or a file of this shard. Raises Refused if it has another shard, and OSError.

    The offsets of `shard` may be those of another replica, whose small state has another length.
    """
    found = label.decode(os.pread(fd, HEAD, 0))
    if found is None or (found.name, found.ranks, found.world_size) != (shard.name, shard.ranks, shard.world_size):
        raise Refused(f"the label of the shard of rank {shard.ranks[0]} is damaged")
    return found


def _body(fd: int, shard: Label) -> Iterator[memoryview]:
    """Yield the parts of a body in one buffer. Raises Refused."""
    buffer = chunk_buffer(min(CHUNK_BYTES, shard.end))
    at = HEAD
    while at < shard.end:
        meanwhile.beat()
        if not (count := os.preadv(fd, [buffer[: shard.end - at]], at)):
            raise Refused(f"the shard of rank {shard.ranks[0]} is cut short")
        at += count
        yield buffer[:count]
