"""The records that jobs leave in their user's state folder if they host their own daemon. All calls block.

    jobs/<digest of the run id>-<digest of the job uid>.<version>   the job's account
    jobs/<the same>.<version>.open                                   the name of the host, until the account is final

A launcher that is killed takes its daemon along. So the account of a live job is written in advance, as that of a job
without a result. Its daemon holds a lock on the second file, and readers leave the account out meanwhile.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import socket
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

from rendezvousd.common import accounts
from rendezvousd.common.accounts import Account
from rendezvousd.common.file_locks import is_locked, lock
from rendezvousd.common.text_files import read_or_empty
from rendezvousd.common.token_file import state_folder
from rendezvousd.common.whole_files import write_whole

OPEN = ".open"
RENEW_S = 30.0  # between two writes of a live job, at most
CLOSE_S = 0.5  # that a daemon waits for its last write
REST_S = 3600.0  # until the half-written file of a killed daemon is removed


class JobRecords:
    """The folder. Only its user can read it."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self.folder = state_folder(environ) / "jobs"
        self._locks: dict[Path, int] = {}

    def write(self, account: Account, *, is_final: bool) -> None:
        """Write or replace the record of a job. Raises OSError."""
        if not self.folder.is_absolute():
            raise OSError("this user has no home folder")
        self.folder.parent.mkdir(0o700, parents=True, exist_ok=True)
        self.folder.mkdir(0o700, exist_ok=True)
        path = self._path(account.run_id, account.job_uid)
        if not is_final and path not in self._locks:
            self._locks[path] = lock(f"{path}{OPEN}", os.O_RDWR | os.O_CREAT)
            os.write(self._locks[path], os.fsencode(socket.gethostname()))
        write_whole(path, accounts.encode(account), mode=0o600)
        if is_final:
            if path in self._locks:
                os.close(self._locks.pop(path))
            Path(f"{path}{OPEN}").unlink(missing_ok=True)

    def has_final(self, run_id: str, job_uid: str) -> bool:
        """Return whether the last write of this job has succeeded."""
        path = self._path(run_id, job_uid)
        return os.path.exists(path) and not os.path.exists(f"{path}{OPEN}")

    def read(self, run_id: str, problems: list[str]) -> Iterator[Account]:
        """Yield the accounts of the ended jobs with this run id, or with any, the newest first. `problems` gets a line
        for each file that cannot be read. Raises OSError."""
        names = set(self._names(f"{_digest(run_id)}-" if run_id else ""))
        for name in self._by_limits(names)[0]:
            path = f"{self.folder}/{name}"
            try:
                if not (name + OPEN in names and _is_live(path)):
                    with open(path, "rb") as file:
                        yield accounts.decode(file.read(accounts.BYTES_MAX))
            except FileNotFoundError:
                continue  # another job has made room
            except (OSError, ValueError) as error:
                problems.append(f"the record {path} cannot be read: {getattr(error, 'strerror', None) or error}")

    def sweep(self) -> None:
        """Remove the records that exceed the limits of accounts. Raises OSError."""
        names = set(self._names(""))
        for name in self._by_limits(names)[1]:
            if not (name + OPEN in names and _is_live(f"{self.folder}/{name}")):
                (self.folder / name).unlink(missing_ok=True)
                (self.folder / (name + OPEN)).unlink(missing_ok=True)
        unused = {name for name in names if name.endswith(OPEN) and name.removesuffix(OPEN) not in names}
        for path in (self.folder / name for name in names if name.endswith(".new") or name in unused):
            with contextlib.suppress(FileNotFoundError):
                if path.stat().st_mtime < time.time() - REST_S and not is_locked(str(path)):
                    path.unlink()

    def _path(self, run_id: str, job_uid: str) -> Path:
        return self.folder / f"{_digest(run_id)}-{_digest(job_uid)}.{accounts.VERSION}"

    def _names(self, prefix: str) -> list[str]:
        try:
            return [name for name in os.listdir(self.folder) if name.startswith(prefix)]
        except (FileNotFoundError, NotADirectoryError):
            return []

    def _by_limits(self, names: set[str]) -> tuple[list[str], list[str]]:
        """Return the records within the limits, the newest first, and the others. Those of another version are in
        neither list."""
        found = {}
        for name in names:
            if name.endswith(f".{accounts.VERSION}"):
                with contextlib.suppress(FileNotFoundError):
                    found[name] = os.stat(f"{self.folder}/{name}")
        kept: list[str] = []
        surplus: list[str] = []
        of_id, size, oldest_s = Counter[str](), 0, time.time() - accounts.ACCOUNT_S
        for name in sorted(found, key=lambda name: -found[name].st_mtime_ns):
            run = name.partition("-")[0]
            of_id[run] += 1
            is_wanted = of_id[run] <= accounts.OF_ONE_ID_MAX and found[name].st_mtime > oldest_s
            if is_wanted:
                size += found[name].st_size
            fits = size <= accounts.BYTES_MAX and len(kept) < accounts.COUNT_MAX
            (kept if is_wanted and fits else surplus).append(name)
        return kept, surplus


def _is_live(path: str) -> bool:
    """Return whether a daemon still writes this record. A shared home may not show the locks of other hosts."""
    if is_locked(path + OPEN):
        return True
    is_of_other_host = read_or_empty(path + OPEN) not in ("", socket.gethostname())
    with contextlib.suppress(FileNotFoundError):
        return is_of_other_host and os.stat(path).st_mtime > time.time() - 3 * RENEW_S
    return False


def _digest(text: str) -> str:
    """Return a name for files. A run id is not safe in a path."""
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:16]
