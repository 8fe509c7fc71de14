"""Refuse an update whose gradients are not finite, and report the speed of the device.

It hooks into the optimizers themselves, after all hooks of the script. So it never sees an update that a GradScaler,
DeepSpeed or the script skips, or gradients that they repair. It makes no collective: each worker reports to its
launcher, and rendezvousd.core.rules.bad_numbers decides.
"""

from __future__ import annotations

import os
import threading
import traceback
import weakref
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from rdzv.page import mine
from rdzv.page.layout import BadNumbers, Word
from rdzv.rescue import launcher, numbers
from rdzv.rescue.own_gradients import OwnGradients
from rdzv.rescue.replicas import COMPARED_STEPS
from rdzv.rescue.speed_probe import SpeedProbe
from rdzv.rescue.stores.store import StepStore
from rdzv.state import modules, updates
from rendezvousd.common.model import LIBRARIES

EARLY_UPDATES = 4  # of a round. The last one has the first checksum
# Their optimizers apply any gradient. Another `step` may skip or repair bad ones, so its result is checked instead.
_APPLY_ALL = ("torch", "transformers", "deepspeed", "bitsandbytes", "apex", "timm", "torchao", "transformer_engine")


@dataclass(frozen=True, kw_only=True)
class Guarded:
    """What a Sentinel needs of its training."""

    model: Module | None  # the optimizers of its weights are followed; None: all optimizers
    optimizers: Iterable[object] = ()  # so are these, which may have copies of the weights
    is_checked: bool = False  # its framework skips bad updates, so a second check would only wait for the GPU
    step: Callable[[], int | None]  # the number of the step in progress; None: it is replayed
    batch: Callable[[], str] = str  # of that step, for people
    store: Callable[[], StepStore | None]
    checksum: Callable[[], int | None]  # it is equal on all ranks; None: a ReplicaVote reports the checksums


class Sentinel:
    """Follows one training until `close`. All calls belong to the training thread."""

    def __init__(self, guarded: Guarded) -> None:
        self._guarded, self._own = (
            guarded,
            OwnGradients(Module() if guarded.model is None else guarded.model, guarded.step),
        )
        self._rank = int(os.environ.get("RANK", "0"))
        self._undo: list[Callable[[], object]] = [self._own.close]
        self._seen: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._followed: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._early: dict[Optimizer, numbers.EarlyCheck] = {}
        self._updates = 0
        self._last: int | None = None  # the last step in which an optimizer has begun
        self._is_doubtful = False  # the present optimizer has got bad gradients, and may cope with them
        self._probe: SpeedProbe | None = None
        page = mine.page()
        self.retries = page is not None and page.words[Word.BAD_NUMBERS] == BadNumbers.RETRY
        if page is not None and page.words[Word.BAD_NUMBERS]:
            self._words = page.words
            self._undo.append(register_optimizer_step_pre_hook(torch.compiler.disable(self._follow)).remove)
        if self.retries:
            self._own.watch(all_weights=True)

    def look_ahead(self) -> None:
        """Call this before a wait for the GPU that precedes an update. The check then needs no wait of its own."""
        if self.retries and torch.cuda.is_initialized() and not numbers.is_capturing():
            self._early = {it: numbers.EarlyCheck(_gradients(it)) for it in self._followed}

    def close(self) -> None:
        self._early = {}
        while self._undo:
            self._undo.pop()()

    def _follow(self, optimizer: Optimizer, *_: object) -> None:
        """Add the hooks at the first step of an optimizer, so that they come after those of the script."""
        if optimizer in self._seen:
            return
        self._seen.add(optimizer)
        model, weights = self._guarded.model, modules.optimized([optimizer])
        is_ours = model is None or not set(map(id, weights)).isdisjoint(map(id, model.parameters()))
        if weights and (is_ours or optimizer in map(modules.innermost, self._guarded.optimizers)):
            self._followed.add(optimizer)
            self._probe = self._probe or SpeedProbe(self._words, weights[0].device)
            self._undo.append(optimizer.register_step_pre_hook(torch.compiler.disable(self._before)).remove)
            self._undo.append(optimizer.register_step_post_hook(torch.compiler.disable(self._after)).remove)

    def _before(self, optimizer: Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> updates.Arguments | None:
        return updates.before_step(partial(self._check, optimizer, options), optimizer, args, options)

    def _check(self, optimizer: Optimizer, options: dict[str, Any]) -> None:
        step, self._is_doubtful = self._guarded.step(), False
        if numbers.is_capturing():
            return
        # A GradScaler lets a fused optimizer skip the update itself. Those of Apex get the scaler as an argument.
        is_scaled = getattr(optimizer, "found_inf", None) is not None or options.get("grad_scaler") is not None
        if step is not None and self.retries and not (is_scaled or self._guarded.is_checked):
            found, early = _gradients(optimizer), self._early.pop(optimizer, None)
            self._is_doubtful = not (early is not None and early.proves_finite(found)) and not numbers.are_finite(found)
            if self._is_doubtful and type(optimizer).step.__module__.partition(".")[0] in _APPLY_ALL:
                self.refuse(step, is_untouched=step != self._last)
        if step is None or step != self._last:
            self._last, self._updates = step, self._updates + 1
            if self.retries and self._updates in (1, EARLY_UPDATES):
                self._own.watch(all_weights=self._updates == 1)
            if step is not None and (self._updates == EARLY_UPDATES or step % COMPARED_STEPS == 0):
                self._report_sum(step)

    def _after(self, optimizer: Optimizer, *_: object) -> None:
        weights = (it for group in optimizer.param_groups for it in group["params"] if it.requires_grad)
        if self._is_doubtful and self._last is not None and not numbers.are_finite(weights):
            self.refuse(self._last, is_untouched=False)
        if self._probe is not None and not numbers.is_capturing():
            self._probe.after_update()

    def _report_sum(self, step: int) -> None:
        """It also shows the daemon that a retry has passed its step."""
        if (value := self._guarded.checksum()) is not None:
            launcher.report("sum", rank=self._rank, step=step, value=value)

    def refuse(self, step: int, *, is_untouched: bool) -> None:
        """Never returns. An exception could be caught, or make the script save or skip something.
        `is_untouched`: the step has changed no weight, so the one before can be rescued."""
        own = [it for it in traceback.extract_stack() if not any(path in it.filename for path in LIBRARIES)]
        text = (
            "".join(traceback.format_list(own[-launcher.FRAMES :])) + f"step {step} has gradients that are not finite"
        )
        is_origin = os.environ.get("WORLD_SIZE") == "1" or not self._own.were_finite()
        launcher.report("refused", text, rank=self._rank, step=step, is_origin=is_origin, batch=self._guarded.batch())
        if (store := self._guarded.store()) is not None:
            if is_untouched:
                store.guard.finish_step()
            store.arrive()
        threading.Event().wait()


def _gradients(optimizer: Optimizer) -> list[torch.Tensor]:
    return [found for group in optimizer.param_groups for it in group["params"] if (found := it.grad) is not None]
