"""Which files belong to installed packages, and whether they have changed on disk."""

from __future__ import annotations

import contextlib
import ctypes
import os
import select
import sys
import time
from functools import cache

from .hooks import find_without_imports

_STANDARD = os.path.dirname(os.path.realpath(os.__file__))
# torch imports our plugin for torchrun, and must stay preloaded also if rdzv is an editable install.
_RDZV = os.path.realpath(__file__).rpartition(f"{os.sep}bare{os.sep}")[0]
_COMMON = os.path.join(os.path.dirname(os.path.dirname(_RDZV)), "rendezvousd")  # in a checkout; rdzv imports it
_SITES = ("site-packages", "dist-packages")
# A local disk answers for all files of a large script in a tenth of this time. A file server may need seconds.
CHECK_S = 0.1
_IN_CHANGES = 0x2 | 0x4 | 0x40 | 0x80 | 0x200 | 0x400 | 0x800  # inotify: a write, a rename or a removal


@cache
def is_installed(folder: str) -> bool:
    """Return whether this folder is in the standard library, or where installers put packages, also with `pip install
    --target`. Editable installs point to other places."""
    parent, name = os.path.split(folder := os.path.abspath(folder))
    if name in _SITES or os.path.realpath(folder) in (_STANDARD, _RDZV, _COMMON):
        return True
    if os.path.islink(folder) and is_installed(os.path.realpath(folder)):
        return True
    with contextlib.suppress(OSError):
        if folder in sys.path[1:] and any(it.endswith(".dist-info") for it in os.listdir(folder)):
            return True
    return parent != folder and is_installed(parent)


def is_installed_file(path: str) -> bool:
    """Return whether the import system has found this file among installed ones. It may be a symlink, as uv makes."""
    return is_installed(os.path.dirname(path))


def is_users(package: str) -> bool:
    """Return whether this top-level name leads to the user's own files. Nothing is imported."""
    folders = _folders(package)
    return bool(folders) and not any(map(is_installed, folders))


def is_release(package: str, distributions: tuple[str, ...]) -> bool:
    """Return whether this top-level name leads to one of these distributions, and it was not installed from a
    checkout. True if there is no such package. Nothing is imported."""
    folders = _folders(package)
    return not folders or any(_has_release(folder, package, distributions) for folder in folders)


def _folders(package: str) -> list[str]:
    """Return the folder of a top-level module, or the folders of a package."""
    if (spec := find_without_imports(package)) is None:
        return []
    if spec.has_location and spec.origin is not None:
        return [os.path.dirname(spec.origin)]
    return list(spec.submodule_search_locations or ())


@cache
def _has_release(folder: str, package: str, distributions: tuple[str, ...]) -> bool:
    site = os.path.dirname(folder) if os.path.basename(folder) == package else folder
    with contextlib.suppress(OSError):
        for name in os.listdir(site):
            stem, suffix = os.path.splitext(name)
            is_named = suffix in (".dist-info", ".egg-info") and stem.partition("-")[0].lower() in distributions
            if is_named and not _is_of_checkout(os.path.join(site, name)):
                return True
    return False


def _is_of_checkout(info: str) -> bool:
    """Installers record a folder or a repository as the source (PEP 610). Conda's packages keep that of their build."""
    source = _text(info, "direct_url.json")
    return ('"dir_info"' in source or '"vcs_info"' in source) and _text(info, "INSTALLER").strip() != "conda"


def _text(info: str, name: str) -> str:
    with contextlib.suppress(OSError), open(os.path.join(info, name), errors="replace") as file:
        return file.read()
    return ""


class Stamps:
    """The state of files at the time of their import."""

    def __init__(self) -> None:
        self._main: dict[bytes, object] = {}  # the files that each upgrade replaces
        self._rest: dict[bytes, object] = {}
        self._events = -1  # readable after any change in the folders of the rest; -1: they are not watched

    def add(self, path: str, module: str) -> None:
        """Add a file that the import of this module has read."""
        table, key = (
            self._rest if "." in module and is_installed(os.path.dirname(path)) else self._main,
            os.fsencode(path),
        )
        table.setdefault(key, _stamp(key))

    def add_sites(self) -> None:
        """Also notice new packages, because modules remember which of their optional dependencies exist."""
        for folder in sys.path:
            if os.path.basename(folder) in _SITES:
                self.add(folder, "")

    def watch(self) -> None:
        """Let the kernel report changes, so that a restart need not ask for thousands of files. It knows only of those
        that this host makes."""
        if not self._rest:
            return
        libc = ctypes.CDLL(None)
        self._events = libc.inotify_init1(os.O_CLOEXEC)
        targets = map(os.path.realpath, filter(os.path.islink, self._rest))
        folders = set(map(os.path.dirname, (*self._rest, *targets)))
        if any(libc.inotify_add_watch(self._events, it, _IN_CHANGES) < 0 and os.path.isdir(it) for it in folders):
            self.close()
        self._main.update({path: stamp for path, stamp in self._rest.items() if _stamp(path) != stamp})

    def close(self) -> None:
        if self._events >= 0:
            os.close(self._events)
        self._events = -1

    def have_changed(self) -> bool:
        if any(_stamp(path) != stamp for path, stamp in self._main.items()):
            return True
        if self._events >= 0 and not select.select([self._events], [], [], 0)[0]:
            return False
        give_up_at = time.monotonic() + CHECK_S
        for path, stamp in self._rest.items():
            if _stamp(path) != stamp:
                return True
            if time.monotonic() > give_up_at:
                break
        return False


def _stamp(path: bytes) -> object:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns
