"""Which step this worker can save, and the lock that keeps the training thread from changing it."""

from __future__ import annotations

import threading
import time
import zipfile
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch.nn import Module

from rdzv.page.layout import RESCUE
from rdzv.publishing import wait_for_gpu
from rdzv.reporting import phase
from rdzv.rescue import exchange, link, writing
from rdzv.rescue.exchange import Exchange, Table
from rdzv.rescue.folder import Folder, Refused
from rdzv.rescue.tensors import ModuleTensors, Probe, is_sharded, sample

# A training thread that is not blocked gets two steps' time to finish its step, which a peer may have reported.
PATIENCE_S = (0.2, 3.0)
UPDATE_S = 5.0  # more, if it is inside the update; the launcher waits 10 s for an answer
EARLY_STEPS = 3  # of a training, in which it is checked that a rescue would work
ALWAYS_S = 10.0  # a rescue that takes less is never skipped: it also keeps the random numbers
BYTES_A_S = 500e6  # of a file system, until a save was timed
CLOCK_OF_FILES = 5  # CLOCK_REALTIME_COARSE, which `time` has no name for
COPIES = 3  # of the trained weights in a checkpoint, with Adam


def _event() -> torch.cuda.Event | None:
    return torch.cuda.current_stream().record_event() if torch.cuda.is_initialized() else None


@dataclass(frozen=True, kw_only=True)
class Point:
    """A finished step that can be saved for as long as its probe holds."""

    step: int
    target: Path
    probe: Probe
    contents: Callable[[], writing.Contents]
    made_at: float = field(default_factory=lambda: time.clock_gettime(CLOCK_OF_FILES))
    on_gpu: torch.cuda.Event | None = field(default_factory=_event)  # the update is complete

    def verify(self) -> None:
        """Raise Refused if the state is no longer that of this step."""
        if not self.probe.holds():
            raise Refused("weights, their average or a large buffer have changed outside of the optimizer's step")


