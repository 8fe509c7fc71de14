"""Copy files between a launcher's private cache and the shared folder. All calls block.

    DIR/rdzv-compiled-1-UID/KIND_OF_HOST/TIME-RANDOM.zip

The 1 is the version of this format. An archive never changes, and has a checksum for each file. It is written as
`writing`, which is also the lock of its folder, and is then renamed.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import stat
import struct
import time
import zipfile
import zlib
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from pathlib import Path

from rdzv.compat.swallowed import suppress

CAP_BYTES = 2 << 30  # of one user's archives
STALE_S = 120.0  # a lock that has not changed for this long belongs to a dead launcher
LOCK = "writing"
_ARCHIVE = re.compile(r"\d{20}-[0-9a-f]{8}\.zip")
_METHODS = (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED)
_TEMPORARY = re.compile(r"^locks/|(^|/)(\.|tmp|__pycache__/)|\.(lock|tmp)$")
_GRAPHS = ("fxgraph/", "aotautograd/")  # a folder is one key, and the names of its entries differ between hosts
_TUNER = b"CachingAutotuner"  # a pickled one has the paths of the host that has compiled it
_OWN_FOLDER = b"<rdzv-compile-cache>"  # Triton lists the files of a kernel by absolute paths


class UnsafeArchive(OSError):
    """A file or folder must not be used. The text is for users."""


class Archives:
    """The archives in `shared` for one kind of host. One thread may take while another one publishes."""

    def __init__(
        self,
        shared: str,
        kinds: Sequence[str],
        local: str,
        warn: Callable[[OSError], object],
        *,
        has_hooks: bool = True,
    ) -> None:
        """`kinds`: the names of this kind of host; new archives get the first one. `warn` gets the error of each
        archive that is left out. `has_hooks`: the workers have rdzv.compat.tuned_kernels."""
        self._folder, *self._other_names = (Path(shared, f"rdzv-compiled-1-{os.geteuid()}", kind) for kind in kinds)
        self._has_hooks = has_hooks
        self._local, self._warn = Path(local), warn
        self._indexes: dict[str, list[str]] = {}  # the files of each archive that was read
        self._taken: set[str] = set()  # archives
        self._rejected: set[str] = set()  # archives
        self._settled: set[str] = set()  # files that need not be published
        self.unproven: list[str] = []  # files that were taken since the last finished step

    def take(self, goes_on: Callable[[], bool]) -> None:
        """Unpack the files that the private cache lacks, from the newest archive first. Raises OSError."""
        for path in self._list():
            if path.name not in self._taken:
                with self._skipping(path), self._open(path) as archive:
                    if sum(it.file_size for it in archive.infolist()) > shutil.disk_usage(self._local).free / 2:
                        raise UnsafeArchive(f"{self._local} has too little space for {path.name}")
                    # Triton takes a kernel for complete if its folder has the list of its files.
                    names = sorted(archive.namelist(), key=lambda name: (os.path.dirname(name), _is_list(name)))
                    for _, of_folder in groupby(names, os.path.dirname):
                        if not goes_on():
                            return
                        for name in of_folder:
                            self._unpack(archive, name)
                self._taken.add(path.name)

    def reject(self) -> None:
        """Remove the unproven files. Those that are compiled in their place are published, and then take priority."""
        names, self.unproven = set(self.unproven), []
        self._rejected |= {archive for archive, index in self._indexes.copy().items() if names.intersection(index)}
        self._settled -= names
        for name in names:
            (self._local / name).unlink(missing_ok=True)

    def publish(self, before: float) -> bool:
        """Publish the new files that were written before this Unix time. Return False if another launcher is writing.

        Raises OSError.
        """
        names = list(self._finished(before))
        if not names or not self._missing(names):
            self._settled.update(names)
            return True
        lock = self._folder / LOCK
        with suppress(FileNotFoundError):
            if abs(time.time() - lock.lstat().st_mtime) > STALE_S:
                lock.unlink()
        try:
            fd = os.open(lock, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except FileExistsError:
            return False
        try:
            with open(fd, "wb") as file:
                missing = self._missing(names)  # the last holder of the lock may have published them
                with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
                    for name in missing:
                        data = (self._local / name).read_bytes()
                        archive.writestr(name, _with_folder(name, data, bytes(self._local), _OWN_FOLDER))
                        if file.tell() > CAP_BYTES:
                            self._settled.update(names)
                            raise UnsafeArchive(f"the new files are larger than the cap of {CAP_BYTES >> 20} MiB")
                file.flush()
                os.fsync(fd)
        except OSError:
            lock.unlink(missing_ok=True)
            raise
        if missing:
            lock.rename(self._folder / (own := f"{time.time_ns():020}-{os.urandom(4).hex()}.zip"))
            self._taken.add(own)
            self._trim()
        else:
            lock.unlink()
        self._settled.update(names)
        return True

    def _list(self) -> list[Path]:
        """Return the archives, the newest first."""
        self._folder.parents[1].mkdir(exist_ok=True)
        for folder in (self._folder.parent, self._folder):
            folder.mkdir(mode=0o700, exist_ok=True)
            _check_owner(folder, folder.lstat(), stat.S_IFDIR)
        paths = list(self._folder.iterdir())
        for folder in self._other_names:
            with suppress(FileNotFoundError):
                _check_owner(folder, folder.lstat(), stat.S_IFDIR)
                paths += folder.iterdir()
        return sorted((it for it in paths if _ARCHIVE.fullmatch(it.name)), key=lambda it: it.name, reverse=True)

    def are_only_of_others(self) -> bool:
        """Return whether this user has archives, but none for this kind of host. Raises OSError."""
        return not self._list() and any(self._folder.parent.glob("*/*.zip"))

    @contextlib.contextmanager
    def _open(self, path: Path) -> Iterator[zipfile.ZipFile]:
        _check_owner(path, path.lstat(), stat.S_IFREG)
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            _check_owner(path, os.fstat(file.fileno()), stat.S_IFREG)  # the path may lead elsewhere by now
            with zipfile.ZipFile(file) as archive:
                if any({"", ".", ".."}.intersection(name.split("/")) for name in archive.namelist()):
                    raise UnsafeArchive(f"{path} names a file outside the cache")
                if any(it.header_offset < 0 or it.compress_type not in _METHODS for it in archive.infolist()):
                    raise zipfile.BadZipFile  # reading would raise an OSError, as for a fault of the disk
                self._indexes[path.name] = archive.namelist()
                yield archive

    @contextlib.contextmanager
    def _skipping(self, path: Path) -> Iterator[None]:
        """Leave out an archive that cannot be used. A damaged one is removed, so its files are published again."""
        try:
            with suppress(FileNotFoundError):  # another launcher has removed it
                yield
        except UnsafeArchive as error:
            self._warn(error)
        except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError):
            self._warn(UnsafeArchive(f"{path} is damaged"))
            self._rejected.add(path.name)
            self._settled.difference_update(self._indexes.get(path.name, ()))  # some may have been taken
            path.unlink(missing_ok=True)

    def _unpack(self, archive: zipfile.ZipFile, name: str) -> None:
        target, part = self._local / name, self._local / ".taking"
        if target.exists():
            return
        data = _with_folder(name, archive.read(name), _OWN_FOLDER, bytes(self._local))
        # Without the hook, Inductor builds such a graph again, and then finds its kernels and their tuning.
        if self._has_hooks or not name.startswith(_GRAPHS) or _TUNER not in data:
            part.write_bytes(data)
            target.parent.mkdir(parents=True, exist_ok=True)
            self._settled.add(name)
            self.unproven.append(name)
            part.rename(target)

    def _finished(self, before: float) -> Iterator[str]:
        for folder, _, files in os.walk(self._local):
            for path in (Path(folder, it) for it in files):
                name = str(path.relative_to(self._local))
                if name not in self._settled and name.isprintable() and not _TEMPORARY.search(name):
                    with suppress(FileNotFoundError):
                        status = path.lstat()
                        if stat.S_ISREG(status.st_mode) and status.st_mtime <= before and not _is_torn(path):
                            yield name

    def _missing(self, names: list[str]) -> list[str]:
        """Return the files that no archive has."""
        present: set[str] = set()
        for path in self._list():
            if path.name not in self._indexes:
                with self._skipping(path), self._open(path):
                    pass
            if path.name not in self._rejected:
                index = self._indexes.get(path.name, [])
                present.update(index)
                if path.name not in self._taken:  # otherwise its entries have not fitted, as with other shapes
                    present.update(os.path.dirname(name) for name in index if name.startswith(_GRAPHS))
        return [name for name in names if name not in present and os.path.dirname(name) not in present]

    def _trim(self) -> None:
        """Remove this user's oldest archives above the cap, of all kinds of host."""
        paths = (it for it in self._folder.parent.glob("*/*.zip") if _ARCHIVE.fullmatch(it.name))
        total = 0
        for path in sorted(paths, key=lambda it: it.name, reverse=True):
            with suppress(FileNotFoundError, UnsafeArchive):
                _check_owner(path.parent, path.parent.lstat(), stat.S_IFDIR)
                _check_owner(path, status := path.lstat(), stat.S_IFREG)
                total += status.st_size
                if total > CAP_BYTES:
                    path.unlink()


def _check_owner(path: Path, status: os.stat_result, kind: int) -> None:
    if stat.S_IFMT(status.st_mode) != kind or status.st_uid != os.geteuid() or status.st_mode & 0o022:
        raise UnsafeArchive(f"{path} is a link, belongs to another user, or can be written by other users")


def _with_folder(name: str, data: bytes, old: bytes, new: bytes) -> bytes:
    return data.replace(old, new) if _is_list(name) else data


def _is_list(name: str) -> bool:
    """Return whether this file is Triton's list of the files of a kernel."""
    return os.path.basename(name).startswith("__grp__")


def _is_torn(path: Path) -> bool:
    """Return whether a killed compiler has left this library unfinished. Its table of sections is written last."""
    if path.suffix not in (".so", ".o"):
        return False
    with path.open("rb") as file:
        magic, table_at, entry_bytes, entries = struct.unpack("=4s36xQ10xHH", file.read(62).ljust(62, b"\0"))
        return bool(magic != b"\x7fELF" or table_at + entry_bytes * entries > file.seek(0, os.SEEK_END))
