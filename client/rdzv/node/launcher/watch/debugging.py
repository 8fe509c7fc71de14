"""Remember which workers a person debugs. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.launcher.watch.evidence import IN_DEBUGGER
from rendezvousd.common.model import WorkerEvidence


class DebuggedWorkers:
    """A worker that leaves the prompt with `next` or `continue` is beyond its limit already, and so are its peers.
    It therefore counts as debugged until that limit has passed once more."""

    def __init__(self) -> None:
        self._seen_at: dict[tuple[str, int], float] = {}  # by round and rank

    def update(self, round_uid: str, worker: WorkerEvidence, now: float) -> WorkerEvidence:
        """Return the evidence to report. `now` is in seconds of any monotonic clock."""
        key = round_uid, worker.rank
        if worker.process_state == IN_DEBUGGER:
            self._seen_at[key] = now
        if key in self._seen_at and now < self._seen_at[key] + worker.limit_s:
            return replace(worker, process_state=IN_DEBUGGER)
        return worker
