"""Let a script have gradients that are not finite in the retry too, and halt if it only goes on with them."""

from __future__ import annotations

import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any

import torch

from rdzv.api.checkpoints import file_events
from rdzv.compat import frames, library_private
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.guards import last_weights, late_checks
from rdzv.rescue.worker.process import file_calls, repeated_files
from rdzv.rescue.worker.torch_hooks import AllThreadHooks
from rdzv.state import finite, tensors
from rendezvousd.common.alert_kinds import GRADIENTS

STEPS_MAX, SECONDS_MAX = 1000, 600.0  # with spoiled weights
_NO_CHECKPOINTS = ("rdzv", "importlib", library_private.IMPORTER, "multiprocessing", "tempfile")  # their writes
_HOOKS = (
    __name__,
    AllThreadHooks.__module__,
    file_calls.__name__,
    file_events.__name__,
    repeated_files.__name__,
    "rdzv.rescue.worker.script_files",
)


class Divergence:
    """Follows a script that gets a NaN in the retry too, until it has recovered or must be halted.

    The spoiled weights of this process, from a bad update until a good one. It keeps no weight alive.
    """

    def __init__(self) -> None:
        self.trainings = 0
        self.is_expected = False  # the script has dealt with one
        self.halt: Callable[[], None] | None = None  # it never returns. None: no weights are spoiled
        self._weights: weakref.WeakValueDictionary[int, torch.Tensor] = weakref.WeakValueDictionary()
        self._stack, self._thread = ExitStack(), (0, 0)
        self._until = 0, 0.0  # a step and an instant
        self._was_left_bad = False

    def note_bad_update(self, step: int, weights: Iterable[torch.Tensor], halt: Callable[[], None]) -> None:
        """Follow the weights that this update spoils.

        Rule "Own cure": A script has dealt with a bad update when its weights are finite again, or if it has other
        trainings. The worker halts if the script saves the spoiled weights, replaces a file during their training,
        trains them for long, or ends with them as its only training. No snapshot has them.
        Why: A rollback and a sweep expect a NaN, and only what the script does next shows that.
        Checked in tests/rescue/unit/worker/guards/test_non_finite.py.
        """
        if self.halt is None:
            self.halt, self._thread = halt, (os.getpid(), threading.get_ident())
            last_weights.at_end.append(self._at_end)
            self._stack.callback(last_weights.at_end.remove, self._at_end)
            hooks = AllThreadHooks(self._stack)
            hooks.before(torch, "save", self._before_save)
            if hasattr(safetensors := sys.modules.get("safetensors.torch"), "serialize_file"):
                hooks.before(safetensors, "serialize_file", self._before_write)
            text = f"step {step} has gradients that are not finite again, so the script gets them"
            launcher_link.alert(GRADIENTS, f"{text}; the job fails if it saves the result, or only goes on with it")
        if not self._until[0]:
            self._until = step + STEPS_MAX, time.monotonic() + SECONDS_MAX
            file_events.listen(self._before_event, file_events.CHANGES | {"os.mkdir"})
        self._was_left_bad = True
        self._weights.update({id(it): it for it in weights if not _is_mask(it)})
        if step > self._until[0] or time.monotonic() > self._until[1]:
            self.halt()

    def note_good_update(self) -> None:
        if self.halt is not None and not (self._until[0] and self._is_bad()):
            self.leave_training()
            self._stack.close()
            self._weights.clear()
            self.halt, self.is_expected = None, True

    def leave_training(self) -> None:
        """The script may write the results of a trial from now on."""
        if self._until[0]:
            self._until, self._was_left_bad = (0, 0.0), self._is_bad()
            file_events.drop(self._before_event)

    def _is_bad(self) -> bool:
        return not finite.are_finite(list(self._weights.values()))

    def _before_event(self, event: str, args: tuple[Any, ...]) -> None:
        is_write = late_checks.destroys(event, args) or (event == "os.mkdir" and not os.path.isdir(args[0]))
        if is_write and self._is_here():
            self._before_write()

    def _before_save(self, /, obj: object, *_: object, **__: object) -> None:
        found = [it for it in tensors.leaves(obj) if it.numel() > 1]
        is_in_training = self._until[0] and self._is_here()  # another thread may write an earlier copy
        if is_in_training or isinstance(obj, torch.nn.Module) or not finite.are_finite(found, may_mask=True):
            self._before_write()

    def _before_write(self, /, *_: object, **__: object) -> None:
        if (halt := self.halt) is not None and _is_of_script() and self._is_bad():
            halt()

    def _is_here(self) -> bool:
        return self._thread == (os.getpid(), threading.get_ident())

    def _at_end(self) -> None:
        if self.halt is not None and self.trainings == 1 and (self._is_bad() if self._weights else self._was_left_bad):
            self.halt()


def _is_mask(weight: torch.Tensor) -> bool:
    return not finite.are_finite([weight]) and finite.are_finite([weight], may_mask=True)


def _is_of_script() -> bool:
    """Return whether the script or one of its libraries has begun the present write."""
    for frame in frames.stack():
        if (module := str(frames.module_of(frame))) not in _HOOKS:
            if (package := module.partition(".")[0]) in _NO_CHECKPOINTS:
                return False
            if package not in sys.stdlib_module_names:
                break
    return True


of_process = Divergence()
