"""The files of a trainer beside its rescue. `.end` has what followed the last step, such as the best model."""

from __future__ import annotations

import os
from typing import Any

import torch
from torch import Tensor

from rdzv.publishing import flush
from rdzv.rescue import candidates, launcher_link
from rdzv.rescue.catalogue import posting
from rdzv.rescue.catalogue.errands import Delete
from rdzv.rescue.catalogue.places.folder import Folder
from rdzv.rescue.files import reading
from rdzv.rescue.run import Run
from rdzv.state.errors import reason
from rdzv.state.exchange import Exchange
from rdzv.state.modules import ModuleTensors


class TrainerFiles:
    """Implements `extensions.Files`. The run calls the methods from `read_end` on."""

    def __init__(self, run: Run, ranks: Exchange) -> None:
        self.has_last_step = False  # `finish` has saved it
        self._run, self._ranks, self._was_copied = run, ranks, False
        self._end: dict[str, Any] | None = None  # while this round repeats a training that had ended

    @property
    def folder(self) -> Folder:
        return self._run.folder

    @property
    def is_shared(self) -> bool:
        return self._run.is_shared

    @property
    def has_saved_end(self) -> bool:
        return self._end is not None

    def note_checkpoint_folder(self, path: str) -> None:
        self._run.place = path

    def checkpoints_since(self, step: int) -> set[str]:
        return self._run.record.begun_since(step)

    def keep_end(self, results: dict[str, Any], *, loaded: str | None) -> None:
        """The file has the loaded weights, because a later training may replace their checkpoint."""
        run = self._run
        if loaded is not None and self._was_copied:  # a repetition loads it again, if it is still the same
            run.record.update(loaded=[os.path.abspath(loaded), candidates.written_ns_of(loaded)])
            return
        if loaded is not None:
            run.record_end()
        if self.has_last_step and self._end is None and run.is_shared and run.record.is_kept:
            try:
                self._write_end({"values": results, "weights": {} if loaded is None else self._carried_weights()})
            except (OSError, RuntimeError) as error:
                launcher_link.log_on_rank_0(f"cannot save the end of this training: {reason(error)}")
            run.make_room()

    def restore_end(self) -> dict[str, Any]:
        assert self._end is not None
        ModuleTensors(self._run.model).put(self._end["weights"].items())
        return dict(self._end["values"])

    def read_end(self) -> None:
        """All ranks call this if the saved step is the last one of its training."""
        if self._ranks.of_rank_0(self.folder.file(".end").exists()):
            self._end = reading.read(self.folder.file(".end"), mmap=True)

    def forget_end(self) -> None:
        self._end = None

    def note_finish(self) -> None:
        """Record that the training has ended, and remove the end of a shorter one."""
        self.has_last_step, self._was_copied = False, self._run.is_copied
        self._run.record_end()
        if self._run.record.is_kept and self._end is None:
            posting.post(Delete(os.fsencode(self.folder.stem), ".end"))
            posting.settle()

    def _write_end(self, end: dict[str, Any]) -> None:
        folder = self.folder
        if folder.is_of_this_round() and folder.file(".shards" if self._was_copied else ".pt").exists():
            torch.save(end, new := folder.file(".end.new"))
            flush(new)
            new.replace(folder.file(".end"))

    def _carried_weights(self) -> dict[str, Tensor]:
        model, graph = ModuleTensors(self._run.model), self._run.state.graph
        idle = graph.tensors.constant_weights()
        found = {name: it.detach() for name, it in model.parameters.items() if graph.names.get(id(it)) not in idle}
        return found | model.buffers(small=True) | model.buffers(small=False)