class Replica:
    """One training in this worker. The link's thread calls `hold` and `write`, and the training thread all else."""

    def __init__(self, folder: Folder, model: ModuleTensors, ranks: Exchange) -> None:
        self._folder, self._model, self._ranks = folder, model, ranks
        self._device = torch.cuda.current_device() if torch.cuda.is_initialized() else None
        self._turn, self._writing = threading.Condition(), threading.Lock()
        self._point: Point | None = None  # None: the worker has nothing that its checkpoint lacks
        self._is_changing = self._is_asked = self._is_frozen = self._has_arrived = False
        self._undo: Callable[[], None] | None = None
        self._updates = self._surprises = 0
        self._active_at = self._updated_at = time.monotonic()
        self._step_s = 0.0
        self._safe_at = time.time()  # of the state that the job would go back to
        self._save_s: float = (
            COPIES * sum(it.nbytes for it in model.parameters.values() if it.requires_grad) / BYTES_A_S
        )
        self.is_armed = True
        link.arm(self, str(folder.stem))

    @property
    def is_early(self) -> bool:
        """Whether a probe must compare large buffers whole. A queue changes in only a few of its elements."""
        return self._updates < EARLY_STEPS

    @property
    def has_changed(self) -> bool:
        """Whether the state is no longer that of the last step. It waits for the GPU."""
        return self._point is not None and not self._point.probe.holds()

    def begin_update(self, read: Callable[[], object]) -> Table | None:
        """Exchange the values that `read` returns, and lock the state until `end_update`. None: it is not armed."""
        if not self.is_armed:
            return None
        is_first = not self._is_changing  # of this step, which may have several optimizers
        self._updates += is_first
        try:
            if is_first and self._updates <= EARLY_STEPS:
                self._check_early()
            table = self._ranks(read)
        except Refused as why:
            link.name_obstacle(str(why))
            self.close()
            return None
        self._enter(is_changing=True)
        if is_first:
            now = time.monotonic()
            self._step_s, self._updated_at = now - self._updated_at, now
        return table

    def end_update(self, point: Point | None) -> None:
        """Unlock the state. Call it again if hooks have changed it since. None: the step is a blank one."""
        try:
            self._ranks.confirm()  # the script may have made a collective since the update
        except Refused as why:
            link.name_obstacle(str(why))
            self.close()
            return
        with self._turn:
            if not self._is_changing:
                self._enter(is_changing=False)
            if point is not None and self._point is None:
                link.say("advanced")
            self._point, self._is_changing, self._active_at = point, False, time.monotonic()
            self._turn.notify_all()

    def swap(self, swap: Callable[[], None]) -> None:
        """Call a function that exchanges the weights for others. A second call takes that back."""
        self._enter(is_changing=True)
        swap()
        wait_for_gpu()  # the writer takes it back on another stream
        self._undo = None if self._undo else swap
        self.end_update(self._point)

    def pause(self) -> None:
        """Stop here if the round has broken. The training thread calls this between two steps."""
        self._active_at = time.monotonic()
        if self._is_asked:
            self.arrive()
            threading.Event().wait()

    def arrive(self) -> None:
        """Note that the training thread changes nothing more."""
        with self._turn:
            self._has_arrived = True
            self._turn.notify_all()

    def note_checkpoint(self, took_s: float) -> None:
        self._safe_at, self._save_s = time.time(), took_s

    def save_now(self, *, is_final: bool = False) -> bool:
        """Let rank 0 write a rescue while all ranks wait, and return whether the job now loses nothing of worth.

        `is_final`: the training has ended. A later failure would repeat all of it, so this rescue is never skipped.
        """
        if not self.is_armed:
            return False
        point = self._point
        is_due = exchange.rank() == 0 and point is not None and (is_final or not self._is_quicker_to_repeat(point))
        with phase(RESCUE):
            return all(self._ranks.values(not is_due or self.write(is_quiet=is_final)))

    def close(self) -> None:
        link.disarm(self)
        self.is_armed, self._point = False, None

    def wait_for_write(self) -> None:
        with self._writing:
            pass

    def hold(self) -> None:
        """Keep the state unchanged for ever, and report its step to the launcher."""
        try:
            if (point := self._freeze()) is not None:
                self._prepare(point)
        except Exception as error:  # noqa: BLE001  such as a sticky error of CUDA
            link.say("holds nothing", text=f"on {writing.who()}, {writing.reason(error)}")
        else:
            link.say("holds nothing" if point is None else "holds", 0 if point is None else point.step)

    def write(self, *, is_quiet: bool = False) -> bool:
        """Write the rescue, and report the result to the launcher."""
        point = self._point
        with self._writing:
            if point is None or not self.is_armed:
                return False  # the launcher is about to read that
            try:
                with writing.beside_training(self._device, point.on_gpu):
                    text = writing.write(self._folder, point.target, point.step, point.contents(), point.verify)
            except Exception as error:  # noqa: BLE001  hooks of the script run too
                why = writing.reason(error)
                link.say("failed", text=f"{writing.who()} rescues nothing: {why}; the last checkpoint stands")
                return False
            link.say("saved", text="" if is_quiet else text)
            return True

    def _prepare(self, point: Point) -> None:
        """Raises Refused if a write would be wrong, or not worth its time."""
        with writing.beside_training(self._device, point.on_gpu):
            if self._undo is not None:
                self._undo()
            point.verify()
        if _is_saved(point):
            raise Refused(f"{point.target} has been saved since step {point.step}")
        if self._is_quicker_to_repeat(point):
            raise Refused(f"saving takes about {self._save_s:.0f} s, and repeating the steps is quicker")

    def _enter(self, *, is_changing: bool) -> None:
        with self._turn:
            while self._is_frozen:
                self._turn.wait()
            self._is_changing, self._active_at = self._is_changing or is_changing, time.monotonic()

    def _freeze(self) -> Point | None:
        patience_s = min(max(PATIENCE_S[0], 2 * self._step_s), PATIENCE_S[1])
        with self._turn:
            self._is_asked = True
            latest = time.monotonic() + PATIENCE_S[1]
            while not self._has_arrived:
                until = min(latest, self._active_at + patience_s) + UPDATE_S * self._is_changing
                if (left_s := until - time.monotonic()) <= 0:
                    break
                self._turn.wait(left_s)
            self._is_frozen = True
            if self._is_changing:
                raise Refused("the optimizer's step was not finished")
            return self._point

    def _is_quicker_to_repeat(self, point: Point) -> bool:
        safe_at = self._safe_at
        with suppress(OSError):
            safe_at = max(safe_at, point.target.stat().st_mtime)
        return self._save_s > max(ALWAYS_S, point.made_at - safe_at)

    def _check_early(self) -> None:
        """Find a training whose rescue would be wrong or always refused. Raises Refused on all ranks."""
        if self.has_changed:
            self._surprises += 1  # once may be the end of an epoch
        parameters = self._model.parameters.values()
        shapes = hash(tuple(tuple(it.shape) for it in parameters))
        samples = [sample(it).cpu().float() for it in self._model.probed()[:2]]
        first, *others = rows = self._ranks.values((shapes, samples, self._surprises))
        if any(row[2] > 1 for row in rows):
            raise Refused("weights, their average or a large buffer change during the forward or backward pass")
        for row in others:  # other hardware may round differently
            pairs = zip(first[1], row[1], strict=False)
            if row[0] != first[0] or not all(torch.allclose(*it, rtol=0.01, atol=1e-4, equal_nan=True) for it in pairs):
                raise Refused("its ranks have different weights, as in a sharded model")


def _is_saved(point: Point) -> bool:
    """Return whether the script has replaced its file since. It may have changed a schedule before that."""
    with suppress(OSError):  # a file of torch.save that a kill has cut short is no archive
        return point.target.stat().st_mtime >= point.made_at and zipfile.is_zipfile(point.target)
    return False


def obstacle_of(model: ModuleTensors, optimizers: Iterable[Any]) -> str:
    """Return why no single worker can save this model and its optimizers. Empty: it can."""
    parameters = model.parameters.values()
    if is_sharded(parameters):
        return "its model is sharded"
    if any(hasattr(getattr(it, "optimizer", it), "consolidate_state_dict") for it in optimizers):
        return "the state of its optimizer is sharded"
    if len(devices := {it.device for it in parameters if it.requires_grad}) != 1:
        return "its model is on several devices" if devices else "its model has no weights to train"
    if (kind := devices.pop().type) not in ("cpu", "cuda"):
        return f"the device {kind} is not tested"
    if any(type(it).get_extra_state is not Module.get_extra_state for it in model.module.modules()):
        return "a module has a state of its own (get_extra_state)"
    return ""
