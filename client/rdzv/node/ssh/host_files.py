"""The files that a shim keeps on its host: the log of its launcher, and the record of how that has ended."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import queue
import threading
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

import msgspec

from rdzv.node.ssh.protocol import CommandJob, LauncherEnd
from rendezvousd.common.hints import escaped
from rendezvousd.common.token_file import state_folder

VERSION = 1  # of a record
LOG_BYTES = 8 << 20  # of a log, and of the one before it
PIECES_MAX = 256  # that wait for a slow disk
CLOSE_S = 5.0


class HostFiles:
    """The files of one node of one job. Hosts may share a home folder, so their names have the node's."""

    def __init__(self, job: CommandJob, node_name: str) -> None:
        self.folder = state_folder(os.environ) / "launchers"
        digest = hashlib.sha256(os.fsencode(f"{job.place} {job.key} {node_name}")).hexdigest()[:12]
        stem = f"{escaped(job.run_id)[:80]}.{escaped(node_name)[:80]}.{digest}"
        self.log = self.folder / f"{stem}.log"
        self.record = self.folder / f"{stem}.json"

    def create(self, path: Path) -> BinaryIO:
        """Open a file that only this user can read, to append to it. Raises OSError."""
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        return open(path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600))

    def read_end(self) -> LauncherEnd | None:
        """Return how the last launcher has ended. None: that is unknown. Raises ValueError for a later version."""
        try:
            record = json.loads(self.record.read_bytes())
            version = record["version"]
            if version == VERSION:
                return msgspec.convert(record["ended"], LauncherEnd)
        except (OSError, ValueError, KeyError, TypeError):  # a crash may have cut it
            return None
        raise ValueError(f"{self.record} has version {version}, and this release reads {VERSION}: upgrade it")

    def write_end(self, ended: LauncherEnd) -> None:
        """Raises OSError."""
        self.forget_end()
        with self.create(self.record) as file:
            file.write(json.dumps({"version": VERSION, "ended": msgspec.to_builtins(ended)}).encode())

    def forget_end(self) -> None:
        with contextlib.suppress(OSError):
            self.record.unlink()


class BoundedLog:
    """Appends to a log without blocking. A full log replaces the one before it. `close` must be called."""

    def __init__(self, files: HostFiles, on_loss: Callable[[str], None], limit: int = LOG_BYTES) -> None:
        """`on_loss` gets why the log lacks something, once, in any thread."""
        self._files, self._limit = files, limit
        self._on_loss: Callable[[str], None] | None = on_loss
        self._pieces: queue.Queue[bytes | None] = queue.Queue(PIECES_MAX)
        self._thread = threading.Thread(target=self._write, daemon=True)
        self._thread.start()

    def put(self, data: bytes) -> None:
        try:
            self._pieces.put_nowait(data)
        except queue.Full:
            self._lose("its disk is too slow")

    def close(self) -> None:
        with contextlib.suppress(queue.Full):
            self._pieces.put(None, timeout=CLOSE_S)
        self._thread.join(CLOSE_S)

    def _lose(self, why: str) -> None:
        on_loss, self._on_loss = self._on_loss, None
        if on_loss is not None:
            on_loss(why)

    def _write(self) -> None:
        path = self._files.log
        while (data := self._pieces.get()) is not None:
            try:
                with self._files.create(path) as file:
                    while data is not None:
                        file.write(data)
                        file.flush()
                        if file.tell() >= self._limit:
                            path.replace(f"{path}.1")
                            break
                        data = self._pieces.get()
            except OSError as error:  # a job trains also on a full disk
                self._lose(str(error.strerror))
            if data is None:
                return
