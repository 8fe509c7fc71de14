"""The snapshots of one training in the shared folder. See filing.py for who writes them.

NAME.shards/SNAPSHOT/RANK.shard    one shard, by the first rank that has it; RANK-provisional.shard if it has a seal
NAME.shards/SNAPSHOT/*.tmp         a shard that is being written
NAME.shards/SNAPSHOT/RANK.claim    one of the launchers with a replica of this shard writes it
NAME.shards/*.promise              the heads of the slots that a launcher will write if it is left out of the next round
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.publishing import flush
from rdzv.rescue import job
from rdzv.rescue.catalogue.core import choice, label
from rdzv.rescue.catalogue.core.label import HEAD, Label, Name
from rdzv.rescue.catalogue.core.retention import SPARE_BYTES, room_needed
from rdzv.rescue.catalogue.places import generations, privacy
from rdzv.rescue.catalogue.places.folder import forget_cached
from rdzv.rescue.catalogue.places.slots import Slot, chunk_buffer
from rdzv.state.errors import Refused

ENDING = ".shards"
CHUNK_BYTES = 4 << 20


class Files:
    """The snapshots of one training on disk.

    `training`: see `Folder.stem`. `is_local`: each node has its own shards, on its own disk.
    """

    def __init__(self, training: str, *, is_local: bool = False) -> None:
        self.is_local = is_local
        self.training, self.path = training, Path(training + ENDING)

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

    def labels(self, on_problem: Callable[[Path, str], object] = lambda *_: None) -> list[Label]:
        """Return the labels of all files. The folder may have been moved, so they get the present training."""
        found = []
        for path in self._glob("*/*.shard"):
            try:
                found.append(replace(self._label_in(path), training=self.training))
            except FileNotFoundError:
                log_swallowed()
                continue
            except (OSError, Refused) as error:
                on_problem(path, str(error))
        return found

    def write(self, slot: Slot, shard: Label, on_progress: Callable[[], object] = lambda: None) -> None:
        """Copy a slot to its file, unless that exists. Raises OSError, and Refused if the folder lacks room or the slot
        changes meanwhile."""
        if self.has(shard):
            return
        self.require_room(shard)
        target = self.of(shard)
        privacy.make(self.path.parent)
        target.parent.mkdir(parents=True, exist_ok=True)
        temporary = target.with_suffix(f".{job.tag_of(job.present().launcher)}{secrets.token_hex(4)}.tmp")
        try:
            with temporary.open("wb") as file:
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
            temporary.replace(target)
            flush(target.parent)
        finally:
            temporary.unlink(missing_ok=True)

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

    def require_room(self, shard: Label) -> None:
        """Raises Refused if the rest of this shard's snapshot would take the room of checkpoints, and OSError."""
        needed = room_needed(shard.snapshot_bytes) + SPARE_BYTES
        if self.free_bytes() >= needed:
            return
        needed -= min(self.written_bytes(shard.name), shard.snapshot_bytes)  # other nodes may have begun
        if (free := self.free_bytes()) < needed:
            raise Refused(f"it has {free / 1e9:.2f} GB left, and needs {needed / 1e9:.2f} GB with room for checkpoints")

    def written_bytes(self, name: Name | None = None) -> int:
        """Return the size of the files of one snapshot or of all, with those that are being written."""
        total = 0
        for path in self._glob(f"{name or '*'}/*"):
            with suppress(OSError):
                total += path.stat().st_size
        return total

    def free_bytes(self) -> int:
        return shutil.disk_usage(self.path.parent).free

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
        found: list[Label | None] = []
        for path in self._glob("*.promise"):
            with suppress(OSError, Refused):
                heads = path.read_bytes()
                found += [label.decode(heads[at : at + HEAD]) for at in range(0, len(heads), HEAD)]
        return [it for it in found if it is not None and it.training == self.training]

    def remove_before(self, name: Name) -> None:
        """Remove the snapshots that this complete one replaces."""
        for path in self._glob("*-*-step-*"):
            if is_replaced_by(path.name, name):
                shutil.rmtree(path, ignore_errors=True)

    def discard(self, name: Name) -> None:
        shutil.rmtree(self.path / str(name), ignore_errors=True)

    def begin_generation(self, seen: int) -> int:
        """Return the generation of this round's snapshots. `seen`: see `Generations`."""
        with suppress(OSError):  # the job must train on
            return generations.change(self.training, lambda it: it.after_begin(seen)).last
        return seen + 1

    def drop(self, seen: int) -> Path | None:
        """Move all snapshots aside, and void those that other nodes still have. Raises OSError.

        Return the training that has them now, for `--rescue-from`. None: there were none. Other nodes may do the same.
        """
        generations.change(self.training, lambda it: it.after_drop(seen))
        stem = Path(self.training + job.ASIDE, Path(self.training).name)
        aside, found = Files(str(stem)), self.labels()
        for it in found:
            aside.of(it).parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError):
                self.of(it).rename(aside.of(it))
        furthest = aside._keep_furthest()
        if any(shard.name.step >= furthest for shard in found):
            with suppress(OSError):
                shutil.copyfile(f"{self.training}.json", f"{stem}.json")
        return stem if found else None

    def _keep_furthest(self) -> int:
        """Remove the snapshots whose step is before that of a complete one, and return that step. 0: none."""
        labels = self.labels()
        names = {shard.name for shard in labels}
        complete = (name for name in names if choice.is_complete([shard for shard in labels if shard.name == name]))
        furthest = max((name.step for name in complete), default=0)
        for name in names:
            if name.step < furthest:
                self.discard(name)
        return furthest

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


def is_replaced_by(folder: str, name: Name) -> bool:
    """Return whether a folder has an older snapshot. A newer one belongs to a later round, if this host was frozen.

    One of an earlier round stays until its step is reached. This round may not have been able to load it.
    """
    found = re.fullmatch(r"(\d+)-(\d+)-step-(-?\d+)(-.*)?", folder)
    if found is None:
        return False
    generation, number, step = map(int, found.groups()[:3])
    is_ahead = generation < name.generation and step > name.step
    return (generation, number) < (name.generation, name.number) and not is_ahead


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
        if not (count := os.preadv(fd, [buffer[: shard.end - at]], at)):
            raise Refused(f"the shard of rank {shard.ranks[0]} is cut short")
        at += count
        yield buffer[:count]
