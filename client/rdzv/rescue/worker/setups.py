"""What a saved step knows of its round beyond the script's objects. A resume takes it over before all else."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from rdzv.rescue.observer import unpacked
from rdzv.rescue.worker.guards.reductions import Replication
from rdzv.rescue.worker.own_stop import OwnStop
from rdzv.rescue.worker.restore import ResumedStep
from rdzv.rescue.worker.saved_step import Stored
from rdzv.rescue.worker.stores.slots.faults import FaultHistory


@dataclass(frozen=True, kw_only=True)
class Setup:
    """The set-up with which a round begins. A default stands for a value that is not stored."""

    replication: Replication = Replication.UNKNOWN  # of the saved step
    faults: FaultHistory = field(default_factory=FaultHistory)  # before this round
    has_files: bool = False  # the saved step has a record of the script's files, if it had written any
    signalled: Sequence[str] | None = None  # the flags that the handler of SIGTERM had set. None: it is not known
    events: Sequence[str] = ()  # see `OwnStop.own_events`
    batch: str = ""  # the place of a trainer's saved step in its data
    folders: Sequence[str] = ()  # see rdzv.rescue.worker.formats.dated_folders

    @staticmethod
    def of(saved: ResumedStep | None) -> Setup:
        if saved is None or saved.row.setup is None:
            return Setup()
        stored = unpacked(saved.row.setup)
        return Setup(
            replication=Replication(stored["replication"]),
            faults=FaultHistory(**stored["faults"]).resumed(),
            has_files="signalled" in stored,
            signalled=stored.get("signalled"),
            events=stored.get("events", ()),
            batch=stored.get("batch", ""),
            folders=[text for _, text in (*stored.get("dated", ()), *stored.get("numbered", ()))],
        )

    def stored(self, replication: Replication, trained_s: float, stop: OwnStop, batch: str, *, is_stop: bool) -> Stored:
        """Return `RankRow.setup` for a step that this round saves after `trained_s` of training."""
        return {
            "replication": replication.value,
            "faults": self.faults.after(trained_s, is_stop=is_stop)._asdict(),
            "signalled": stop.set_flags(),
            "events": stop.own_events(),
            "batch": batch,
        }
