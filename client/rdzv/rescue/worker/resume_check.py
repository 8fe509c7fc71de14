"""Compare a resumed training with the round that has saved its step, and react to a difference."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from torch.nn import Module

from rdzv.api import worker
from rdzv.rescue.observer import LeftOut, script_values
from rdzv.rescue.worker import job, launcher_link, rehearsal, resuming
from rdzv.rescue.worker.capture.training_state import TrainingState
from rdzv.rescue.worker.check import inputs, left_out, records
from rdzv.rescue.worker.check.differences import Difference, Part
from rdzv.rescue.worker.check.steps import StepCheck
from rdzv.rescue.worker.contract import Facts
from rdzv.rescue.worker.data.processes import ProcessStates
from rdzv.rescue.worker.guards.non_finite import is_retry
from rdzv.rescue.worker.identity import fingerprints, splits
from rdzv.rescue.worker.identity.record import Record
from rdzv.rescue.worker.process import parameters, watch
from rdzv.rescue.worker.resumption import Resumption
from rdzv.state import exchange, generators
from rdzv.state.exchange import Exchange
from rendezvousd.common.text import listed

CHECKED_STEPS = 2  # after a saved one, which keep their records for the check of a resume
NEW_SPLIT = "a restart has other rows, and --rescue will step aside unless the script loads a checkpoint. Seed it"


class ResumeCheck:
    """Follows one training of one rank. Its `Run` gives `steps` all that a step does."""

    def __init__(self, resumption: Resumption, processes: ProcessStates) -> None:
        self.steps = StepCheck(self._on_difference)
        self.left_out = left_out.LeftOutValues()
        self._resumption = resumption
        self._processes = processes
        self.changed = inputs.Changed()  # since the last round
        self.samples = ""  # a digest of a trainer's data, on rank 0

    def begin(self, ranks: Exchange) -> None:
        """Find the records of the steps that this round repeats. All ranks call this."""
        saved = self._resumption.step
        training = str(self._resumption.folder.stem)
        origin = "" if saved is None else saved.round
        earlier: list[records.StepRecord] = []
        if saved is not None:
            rehearsal.note(rehearsal.RESUME)
            size = exchange.size()
            own = [it for it in records.read(training) if origin in it.rounds and it.size == saved.size == size]
            own = [it for it in own if 0 < it.step - saved.step <= CHECKED_STEPS and it.values]
            moved = [record for record in own if record.rank != exchange.rank()]
            arrived, of_all = ranks.judged((moved, saved.row.left_out or {}), _pass_on)
            earlier = [record for record in own if record.rank == exchange.rank()] + arrived
            self.left_out.resume(saved.row.left_out or {}, of_all)
            if stale_value := self._resumption.chosen.stale_value:
                self.left_out.note({stale_value: LeftOut("its first change was found too late")})
            is_asked = self._resumption.has_checkpoint or self._resumption.chosen.is_changed
            if self.changed.samples and not ranks.any(is_asked or bool(earlier)):  # a planned stop leaves no record
                self._resumption.doubt(f"since the last round, {self.changed.samples}")
            if not earlier and not saved.is_final:
                launcher_link.not_checked(
                    "the job has another size" if saved.size != size else "the next step has no record to compare with"
                )
        self.steps.begin(training, earlier, origin, is_retry=is_retry())

    def compare_inputs(self, ranks: Exchange, record: Record, lengths: Mapping[str, int], stop: int | None) -> None:
        """Name the code and the data that have changed since the last round. All ranks call this, and may step aside.

        `stop`: the end of a loop's range. A later job may have other lengths, and a checkpoint may shorten them.
        """
        changed = inputs.compare(record, lengths, stop, self.samples)
        if (saved := self._resumption.step) is None:
            changed = changed._replace(data="", samples="")
        else:
            self.changed = inputs.Changed(*ranks.of_rank_0(tuple(changed)))
            if self.changed.data and saved.is_of_this_job and not self._resumption.has_checkpoint:
                self._resumption.doubt(f"since the last round, {self.changed.data}")
        if any(changed):
            launcher_link.say_once(f"since the last round, {', and '.join(filter(None, changed))}")

    def compare_splits(self, ranks: Exchange, record: Record, data: object, *, continues_unasked: bool) -> None:
        """Step aside if the set-up has made other subsets than the last round's. All ranks call this.

        `continues_unasked`: the training gets earlier weights, and the script has loaded no checkpoint. With its own
        checkpoint, it has those weights under torchrun too.
        """
        old = record.fields.get("subsets", {})
        found = splits.read(script_values() | _members_of(data)) if record.is_kept else {}
        is_accepted = job.present().is_inexact and worker.REHEARSAL not in os.environ  # each rehearsal is inexact
        is_compared = continues_unasked and old.get("size") == exchange.size() and not is_accepted
        other = splits.first_other(old["members"], found) if is_compared else ""
        if continues_unasked:
            self._resumption.require(Facts(other_subset=ranks.of_rank_0(other)))
        elif splits.unseeded and found and not is_accepted:
            watch.print_once(self._resumption.folder, f"{splits.UNSEEDED}, so {NEW_SPLIT}")
        splits.unseeded.clear()
        if found or old:
            record.update(subsets={"size": exchange.size(), "members": found})

    def name_unread_generators(self, model: Module) -> None:
        kinds = {weight.device.type for weight in model.parameters()}
        for kind in sorted(kinds - {"cpu", "meta"} - generators.read().keys()):
            self.left_out.note({f"the random state of {kind}": LeftOut("torch cannot read it", has_changed=False)})

    def compare_beginnings(self, state: TrainingState, record: Record, *, is_copied: bool) -> None:
        """Name what the script has made differently from the last round, and no saved state replaces."""
        old = record.fields.get("at_begin", {})
        frozen = {name: str(it) for name, it in state.graph.tensors.constant_weights().items() if it is not None}
        before = old.get("frozen", {}) if old.get("size") == exchange.size() or not is_copied else {}
        settings = fingerprints.settings_of(getattr(state.objects.optimizers[0], "defaults", {}))
        saved = set() if self._resumption.step is None else self._resumption.step.names()
        if names := [name for name, it in frozen.items() if before.get(name, it) != it and name not in saved]:
            self._resumption.doubt(
                f"the frozen weights {listed(names)} differ from those of the last round. No rescue or checkpoint has "
                "them: set a seed before the script makes them"
            )
        names = [name for name, it in settings.items() if old.get("optimizer", {}).get(name, it) != it]
        if names and self._resumption.chosen.is_exact:
            launcher_link.log_on_rank_0(
                f"the script has given its optimizer another {listed(names)}, and the saved value counts; "
                f"{resuming.NEW_SETTINGS}"
            )
        record.update(at_begin={"frozen": frozen, "size": exchange.size(), "optimizer": settings})

    def note_losses(self, state: TrainingState) -> None:
        """Call this after a restore. A repeated step would not show a split parameter, which only misses updates."""
        self.left_out.note(state.lost)
        if parameters.REPLACED in (self.left_out.stored() or {}).values() and parameters.is_split(state.graph):
            self._on_difference(Difference(Part.COMPUTATION, "an optimizer has lost a parameter of the model"))

    def note_other_batch(self, step: int) -> None:
        """Step aside if a loop's first batch is not that of its saved step, and no record gives the details."""
        chosen = self._resumption.chosen
        self._require_same_training()
        if not self.steps.expects_batch(step) and not chosen.is_changed and self._resumption.has_same_size:
            self._on_difference(Difference(Part.BATCH, f"step {step} on rank {exchange.rank()} has another batch"))

    def _require_same_training(self) -> None:
        """Call this for another batch."""
        if self._resumption.chosen.has_ended and self._resumption.is_seeded:
            self._resumption.require(Facts(difference=Part.BATCH.value, has_ended=True))

    def _on_difference(self, difference: Difference) -> None:
        """Return only if the job trains on."""
        if difference.part is Part.BATCH:
            self._require_same_training()
        self.left_out.note(self._processes.left_out())
        other_inputs = ", and ".join(filter(None, self.changed))
        text = difference.text(self.left_out.names(), has_changed=self.left_out.has_changed, other_inputs=other_inputs)
        self._resumption.require(Facts(difference=text))


def _members_of(data: object) -> dict[str, object]:
    """Return the data of a trainer and its attributes, with names like those of `script_values`."""
    return {"trainer.data": data} | {f"trainer.data.{name}": it for name, it in getattr(data, "__dict__", {}).items()}


def _pass_on(
    rows: list[tuple[list[records.StepRecord], Mapping[str, Any]]],
) -> list[tuple[list[records.StepRecord], dict[str, Any]]]:
    """Give each rank its records that other ranks have found, and the values that any rank has left out."""
    arrived: list[list[records.StepRecord]] = [[] for _ in rows]
    for moved, _ in rows:
        for record in moved:
            arrived[record.rank].append(record)
    of_all = left_out.merged(names for _, names in rows)
    return [(own, of_all) for own in arrived]
