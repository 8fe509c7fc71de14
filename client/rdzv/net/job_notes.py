"""The note by which a launcher lets the `rdzvctl` of its user find its job.

A note is a file in memory that only the launcher has open. Others reach it through /proc, so it ends with its launcher,
and no cleaner of temporary folders removes it.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace

from rdzv.compat.swallowed import suppress
from rdzv.net import credentials
from rendezvousd.common.memory_file import memory_file

NAME = "rdzvrun-note"
BYTES_MAX = 512 << 10
HOSTS_MAX = 1024  # in a note
# The beginning of a token that was made for one job, and that its user does not have. Copies of on_ray.py have it too.
JOB_TOKEN = "rdzv-job-"


class Note(msgspec.Struct, frozen=True, kw_only=True):
    """Where a job's daemon is."""

    run_id: str
    endpoint: str  # as for --endpoint
    is_own: bool = False  # the daemon serves only this launcher or its job, and has no TLS
    token: str = ""  # of such a daemon, if it was made up for the job. It opens no other one
    hosts: tuple[str, ...] = ()  # the first nodes of `rdzvrun --hosts`, in the note of its command
    is_guess: bool = False  # the user has not named the endpoint
    script: str = ""  # with its arguments, without secrets
    is_here: bool = False  # the reader sets it: the launcher has the same working directory


def new_job_token(*environs: Mapping[str, str]) -> dict[str, str]:
    """Return the variable that closes the hosted daemon of a new job. Empty: one of these environments has a token."""
    return {} if any(map(credentials.is_given, environs)) else {credentials.TOKEN: JOB_TOKEN + secrets.token_hex(16)}


def job_token() -> str:
    """Return the token of this process if `new_job_token` has made it. Empty: it has none, or another one."""
    token = os.environ.get(credentials.TOKEN, "")
    return token if token.startswith(JOB_TOKEN) and not credentials.uses_tls() else ""


class NoteFile:
    """The note of this launcher."""

    def __init__(self) -> None:
        self._note: Note | None = None
        self._fd = -1

    def write(self, note: Note) -> None:
        """Replace the note, if it has changed. A job trains also without one."""
        if note == self._note:
            return
        self._note = note
        with suppress(OSError):
            if self._fd < 0:
                self._fd = memory_file(NAME)
                os.fchmod(self._fd, 0o600)
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, msgspec.json.encode(note), 0)


def read_all(proc: Path = Path("/proc")) -> list[Note]:
    """Return the notes of this user's live launchers, each once.

    Launchers in another network namespace are left out, because their addresses have another meaning there.
    """
    found: list[Note] = []
    for process in proc.glob("[0-9]*"):
        with suppress(OSError):  # it has ended, or belongs to another user
            if process.stat().st_uid == os.geteuid() and _network_of(process) == _network_of(proc / "self"):
                found += (replace(note, is_here=_is_here(process)) for note in _notes_of(process))
    found.sort(key=lambda note: (note.is_own, bool(note.hosts), note.is_here))  # only a command's note has its token
    return list({(note.run_id, note.endpoint): note for note in found}.values())


def _is_here(process: Path) -> bool:
    with suppress(OSError):  # a path is compared, because a file system may hang
        return os.readlink(process / "cwd") == os.getcwd()
    return False


def _network_of(process: Path) -> str:
    return os.readlink(process / "ns" / "net")


def _notes_of(process: Path) -> Iterator[Note]:
    for descriptor in (process / "fd").iterdir():
        with suppress(OSError, msgspec.DecodeError):
            if os.readlink(descriptor) == f"/memfd:{NAME} (deleted)":
                with descriptor.open("rb") as file:
                    status = os.fstat(file.fileno())
                    if status.st_uid == os.geteuid() and not status.st_mode & 0o077:
                        yield msgspec.json.decode(file.read(BYTES_MAX), type=Note)
