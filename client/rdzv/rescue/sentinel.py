"""Refuse an update whose gradients are not finite, and report checksums of the weights and the speed of the device.

It hooks into the optimizers themselves, after all hooks of the script. So it never sees an update that a GradScaler,
DeepSpeed or the script skips, or gradients that they repair. It makes no collective: each worker reports to its
launcher, and rendezvousd.core.rules.bad_numbers decides.
"""

from __future__ import annotations

import os
import threading
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.nn import Module
from torch.optim import Optimizer

from rdzv.page import mine
from rdzv.page.layout import BadNumbers, Word
from rdzv.rescue import launcher, numbers
from rdzv.rescue.own_gradients import OwnGradients
from rdzv.rescue.speed_probe import SpeedProbe
from rdzv.state import updates
from rendezvousd.common.model import LIBRARIES

EARLY_UPDATES = 4  # of a round. The last one has the first checksum
SUM_STEPS = 100  # between two checksums
# Their optimizers apply any gradient. Another `step` may skip or repair bad ones, so its result is checked instead.
_APPLY_ALL = ("torch", "transformers", "deepspeed", "bitsandbytes", "apex", "timm", "torchao", "transformer_engine")


@dataclass(frozen=True, kw_only=True)
class Guarded:
    """What a Sentinel needs of its training."""

    model: Module
    optimizers: Iterable[object]  # of torch, or wrappers with one as `optimizer`
    step: Callable[[], int | None]  # the number of the step in progress; None: it is replayed
    batch: Callable[[], str]  # of that step, for people
    replicas: Callable[[], int | None]  # the first rank with this one's weights; None: it cannot be rescued
    halt: Callable[[bool], None]  # this thread trains no further. True: the step has changed no weight


class Sentinel:
    """Follows one training until `close`. All calls belong to the training thread."""

    def __init__(self, guarded: Guarded) -> None:
        self._guarded, self._own = guarded, OwnGradients(guarded.model)
        self._rank = int(os.environ.get("RANK", "0"))
        self._undo: list[Callable[[], object]] = [self._own.close]
        self._updates = 0
        self._last: int | None = None  # the last step in which an optimizer has begun
        self._is_doubtful = False  # the present optimizer has got bad gradients, and may cope with them
        page, first = mine.page(), next(guarded.model.parameters(), None)
        if page is None or first is None or not page.words[Word.BAD_NUMBERS]:
            return
        self._retries = page.words[Word.BAD_NUMBERS] == BadNumbers.RETRY
        self._probe = SpeedProbe(page.words, first.device)
        if self._retries:
            self._own.watch(all_weights=True)
        for it in {id(it): it for it in map(_innermost, guarded.optimizers) if it is not None}.values():
            self._undo.append(it.register_step_pre_hook(_uncompiled(self._before)).remove)
            self._undo.append(it.register_step_post_hook(_uncompiled(self._after)).remove)

    def begin_step(self) -> None:
        """Forget the gradients of the last step, whose update may have been skipped."""
        self._own.forget()

    def close(self) -> None:
        while self._undo:
            self._undo.pop()()

    def _before(self, optimizer: Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> updates.Arguments | None:
        return updates.before_step(partial(self._check, optimizer), optimizer, args, options)

    def _check(self, optimizer: Optimizer) -> None:
        step, self._is_doubtful = self._guarded.step(), False
        if numbers.is_capturing():
            return
        # A GradScaler lets a fused optimizer skip the update itself.
        if step is not None and self._retries and getattr(optimizer, "found_inf", None) is None:
            found = (it.grad for group in optimizer.param_groups for it in group["params"])
            self._is_doubtful = not numbers.are_finite(it for it in found if it is not None)
            if self._is_doubtful and type(optimizer).step.__module__.partition(".")[0] in _APPLY_ALL:
                self._refuse(step, is_untouched=step != self._last)
        if step is None or step != self._last:
            self._last, self._updates = step, self._updates + 1
            if self._retries and self._updates in (1, EARLY_UPDATES):
                self._own.watch(all_weights=self._updates == 1)
            if step is not None and (self._updates == EARLY_UPDATES or step % SUM_STEPS == 0):
                self._report_sum(step)

    def _after(self, optimizer: Optimizer, *_: object) -> None:
        weights = (it for group in optimizer.param_groups for it in group["params"] if it.requires_grad)
        if self._is_doubtful and self._last is not None and not numbers.are_finite(weights):
            self._refuse(self._last, is_untouched=False)
        if not numbers.is_capturing():
            self._probe.after_update()

    def _report_sum(self, step: int) -> None:
        """It also shows the daemon that a retry has passed its step, so a worker without replicas reports too."""
        group, value = self._guarded.replicas(), 0
        if group is not None:
            value = numbers.checksum(it for it in self._guarded.model.parameters() if it.requires_grad)
        launcher.report("sum", rank=self._rank, step=step, group=group or 0, value=value, heals=self._retries)

    def _refuse(self, step: int, *, is_untouched: bool) -> None:
        """Never returns. An exception could be caught, or make the script save or skip something."""
        own = [it for it in traceback.extract_stack() if not any(path in it.filename for path in LIBRARIES)]
        text = (
            "".join(traceback.format_list(own[-launcher.FRAMES :])) + f"step {step} has gradients that are not finite"
        )
        is_origin = os.environ.get("WORLD_SIZE") == "1" or not self._own.were_finite()
        launcher.report("refused", text, rank=self._rank, step=step, is_origin=is_origin, batch=self._guarded.batch())
        self._guarded.halt(is_untouched)
        threading.Event().wait()


def _innermost(optimizer: object) -> Optimizer | None:
    while (inner := getattr(optimizer, "optimizer", None)) is not None and inner is not optimizer:
        optimizer = inner
    return optimizer if isinstance(optimizer, Optimizer) and hasattr(optimizer, "_optimizer_step_pre_hooks") else None


def _uncompiled(method: Callable[..., object]) -> Callable[..., object]:
    """Return a hook that torch.compile leaves alone. Each optimizer has imported the compiler already."""
    return torch.compiler.disable(method)  # type: ignore[no-any-return]
