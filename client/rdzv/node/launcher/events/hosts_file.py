"""Read and change the file of `--bad-hosts-file`. All functions may block.

Each line has a host, and then optionally a time and a reason, separated by blanks. A line without a time stays until a
person removes it. Comments and lines that cannot be read are kept as they are.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import stat
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime, timezone
from typing import BinaryIO

from rdzv.compat.swallowed import log_swallowed, suppress
from rendezvousd.common.hosts import DAY_S
from rendezvousd.common.text import one_line
from rendezvousd.common.text_files import NOT_UTF_8

HEADER = "# rendezvousd bad hosts 1: HOST TIME REASON. A line expires a day after its time."
BYTES_MAX = 1 << 20
_VERSION = re.compile(r"# rendezvousd bad hosts (\d+)")
_LINE = re.compile(r"(?P<host>[A-Za-z0-9][A-Za-z0-9._-]*)(?:\s+(?P<rest>.*))?")
_TIME = re.compile(
    r"(?P<day>\d{4}-\d\d-\d\d)(?:[T\s]+(?P<clock>\d\d:\d\d(?::\d\d)?)(?P<zone>Z|[+-]\d\d:\d\d)?)?(?:\s+|$)"
)
_OTHER_TIME = re.compile(r"\d+[-/.:]\d|\d{8}")


@dataclass(frozen=True)
class ListedHost:
    host: str
    unix_s: float | None  # None: it does not expire
    reason: str

    def has_expired(self, unix_s: float) -> bool:
        return self.unix_s is not None and unix_s - self.unix_s >= DAY_S


def is_same_host(one: str, other: str) -> bool:
    """Return whether two names are equal, or one only adds a domain. Two different domains mean different hosts."""
    short, long = sorted((one.lower().rstrip("."), other.lower().rstrip(".")), key=len)
    return f"{long}.".startswith(f"{short}.")


def read(path: str, unix_s: float, machine: str = "") -> tuple[list[ListedHost], list[str]]:
    """Return the entries that apply, and what is wrong with the lines. Raises OSError and ValueError.

    `machine` is the name of this host, which helps to recognise a line with two hosts.
    """
    try:
        with _locked(path, os.O_RDONLY) as file:
            lines = _lines(file.read(BYTES_MAX + 1))
    except FileNotFoundError:
        log_swallowed()
        return [], []
    entries = []
    problems = []
    for number, line in enumerate(lines, 1):
        try:
            entry = _parse(line)
        except ValueError as error:
            problems.append(f"line {number} is ignored: {error}")
        else:
            if entry is not None and not entry.has_expired(unix_s):
                entries.append(entry)
                if second := _second_host(entry, machine):
                    problems.append(f"line {number} lists only {entry.host}; give {second[:60]!r} its own line")
    return entries, problems


def _second_host(entry: ListedHost, machine: str) -> str:
    """Return a word of a person's reason that is this machine, or differs from the line's host only in its numbers."""
    if entry.unix_s is not None:
        return ""
    for word in re.findall(r"[^\s,;]+", entry.reason.partition("#")[0]):
        is_alike = is_same_host(re.sub(r"\d+", "0", word), re.sub(r"\d+", "0", entry.host))
        if (is_alike or (machine and is_same_host(word, machine))) and not is_same_host(word, entry.host):
            return str(word)
    return ""


def update(path: str, bad: Mapping[str, str], cleared: Collection[str], unix_s: float) -> None:
    """Add hosts with their reasons, and remove the cleared and the expired ones. Raises OSError and ValueError.

    The result is in UTF-8 with plain line ends, so that a batch script can read it. The file is changed in place,
    because it may be a mount or belong to another user.
    """
    with _locked(path, os.O_RDWR | os.O_CREAT) as file:
        old = file.read(BYTES_MAX + 1)
        lines = [line for line in _lines(old) if _stays(line, {*bad, *cleared}, unix_s)] or [HEADER]
        time = datetime.fromtimestamp(unix_s, timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
        for host, reason in bad.items():
            if (found := _LINE.fullmatch(host)) is None or found["host"] != host:
                raise ValueError(f"{host!r} is no name of a host")
            lines.append(f"{host} {time} {one_line(reason)}")
        new = "".join(f"{line}\n" for line in lines).encode()
        if new != old:
            _overwrite(file, len(old), new)


def _overwrite(file: BinaryIO, old_size: int, data: bytes) -> None:
    """Claim the room first, so that a full disk loses no line."""
    file.write(b"\n" * max(0, len(data) - old_size))
    file.flush()
    os.fsync(file.fileno())
    file.seek(0)
    file.write(data)
    file.truncate()


@contextlib.contextmanager
def _locked(path: str, flags: int) -> Iterator[BinaryIO]:
    descriptor = os.open(path, flags | os.O_NONBLOCK, 0o666)
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise ValueError("it is no regular file")
        with suppress(OSError):  # some file systems have no locks
            fcntl.flock(descriptor, fcntl.LOCK_SH if flags == os.O_RDONLY else fcntl.LOCK_EX)
        with open(descriptor, "rb" if flags == os.O_RDONLY else "r+b", closefd=False) as file:
            yield file
    finally:
        os.close(descriptor)


def _lines(data: bytes) -> list[str]:
    if len(data) > BYTES_MAX:
        raise ValueError("it has more than 1 MiB")
    try:
        lines = [line.decode("utf-8-sig") for line in data.splitlines()]
    except UnicodeDecodeError:
        raise ValueError(NOT_UTF_8) from None
    if b"\0" in data:
        raise ValueError(NOT_UTF_8)
    if lines and (version := _VERSION.match(lines[0])) is not None and version[1] != "1":
        raise ValueError(f"it has version {version[1]}, and this release reads version 1")
    return lines


def _stays(line: str, replaced: Collection[str], unix_s: float) -> bool:
    try:
        entry = _parse(line)
    except ValueError:
        log_swallowed()
        return True
    if entry is None or entry.unix_s is None:
        return True
    return not entry.has_expired(unix_s) and not any(is_same_host(entry.host, host) for host in replaced)


def _parse(line: str) -> ListedHost | None:
    """Return None for a comment. A time without a zone is local. Raises ValueError."""
    line = line.strip()
    if not line or line.startswith("#"):
        return None
    found = _LINE.fullmatch(line)
    if found is None:
        raise ValueError(f"expected one host and then a blank, not {line.split()[0][:60]!r}")
    rest = found["rest"] or ""
    time = _TIME.match(rest)
    if time is None:
        if _OTHER_TIME.match(rest):
            raise ValueError(f"expected a time such as 2026-01-31T23:00:00Z, not {rest.split()[0][:60]!r}")
        return ListedHost(found["host"], None, rest)
    zone = (time["zone"] or "").replace("Z", "+00:00")
    instant = datetime.fromisoformat(f"{time['day']}T{time['clock'] or '23:59:59'}{zone}")
    return ListedHost(found["host"], instant.timestamp(), rest[time.end() :])
