"""The files as each host sees them. One host runs at a time, and each of its calls to a place has a name."""

from __future__ import annotations

import builtins
import errno
import io
import math
import os
import pathlib
import re
import shutil
from collections import Counter
from types import SimpleNamespace
from typing import NamedTuple

FAILS = "fails"
LOSES_REPLY = "loses its reply"
HANGS = "hangs"  # and then fails
SHORT_OUTAGE = "begins a short outage"
LONG_OUTAGE = "begins an outage for the rest of the job"
CRASHES = "is the last one of its host"
KINDS = (FAILS, LOSES_REPLY, HANGS, SHORT_OUTAGE, LONG_OUTAGE, CRASHES)
SHORT_S = 40
_CALLS = (
    "open",
    "stat",
    "lstat",
    "listdir",
    "scandir",
    "mkdir",
    "rename",
    "replace",
    "unlink",
    "rmdir",
    "link",
    "utime",
)


class Fault(NamedTuple):
    host: str
    call: str  # see `Storage._name`
    kind: str


class Storage:
    """`shared` is a file server or a bucket, and `home` is the disk of the present host."""

    def __init__(self, top, patch, faults):
        self.top = top
        self.shared = top / "shared"
        self.home = top / "home"
        self.now = 0.0
        self.host = None  # None: the test itself looks at the files
        self.calls = []  # with their hosts
        self._counts = Counter()
        self._trainings = {}
        self.is_full = False
        self.is_in_step = False  # the training thread is running
        self.faults = {(fault.host, fault.call): fault.kind for fault in faults}
        self.away_until = {}  # by host and place
        self.crashed = set()
        self.clock = SimpleNamespace(monotonic=lambda: self.now, sleep=self._sleep, thread_time=float)
        self.clock.time = lambda: 1.7e9 + self.now
        self._disk = None
        self._unflushed = {}  # the host of each inode
        self.shared.mkdir()
        self._patch(patch)

    def enter(self, host, disk):
        self.host = host
        if disk != self._disk:
            if self._disk is not None:
                self.home.rename(self.top / self._disk)
            (self.top / disk / "work").mkdir(parents=True, exist_ok=True)
            (self.top / disk).rename(self.home)
            self._disk = disk
        os.chdir(self.home / "work")

    def crash(self, host):
        """Each file that the host has written and not flushed is empty."""
        present = self.host
        self.host = None
        self.crashed.add(host)
        for path in self.shared.rglob("*"):
            if path.is_file() and self._unflushed.get(path.stat().st_ino) == host:
                os.truncate(path, 0)
        self.host = present

    def call(self, place, operation, make):
        """Return the result of a call of the present host, or raise the error of its fault."""
        assert not self.is_in_step, "No step waits"
        self._counts[self.host, operation] += 1
        self.calls.append((self.host, f"{operation} #{self._counts[self.host, operation]}"))
        kind = self.faults.pop(self.calls[-1], None)
        if kind == LOSES_REPLY:
            getattr(make(), "close", bool)()
        elif kind == HANGS:
            self.now += SHORT_S
        elif kind == CRASHES:
            self.crash(self.host)
        elif kind in (SHORT_OUTAGE, LONG_OUTAGE):
            self.away_until[self.host, place] = self.now + SHORT_S if kind == SHORT_OUTAGE else math.inf
        if kind or self.host in self.crashed or self.now < self.away_until.get((self.host, place), 0):
            number = errno.ETIMEDOUT if kind in (HANGS, LOSES_REPLY) else errno.ENOTCONN
            raise OSError(number, os.strerror(number))
        return make()

    def _sleep(self, seconds):
        self.now += seconds

    def _is_shared(self, path):
        return self.host and not isinstance(path, int) and os.fsdecode(path).startswith(str(self.shared))

    def _name(self, function, path):
        """Return a text such as "replace rescues/work/training1.json.new". A call adds its count, as in " #2"."""

        def numbered(found):
            return self._trainings.setdefault(found[0], f"training{len(self._trainings) + 1}")

        name = re.sub(r"\b[0-9a-f]{12}\b(?!\.new)", numbered, os.path.relpath(os.fsdecode(path), self.shared))
        return f"{function.__name__} {re.sub(r'[-.]?[0-9a-f]{8,}', '', name)}"

    def _faulty(self, stock):
        def call(path=".", *more, **named):
            if not self._is_shared(path):
                return stock(path, *more, **named)
            return self.call("shared", self._name(stock, path), lambda: stock(path, *more, **named))

        return call

    def _patch(self, patch):
        def open_file(path, mode="r", *more, stock=io.open, **named):
            is_written = self._is_shared(path) and not mode.startswith("r")
            if is_written and self.is_full:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            file = stock(path, mode, *more, **named)
            if is_written:
                self._unflushed[os.fstat(file.fileno()).st_ino] = self.host
            return file

        def usage(path):
            return SimpleNamespace(total=1 << 40, free=0 if self.is_full and self._is_shared(path) else 1 << 40)

        for name in _CALLS:
            patch.setattr(os, name, self._faulty(getattr(os, name)))
        for module in (io, builtins):
            patch.setattr(module, "open", self._faulty(open_file))
        if accessor := getattr(pathlib, "_normal_accessor", None):  # Python 3.10 has bound them at its import
            for name in _CALLS:
                patch.setattr(accessor, name, getattr(io if name == "open" else os, name), raising=False)
        patch.setattr(os, "fsync", lambda fd: self._unflushed.pop(os.fstat(fd).st_ino, None))
        patch.setattr(shutil, "disk_usage", self._faulty(usage))
