"""The files of a trainer beside its rescue. `.end` has what followed the last step, such as the best model."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from rdzv.api.publishing import flush
from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage import posting
from rdzv.rescue.storage.core.retention import room_needed
from rdzv.rescue.storage.errands import Delete
from rdzv.rescue.storage.places import moves
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import candidates, job, launcher_link
from rdzv.rescue.worker import run as runs
from rdzv.rescue.worker.drivers.trainer import checkpoints
from rdzv.rescue.worker.files import copies, reading, room
from rdzv.rescue.worker.identity.record import Best, best_in
from rdzv.rescue.worker.run import Run
from rdzv.state import meanwhile
from rdzv.state.errors import reason
from rdzv.state.exchange import Exchange
from rdzv.state.modules import ModuleTensors

COPIED_AT_ONCE_BYTES = 1 << 30  # a larger best model is copied only if another training follows


class TrainerFiles:
    """Implements `extensions.Files`. The run calls the methods from `read_end` on."""

    def __init__(self, run: Run, ranks: Exchange) -> None:
        self.has_last_step = False  # `finish` has saved it, or the step before its gap
        self.checkpoints = checkpoints.Checkpoints()
        self.former_folders: tuple[str, ...] = ()
        self._run = run
        self._ranks = ranks
        self._was_armed = False
        self._has_all_weights = True  # each rank
        self._has_ended_in_gap = False
        # While this round repeats a training that had ended:
        self._end: dict[str, Any] | None = None
        self._has_loaded = False  # its best model
        self._last_step: int | None = None
        self._must_end = False  # at that step. A later job may train for longer
        self._has_later = False

    @property
    def folder(self) -> Folder:
        return self._run.folder

    @property
    def is_shared(self) -> bool:
        return self._run.is_shared

    @property
    def has_saved_end(self) -> bool:
        return self._end is not None

    @property
    def had_ended(self) -> bool:
        return self._last_step is not None

    @property
    def are_superseded(self) -> bool:
        return self.had_ended and self._has_later

    def ends_at(self, step: int) -> bool:
        return self._must_end and step == self._last_step

    def relocated(self, value: Any) -> Any:
        return moves.relocated(value, self.former_folders, moves.place_of(self.folder.stem))

    def follow_best(self, path: Callable[[], str | None]) -> None:
        self.checkpoints.best_path = path

    def note_checkpoint_folder(self, path: str) -> None:
        self._run.contents.place = path

    def checkpoints_since(self, step: int) -> set[str]:
        return self._run.record.begun_since(step)

    def is_written_since(self, step: int, checkpoint: str) -> bool:
        """Return whether the last round has written this checkpoint at or after this step. Only rank 0 knows.

        `checkpoints_since` lacks it if the rescue's folder was emptied, because a snapshot has an older record.
        """
        spans = self._run.record.fields.get("spans", [])
        if len(spans) < 2:
            return False
        last_round_ns = spans[-2][0]
        this_round_ns = spans[-1][0]
        is_of_last_round = last_round_ns <= candidates.written_ns_of(checkpoint) < this_round_ns
        return is_of_last_round and candidates.step_of(checkpoint) >= step

    def keep_end(self, results: dict[str, Any], *, loaded: str | None) -> None:
        """All ranks call this. The loaded weights are kept, because a later training may replace their checkpoint."""
        run = self._run
        if loaded is not None and self._end is None and run.record.is_kept:
            run.record.update(loaded=[os.path.abspath(loaded), candidates.written_ns_of(loaded)], results=results)
        if loaded is not None and self._has_all_weights:
            run.record_end()
        if not run.is_shared:
            return
        if not self._has_all_weights and self._ranks.any(loaded is not None):
            self._keep_best()
            return
        if not self._was_armed:
            return
        has_other_weights = loaded is not None or (self._has_ended_in_gap and self._has_all_weights)
        with meanwhile.voting(self._ranks.any):
            if self.has_last_step and self._end is None and run.record.is_kept and (results or has_other_weights):
                try:
                    self._write_end(results, self._carried_weights() if has_other_weights else {})
                except (OSError, RuntimeError) as error:
                    launcher_link.log_on_rank_0(checkpoints.END_NOT_SAVED.format(reason(error)))
                run.make_room()

    def restore_end(self, load: Callable[[str], None] | None = None) -> dict[str, Any]:
        assert self._end is not None
        if "weights" in self._end:
            model = ModuleTensors(self._run.model)
            # The file has the buffers of rank 0. A rank that has repeated its steps exactly has its own.
            if self._has_loaded or not _has_parameters(model, self._end["weights"]):
                model.put(self._end["weights"].items())
        elif load is not None:
            load(self._end["checkpoint"])
        return dict(self.relocated(self._end["values"]))

    def read_end(self, *, has_later: bool) -> None:
        """All ranks call this if the training had ended. `has_later`: its run has gone on to another one."""
        saved = self._run.resumed
        assert saved is not None
        last_step = self._run.record.fields.get("last_step")
        own = self.folder.file(".end").exists(), self._end_in_checkpoint(), last_step
        has_file, self._end, last_step = self._ranks.of_rank_0(own)
        self._has_loaded = self._end is not None
        self._last_step = saved.step if last_step is None else last_step
        self._has_later = has_later
        self._must_end = last_step is not None and (has_later or saved.is_of_this_job)
        if has_file:
            self._end = reading.read(self.folder.file(".end"), mmap=True)

    def note_update(self, step: int) -> None:
        """Forget the end if the training has gone beyond it."""
        if self._last_step is not None and step > self._last_step:
            self._end = self._last_step = None
            self._run.record.update(has_ended=False, last_point=sys.maxsize, loaded=None)

    def note_finish(self, step: int | None, *, has_all_weights: bool) -> None:
        """Record that the training has ended, and remove the end of a shorter one. None: a stop may be its cause."""
        record = self._run.record
        self.checkpoints.settle(record)
        self.has_last_step = False
        self._was_armed = self._run.is_armed
        self._has_all_weights = has_all_weights
        self._run.record_end()
        record.update(last_step=step)
        if record.is_kept and self._end is None:
            posting.post(*(Delete(os.fsencode(self.folder.stem), ending) for ending in (".end", ".best")))
            posting.settle()

    def note_end_in_gap(self, saved_step: int) -> None:
        """Record the step from which a restart repeats the training."""
        self.has_last_step = self._has_ended_in_gap = True
        self._run.record.update(last_point=saved_step)

    def _end_in_checkpoint(self) -> dict[str, Any] | None:
        fields = self._run.record.fields
        if not (found := fields.get("loaded")) or "results" not in fields:
            return None
        loaded, _ = found
        copy = self.folder.file(".best")
        return {"values": fields["results"], "checkpoint": str(copy) if copy.exists() else loaded}

    def _keep_best(self) -> None:
        best = None
        size = 0
        with suppress(OSError):
            if self._run.record.is_kept and not self.folder.file(".best").exists():
                best = best_in(self._run.record.fields)
                size = 0 if best is None else checkpoints.weight_bytes(best.path)
        copy = partial(_copy_best, best, self.folder, size)
        if self._ranks.any(size > COPIED_AT_ONCE_BYTES):
            runs.before_next.append(copy)
        else:
            copy()

    def _write_end(self, results: dict[str, Any], weights: dict[str, Tensor]) -> None:
        def write(target: Path) -> None:
            size = sum(weight.numel() * weight.element_size() for weight in weights.values() if not weight.is_sparse)
            copies.require_room(target, size, "its weights")
            torch.save({"values": results, "weights": weights}, target)
            flush(target)

        folder = self.folder
        has_step = job.present().bucket or any(folder.file(ending).exists() for ending in (".shards", ".pt"))
        if folder.is_of_this_round() and has_step:
            checkpoints.write_end(folder, ".end", write)

    def _carried_weights(self) -> dict[str, Tensor]:
        model, graph = ModuleTensors(self._run.model), self._run.state.graph
        idle = graph.tensors.constant_weights()
        found = {name: it.detach() for name, it in model.parameters.items() if graph.names.get(id(it)) not in idle}
        return found | model.buffers(small=True) | model.buffers(small=False)


def _has_parameters(model: ModuleTensors, saved: Mapping[str, Tensor]) -> bool:
    pairs = ((weight, saved[name]) for name, weight in model.parameters.items() if name in saved)
    return all(not own.is_sparse and torch.equal(own.detach().cpu(), other.cpu()) for own, other in pairs)


def _copy_best(best: Best | None, folder: Folder, size: int) -> None:
    """All ranks call this, and only rank 0 has a `best`. It keeps no model alive."""
    with meanwhile.voting(Exchange().any):
        if best is not None:
            checkpoints.copy_best(best, folder)
            room.keep_free(folder, room_needed(size))
