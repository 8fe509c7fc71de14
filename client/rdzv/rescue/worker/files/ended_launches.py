"""The files of the launches that have succeeded under `--wrap`. They stay until the whole command has succeeded,
because a requeue runs it again from its first launch. All calls block.

The wrapper holds the list in memory, and each launcher on its host appends a line.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.places import lineages
from rdzv.rescue.storage.places.folder import Folder


@dataclass(frozen=True, kw_only=True)
class EndedLaunch:
    """A launch that has succeeded, and whose files are still kept."""

    command: str  # see `Owner`
    trainings: list[str]
    files: list[str]  # of its lineage

    def places(self) -> list[str]:
        """Return the folders that have a state of its trainings."""
        return sorted({str(it.parent) for it in map(Path, self.trainings) if Folder(it).state_bytes()})

    def remove(self) -> None:
        for it in self.trainings:
            with suppress(OSError):  # another node may be able to
                Folder(Path(it)).remove()
        lineages.remove(list(map(Path, self.files)))


def add(path: str, launch: EndedLaunch) -> None:
    with suppress(OSError), open(path, "a") as file:
        file.write(json.dumps(asdict(launch)) + "\n")


def read(path: str) -> list[EndedLaunch]:
    with suppress(OSError, ValueError):
        return [EndedLaunch(**json.loads(it)) for it in Path(path).read_text().splitlines()]
    return []
