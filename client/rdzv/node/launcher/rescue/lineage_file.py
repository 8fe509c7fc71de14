"""The file that lists the trainings of a lineage. A requeued job reads it, because its last daemon may be gone."""

from __future__ import annotations

import json
import os
from pathlib import Path
from stat import S_IWOTH

from rdzv.compat.swallowed import suppress
from rdzv.net.arbiters import Folder
from rdzv.node.cli.command import working_directory
from rdzv.node.cli.options import Options
from rendezvousd.common.trainings import remember
from rendezvousd.common.whole_files import write_whole

VERSION = 1
BYTES_MAX = 256 << 10


class LineageFile:
    """All calls block."""

    def __init__(self, options: Options) -> None:
        """It is in the first folder that can be written."""
        folders = folders_of(options) if options.lineage else []
        self.paths = [Path(folder, f".rdzv-{options.lineage}.json") for folder in folders]

    def read(self) -> tuple[str, ...]:
        """Return the trainings. A file that is missing or damaged has none."""
        found: tuple[str, ...] = ()
        for path in self.paths:
            with suppress(OSError, ValueError, KeyError, TypeError, RecursionError), path.open("rb") as file:
                record = json.loads(file.read(BYTES_MAX))
                if is_trusted(path, os.fstat(file.fileno())) and record["version"] == VERSION:
                    found = remember(found, (it for it in record["trainings"] if isinstance(it, str)))
        return found

    def write(self, trainings: tuple[str, ...]) -> None:
        """Raises OSError if no folder can be written."""
        for path in self.paths:
            try:
                return _replace(path, json.dumps({"version": VERSION, "trainings": trainings}))
            except OSError:
                if path is self.paths[-1]:
                    raise

    def remove(self) -> None:
        for path in self.paths:
            with suppress(OSError):  # another node may be able to
                path.unlink()


def folders_of(options: Options) -> list[str]:
    """Return the folders that are the same in each submission of a command, the best one first."""
    meeting = options.arbiter.path if isinstance(options.arbiter, Folder) else ""
    return [folder for folder in (options.rescue_dir, meeting, working_directory()) if folder]


def is_trusted(path: Path, status: os.stat_result) -> bool:
    """In a folder like /tmp, any user could lead the job to another one's weights. Raises OSError."""
    return status.st_uid == os.geteuid() or not path.parent.stat().st_mode & S_IWOTH


def _replace(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    write_whole(path, text.encode(), is_durable=True)
