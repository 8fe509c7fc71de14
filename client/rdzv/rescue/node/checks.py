"""The launcher's part in the check of a resume: it holds the records of its workers, and prints their verdict."""

from __future__ import annotations

import json
import os
from collections.abc import Callable

from rdzv.bare.wire import RESCUE_RECORDS
from rdzv.compat.swallowed import suppress
from rdzv.node.launcher.worker_links import PLACE
from rdzv.rescue.storage.places.bundle import STEPS
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker.check import records
from rendezvousd.common.memory_file import memory_file
from rendezvousd.common.whole_files import write_whole


class Checks:
    """rdzv.rescue.worker.check is the other end."""

    def __init__(self, inform: Callable[[str], object], *, is_alone: bool = True) -> None:
        """`is_alone`: the job has no other node, which might compare a step that this one cannot."""
        self._is_alone = is_alone
        self._inform = inform
        self._files: dict[int, int] = {}  # by local rank
        self._verdicts: dict[int, tuple[int, str] | None] = {}  # of the present workers
        self._printed = ""

    def connect(self, local_rank: int, env: dict[str, str], *, after: int) -> tuple[int, ...]:
        """See `Slots.connect`."""
        self._verdicts[local_rank] = None
        with suppress(OSError):  # the next resume is then not checked
            fd = self._files[local_rank] = self._files.get(local_rank) or memory_file("rdzv-records")
            env[RESCUE_RECORDS] = f"{PLACE + after}:{os.fstat(fd).st_ino}"
            return (fd,)
        return ()

    def note(self, local_rank: int, extent: int, text: str, *, is_try: bool = False) -> None:
        """Print one line when all workers have a verdict. `extent` grows with what was compared, and is negative for a
        difference, which has an alert. `is_try`: of an outage, which does not repeat the last line."""
        self._verdicts[local_rank] = extent, text
        if len(found := list(filter(None, self._verdicts.values()))) == len(self._verdicts):
            self._verdicts = dict.fromkeys(self._verdicts)
            most, line = max(found)
            if not most and not self._is_alone:
                line = f"on this node, {line}"
            if min(found)[0] >= 0 and not (is_try and line == self._printed):
                self._printed = line
                self._inform(line)

    def leave_beside(self, folder: Folder) -> None:
        """Write the records beside a survivor's rescue, so that a later job checks its resume. Raises OSError."""
        if not folder.file(".pt").exists():
            return
        round_uid = folder.read(".wrote").get("round")
        for fd in list(self._files.values()):
            if found := [record for record in records.read_from(fd, str(folder.stem)) if record.rounds[0] == round_uid]:
                write_whole(folder.file(STEPS.format(rank=found[0].rank)), json.dumps(list(map(vars, found))).encode())

    def close(self) -> None:
        while self._files:
            os.close(self._files.popitem()[1])
